//! Server.

pub mod connection_limits;
pub mod control;
pub mod control_access;
pub mod join_requests;
pub mod peer_port;
