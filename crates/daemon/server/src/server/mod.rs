//! The daemon's listening sockets.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`control`] | the control socket, for the `migd` command and the shims |
//! | [`control_access`] | decides which clients of the control socket may send which requests |
//! | [`control_group`] | opens the control socket's file to the group `migd` |
//! | [`peer_port`] | the TCP port for other daemons |
//! | `bind_requests`, `copy_requests` | its requests about binds, and about copies of volumes |
//! | [`connection_limits`] | limits the connections on the peer port |
//! | [`join_requests`] | serves machines that have no certificate yet |
//! | [`metrics_port`] | the HTTP port for Prometheus |

mod bind_requests;
pub mod connection_limits;
pub mod context;
pub mod control;
pub mod control_access;
pub mod control_group;
mod copy_requests;
pub mod join_requests;
pub mod metrics_port;
pub mod peer_port;
mod release_check;
