//! Home-routed sockets: the stack stays at the job's home, the process runs elsewhere, and a line joins the two.
//!
//! ```text
//!    home:   TUN <-> Stack <-> HomeServer  <== line ==>  RemoteStack <-> bridge <-> socket pairs <-> program   :elsewhere
//! ```
//!
//! The bridge is the same as for a local stack; its stack ([`crate::stack::Stack`]) is a [`remote_stack::RemoteStack`],
//! which stands in for the stack at home. At home, the pump drives a [`server::HomeServer`] in place of the bridge.
//! [`frame`] has the messages between the two.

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
pub use remote_stack::RemoteStackImage;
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
