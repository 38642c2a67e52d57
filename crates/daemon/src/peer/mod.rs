//! The protocol between daemons, over TCP.
//!
//! In a cluster whose nodes have certificates the connection is TLS 1.3 ([`trust`], [`stream`]). Both sides send a hello
//! ([`protocol::Hello`], [`protocol::Welcome`]). Then the side that connected sends one request at a time
//! ([`protocol::PeerRequest`]). Most requests have one answer and leave the connection ready for the next. Some turn it
//! into a stream of one kind of message. After [`protocol::PeerRequest::MoveOffer`] the shims use the connection, so
//! nothing here may read a byte ahead.

pub mod client;
pub mod protocol;
pub mod stream;
pub mod trust;

pub use client::{PeerError, Peers};
pub use stream::PeerStream;
pub use trust::{Acceptance, Trust};
