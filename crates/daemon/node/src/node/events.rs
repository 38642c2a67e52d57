//! This node's latest events, in a ring in memory.
//!
//! Emitting never waits for a reader. Each reader has a cursor, and learns how many events it has missed.

use std::collections::VecDeque;

use api::{Event, unix_ms};
use tokio::sync::watch;

use crate::ids;
use crate::peer::protocol::monitor::{Page, Position};
use crate::task::boxed;
use crate::truncate::shorten;

/// Maximum number of events that a node keeps.
const EVENTS_MAX: usize = 1000;

/// Who reads the events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    /// A client of this node.
    Client,
    /// Another node, which has observations of its own.
    Peer,
}

#[derive(Debug, Default)]
struct Ring {
    /// Each event, and whether it is an observation.
    events: VecDeque<(Event, bool)>,
    /// The number of the first event.
    first: u64,
}

/// The events of this node.
#[derive(Debug)]
pub struct Events {
    run: u64,
    ring: watch::Sender<Ring>,
}

impl Default for Events {
    fn default() -> Self {
        Events { run: ids::number(), ring: watch::Sender::default() }
    }
}

impl Events {
    /// Reports an event to the whole cluster. Only one node may emit it.
    pub fn emit(&self, event: Event) {
        self.push(event, false);
    }

    /// Reports something that every node observes, such as another node's failure, to this node's clients.
    pub fn observe(&self, event: Event) {
        self.push(event, true);
    }

    fn push(&self, mut event: Event, is_observation: bool) {
        event.attributes.values_mut().for_each(shorten);
        self.ring.send_modify(|ring| {
            if ring.events.len() == EVENTS_MAX {
                ring.events.pop_front();
                ring.first += 1;
            }
            ring.events.push_back((event, is_observation));
        });
    }

    /// The events from a position on.
    pub fn read(&self, from: Position, reader: Reader) -> Page {
        let ring = self.ring.borrow();
        let mut page = Page::default();
        let end = ring.first + ring.events.len() as u64;
        (page.cursor.run, page.cursor.next, page.cursor.time_ms) = (self.run, end, unix_ms());
        let (next, since_ms) = match from {
            Position::End => (end, 0),
            Position::Since(since_ms) => (ring.first, since_ms),
            Position::After(cursor) if cursor.run == self.run => (cursor.next, 0),
            // A daemon that starts reports the exits of its jobs again, with their original times.
            Position::After(cursor) => (0, cursor.time_ms.saturating_add(1)),
        };
        page.missed = ring.first.saturating_sub(next);
        let unread = ring.events.iter().skip(usize::try_from(next.saturating_sub(ring.first)).unwrap_or(usize::MAX));
        let visible = unread.filter(|(_, is_observation)| reader == Reader::Client || !is_observation);
        page.events = visible.map(|(event, _)| event).filter(|event| event.time_ms >= since_ms).cloned().collect();
        page
    }

    /// As [`Events::read`], but waits until there is something to report.
    #[boxed]
    pub async fn wait(&self, mut from: Position, reader: Reader) -> Page {
        let mut changes = self.ring.subscribe();
        loop {
            let page = self.read(from, reader);
            if !page.events.is_empty() || page.missed > 0 {
                return page;
            }
            from = Position::After(page.cursor);
            changes.changed().await.expect("`self` has the sender");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(time_ms: u64) -> Event {
        let mut event = Event::of_node("start", "A");
        event.time_ms = time_ms;
        event
    }

    fn times(page: &Page) -> Vec<u64> {
        page.events.iter().map(|event| event.time_ms).collect()
    }

    #[test]
    fn a_slow_reader_learns_what_it_has_missed() {
        let events = Events::default();
        events.emit(event(0));
        let start = events.read(Position::End, Reader::Client);
        (1..=1005).for_each(|time| events.emit(event(time)));
        let page = events.read(Position::After(start.cursor), Reader::Client);
        assert_eq!((start.events.len(), page.missed, times(&page)), (0, 5, (6..=1005).collect()));
        assert_eq!(times(&events.read(Position::Since(1004), Reader::Client)), [1004, 1005]);
        let mut beyond = page.cursor;
        beyond.next = u64::MAX;
        assert!(events.read(Position::After(beyond), Reader::Client).events.is_empty());
    }

    #[test]
    fn a_cursor_of_an_earlier_daemon_selects_by_time_and_peers_get_no_observations() {
        let cursor = Events::default().read(Position::End, Reader::Peer).cursor;
        let (events, now) = (Events::default(), cursor.time_ms);
        [now, now + 1].into_iter().for_each(|time| events.emit(event(time)));
        events.observe(event(now + 2));
        assert_eq!(times(&events.read(Position::After(cursor), Reader::Peer)), [now + 1]);
        assert_eq!(times(&events.read(Position::After(cursor), Reader::Client)), [now + 1, now + 2]);
    }
}
