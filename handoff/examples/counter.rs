//! Migrates a counter between two threads over a socket, and then cuts the connection at the worst moment.
//!
//! ```text
//! cargo run -p handoff --example counter
//! ```
//!
//! The second migration loses its connection when the target has the whole image. Both sides then ask the store for the
//! job, and exactly one of them runs it. Unlike a real driver, these have no timers: they would restart one for each
//! `Arm`, and pass `Event::Timeout` when it expires.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::thread;

use handoff::frame::HEADER_LEN;
use handoff::message::{Claim, Offer};
use handoff::{Header, Message, Ownership, SectionKind, Source, Target, source, target};

fn main() -> io::Result<()> {
    for cuts in [false, true] {
        println!("a migration {}:", if cuts { "that loses its connection" } else { "without faults" });
        let store = Store(Mutex::new(("a".into(), 1)));
        let (near, far) = UnixStream::pair()?;
        let (on_a, on_b) = thread::scope(|scope| {
            let target = scope.spawn(|| receive(Link::new(far), &store, cuts));
            (send(Link::new(near), &store, 42), target.join().expect("the target doesn't panic"))
        });
        let (owner, epoch) = store.0.into_inner().expect("no thread has panicked");
        println!("  the counter on a: {on_a:?}; on b: {on_b:?}; the store names {owner}, in epoch {epoch}");
        assert_eq!((on_a, on_b), if owner == "a" { (Some(42), None) } else { (None, Some(42)) });
    }
    Ok(())
}

/// The source's driver. Returns the counter if it still runs here.
fn send(mut link: Link, store: &Store, counter: u64) -> Option<u64> {
    use source::{Action, Event};

    let claim = Claim { job: "counter".into(), epoch: 1, source: "a".into(), target: "b".into() };
    let (mut machine, mut job) = (Source::new(claim.clone()), Some(counter));
    let mut actions = VecDeque::from(machine.handle_event(Event::Start));
    loop {
        let Some(action) = actions.pop_front() else {
            actions.extend(match link.receive() {
                Ok(message) => machine.handle_event(Event::Message(&message)),
                Err(error) => machine.handle_event(Event::Disconnected(error.to_string())),
            });
            continue;
        };
        match action {
            Action::Send(message) => link.send(&message),
            Action::SendOffer => {
                link.send(&Message::Offer(Offer { claim: claim.clone(), spec: vec![], process: vec![], net: vec![] }));
            }
            // A larger job would send `Message::Pages` here, while it runs.
            Action::CopyRound { .. } => actions.extend(machine.handle_event(Event::RoundCopied { again: false })),
            Action::Freeze => actions.extend(machine.handle_event(Event::Frozen)),
            Action::SendResidual => {
                let (kind, data) = (SectionKind::Tree, counter.to_be_bytes());
                link.send(&Message::Section { kind, data: &data });
                actions.extend(machine.handle_event(Event::ResidualSent { sections: vec![(kind, data.len() as u64)] }));
            }
            Action::Fence => actions.extend(machine.handle_event(Event::Fenced(store.swap(claim.epoch, "a")))),
            Action::Discard => job = None,
            Action::Arm(_) | Action::Resume => {}
            Action::Finish(outcome) => {
                println!("  a: {outcome:?}");
                return job;
            }
        }
    }
}

/// The target's driver. Returns the counter if it runs here.
fn receive(mut link: Link, store: &Store, cuts: bool) -> Option<u64> {
    use target::{Action, Event};

    let (mut machine, mut image, mut epoch, mut job) = (Target::new("b"), Vec::new(), 0, None);
    let mut actions = VecDeque::from(machine.handle_event(Event::Start));
    loop {
        let Some(action) = actions.pop_front() else {
            match link.receive() {
                Ok(message) => {
                    let next = machine.handle_event(Event::Message(&message));
                    match &message {
                        Message::Offer(offer) => epoch = offer.claim.epoch,
                        Message::Section { data, .. } if next.contains(&Action::Apply) => image.extend_from_slice(data),
                        _ => {}
                    }
                    actions.extend(next);
                }
                Err(error) => actions.extend(machine.handle_event(Event::Disconnected(error.to_string()))),
            }
            continue;
        };
        match action {
            Action::Send(message) => link.send(&message),
            Action::Judge => actions.extend(machine.handle_event(Event::Judged(Ok(())))),
            Action::Prepare => {
                if cuts {
                    link.stream.shutdown(Shutdown::Both).expect("the socket is connected");
                }
                actions.extend(machine.handle_event(Event::Prepared));
            }
            Action::Transfer => actions.extend(machine.handle_event(Event::Transferred(store.swap(epoch, "b")))),
            Action::Run { .. } => {
                job = image.first_chunk().copied().map(u64::from_be_bytes);
                actions.extend(machine.handle_event(Event::Running { at_ns: 0, steps: vec![] }));
            }
            Action::Arm(_) | Action::Apply | Action::Discard => {}
            Action::Finish(outcome) => {
                println!("  b: {outcome:?}");
                return job;
            }
        }
    }
}

/// The job's owner and epoch. A real store is replicated or durable, such as those of `cluster-addr`.
struct Store(Mutex<(String, u64)>);

impl Store {
    /// Makes `node` the owner, unless the epoch has changed.
    fn swap(&self, expected: u64, node: &str) -> Ownership {
        let (owner, epoch) = &mut *self.0.lock().expect("no thread has panicked");
        if *epoch != expected {
            return Ownership::Lost { owner: owner.clone(), epoch: *epoch };
        }
        (*owner, *epoch) = (node.into(), expected + 1);
        Ownership::Won { epoch: *epoch }
    }
}

/// Frames on a stream.
struct Link {
    stream: UnixStream,
    payload: Vec<u8>,
}

impl Link {
    fn new(stream: UnixStream) -> Link {
        Link { stream, payload: Vec::new() }
    }

    fn send(&mut self, message: &Message<'_>) {
        let mut frame = Vec::new();
        handoff::encode(message, &mut frame);
        // The next `receive` reports a broken connection.
        let _ = self.stream.write_all(&frame);
    }

    fn receive(&mut self) -> io::Result<Message<'_>> {
        let mut header = [0; HEADER_LEN];
        self.stream.read_exact(&mut header)?;
        let header = Header::decode(&header).map_err(io::Error::other)?;
        self.payload.resize(header.payload_len(), 0);
        self.stream.read_exact(&mut self.payload)?;
        header.open(&self.payload).map_err(io::Error::other)
    }
}

#[test]
fn the_example_succeeds() {
    main().unwrap();
}
