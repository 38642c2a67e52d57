//! Home-routed sockets: the stack stays on the job's home node, the process runs on another node, and a relay
//! connection joins the two.
//!
//! ```text
//! home node:       TUN <-> Stack <-> HomeServer
//!                                        | relay connection
//! process's node:                    RemoteStack <-> bridge <-> socket pairs <-> program
//! ```
//!
//! The bridge works as with a local stack, but its [`crate::stack::Stack`] wraps a [`remote_stack::RemoteStack`], a
//! proxy for the stack on the home node. On the home node, the pump drives a [`server::HomeServer`] instead of the
//! bridge. [`frame`] defines the messages between the two.

mod connection;
mod frame;
mod recent_packets;
mod relay;
mod remote_stack;
mod server;
mod state;

#[cfg(test)]
mod tests;

use netstack::{SocketId, Stack};

pub use connection::HomeConnection;
pub use relay::Packet;
pub(super) use remote_stack::RemoteStack;
pub(crate) use remote_stack::RemoteStackImage;
pub(super) use server::HomeServer;
pub use state::{HomeState, PeerNode, RelayStats, SharedHomeState};

fn socket_image(stack: &Stack, id: SocketId) -> frame::SocketImage {
    let (local, remote) = stack.tcp_endpoints(id);
    let status = stack.status(id);
    frame::SocketImage {
        id,
        state: status.state,
        local,
        remote,
        options: stack.tcp_options(id).clone(),
        acceptable: status.acceptable,
    }
}
