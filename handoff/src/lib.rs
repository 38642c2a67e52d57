//! The live migration protocol, as two state machines without I/O.
//!
//! A *driver* passes events ([`source::Event`], [`target::Event`]) to [`Source`] or [`Target`], and performs the
//! actions that they return ([`source::Action`], [`target::Action`]). The state machines use no clock, socket or
//! cluster store: a timeout is an event, and a request to the store is an action whose result is an event.
//! [`message`] defines the messages and has a sequence diagram; [`frame`] defines their framing.
//!
//! # Example
//!
//! A source greets its target, which doesn't respond in time. The job was never paused, and keeps its epoch:
//!
//! ```
//! use handoff::message::Claim;
//! use handoff::source::{Action, Event, Outcome};
//! use handoff::{Message, Source, Timer};
//!
//! let mut source = Source::new(Claim { job: "web".into(), epoch: 1, source: "a".into(), target: "b".into() });
//! let actions = source.handle_event(Event::Start);
//! assert!(matches!(actions[..], [Action::Send(Message::Hello(_)), Action::Arm(Timer::Hello)]));
//!
//! let actions = source.handle_event(Event::Timeout(Timer::Hello));
//! assert!(matches!(actions.last(), Some(Action::Finish(Outcome::Aborted { epoch: 1, .. }))));
//! ```
//!
//! `cargo run -p handoff --example counter` runs drivers of both sides over a socket.
//!
//! # Ownership
//!
//! The cluster store records each job's owner and its *epoch*, a counter that every change of owner increments. The
//! owner changes only by a compare-and-swap on that record, which is the migration's point of no return.
//!
//! * The **target** requests the swap `(n, source) -> (n+1, target)` once it has received and restored the whole image.
//!   It runs the job only after the store has confirmed the swap.
//! * The **source** may abort at any time until it starts sending [`message::ResidualEnd`], because the target doesn't
//!   request the swap without that message. Afterwards it can abort only by winning a swap of its own,
//!   `(n, source) -> (n+1, source)`, called the *fence*, which makes the target's swap fail. If the fence loses, the
//!   job runs on the target and the source discards its copy.
//! * A target that wins but fails before the job's first instruction reports this, and the source's fence takes the
//!   job back.
//! * While the result of a swap is unknown, the job stays frozen on both sides and the request is retried. If the store
//!   reports that it didn't apply the swap (for example, because its disk is full), the target aborts at once.
//! * A [`Message::Abort`] is a binding *promise*. The target sends it only if it hasn't requested the swap or has lost
//!   it. The source sends it only while it may abort freely or after winning the fence. The receiver may therefore act
//!   on it at once: a source that is waiting for its fence resumes the job.

#![warn(missing_docs)]

pub mod frame;
pub mod message;
pub mod source;
pub mod target;

mod common;
mod error;
mod kind;

pub use common::{Limits, Ownership, Timer};
pub use frame::{DecodeError, Header, authentic_pages_prefix, encode, encode_payload, pages_prefix};
pub use message::{Message, SectionKind};
pub use source::Source;
pub use target::Target;

/// Runs the example in the README as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
