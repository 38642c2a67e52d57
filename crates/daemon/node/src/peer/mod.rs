//! The protocol between daemons, over TCP.
//!
//! In a secured cluster the connection uses TLS 1.3 ([`trust`], [`stream`]). It begins with a [`protocol::Hello`] and a
//! [`protocol::Welcome`]. Then the connecting side sends one [`Request`] at a time. Most requests have
//! one response and leave the connection reusable; some turn it into a stream. After
//! [`request::Offer`] the shims take over the connection, so no code here may read ahead.
//!
//! The hello and the welcome each have their sender's version, and either side ends the connection if that is not
//! [supported](crate::release).

pub mod client;
pub mod liveness;
pub mod protocol;
pub mod request;
pub(crate) mod stream;
pub mod trust;

pub use client::{PeerError, Peers};
pub use request::Request;
pub use stream::PeerStream;
pub use trust::{TlsMode, Trust};
