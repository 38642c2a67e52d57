//! Additional connections between the two shims of a migration.
//!
//! Either shim opens one through its daemon ([`crate::daemon::connect`]). The other shim's control thread queues it
//! here, until a thread of the migration takes it.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::Channel;
use identity::LinkEnd;

/// The most connections that wait to be taken. The oldest is closed first.
const WAITING_MAX: usize = 64;

/// The connections that the other shim of the current migration has opened.
#[derive(Debug, Default)]
pub struct Channels {
    state: Mutex<State>,
    arrived: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The other node of the latest migration.
    partner: Option<String>,
    waiting: VecDeque<(Channel, LinkEnd)>,
}

impl Channels {
    /// Takes the oldest connection of `channel`, waiting up to `timeout` for one. Its socket is blocking. Continue with
    /// [`LinkEnd::server`].
    pub fn accept(&self, channel: Channel, timeout: Duration) -> Option<LinkEnd> {
        let position = |state: &State| state.waiting.iter().position(|(other, _)| *other == channel);
        let waited = self.arrived.wait_timeout_while(self.state(), timeout, |state| position(state).is_none());
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let position = position(&state)?;
        state.waiting.remove(position).map(|(_, link)| link)
    }

    /// Admits connections from `node` only, and closes those of earlier migrations.
    pub fn expect(&self, node: &str) {
        *self.state() = State { partner: Some(node.to_owned()), waiting: VecDeque::new() };
    }

    /// Whether `node` is the other node of the latest migration.
    pub fn admits(&self, node: &str) -> bool {
        self.state().partner.as_deref() == Some(node)
    }

    /// Queues a connection that was admitted.
    pub fn add(&self, channel: Channel, link: LinkEnd) {
        let mut state = self.state();
        if state.waiting.len() == WAITING_MAX {
            state.waiting.pop_front();
        }
        state.waiting.push_back((channel, link));
        self.arrived.notify_all();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn connections_are_queued_by_channel_and_migration() {
        let link = || LinkEnd::from(OwnedFd::from(UnixStream::pair().unwrap().0));
        let channels = Channels::default();
        assert!(!channels.admits("B"));
        channels.expect("B");
        assert!(channels.admits("B") && !channels.admits("C"));
        channels.add(Channel::Bulk, link());
        assert!(channels.accept(Channel::Pages, Duration::ZERO).is_none());
        std::thread::scope(|scope| {
            scope.spawn(|| channels.add(Channel::Pages, link()));
            assert!(channels.accept(Channel::Pages, Duration::from_secs(60)).is_some());
        });
        channels.expect("C");
        assert!(channels.accept(Channel::Bulk, Duration::ZERO).is_none());
    }
}
