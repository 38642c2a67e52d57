//! The protocol between daemons, over TCP.
//!
//! In a secured cluster the connection uses TLS 1.3 ([`trust`], [`stream`]). It begins with a [`protocol::Hello`] and a
//! [`protocol::Welcome`]. Then the connecting side sends one [`protocol::PeerRequest`] at a time. Most requests have
//! one response and leave the connection reusable; some turn it into a stream. After
//! [`protocol::PeerRequest::MoveOffer`] the shims take over the connection, so no code here may read ahead.

pub mod client;
pub mod protocol;
pub mod stream;
pub mod trust;

pub use client::{PeerError, Peers};
pub use stream::PeerStream;
pub use trust::{TlsMode, Trust};
