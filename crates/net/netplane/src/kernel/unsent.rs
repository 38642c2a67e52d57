//! Makes the send queues of a server's connections follow their clients' rates.
//!
//! Linux sizes a send buffer by the congestion window, which a slow reader leaves large, so it queues about a megabyte for
//! such a client. A migration must copy all of that, and partly in the pause. `TCP_NOTSENT_LOWAT` limits only the
//! data that isn't in flight, so a fast or distant client keeps its rate. Connections inherit it from their listener.
//!
//! The sysctl of that name would also apply to a program that connects to itself, and writes before it reads.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use libc::{IPPROTO_TCP, SOL_SOCKET, TCP_NOTSENT_LOWAT};
use sys::process::seccomp::Notification;
use sys::socket::{int_option, set_int_option};

use super::KernelTcp;
use super::takeover::binding::Binding;
use crate::bridge::abi;
use crate::bridge::options::socket_level::SEND_BUFFER_LOCK;

/// Two full-sized TSO segments, so that one is ready while the program is woken for the next.
const UNSENT_BYTES_MAX: i32 = 128 << 10;
const SYSCTL: &str = "/proc/sys/net/ipv4/tcp_notsent_lowat";

impl KernelTcp {
    /// Sets the limit on the socket of a trapped listen(2). The call itself is left to the caller.
    pub(crate) fn limit_unsent_data(&self, call: &Notification) {
        if call.number == libc::SYS_listen
            && let Some(socket) = self.namespace.socket_of(call)
            && let Err(error) = limit(socket.as_fd())
        {
            tracing::warn!(%error, "can't limit the unsent data of a listener's connections");
        }
    }
}

fn limit(listener: BorrowedFd<'_>) -> io::Result<()> {
    let is_chosen = int_option(listener, IPPROTO_TCP, TCP_NOTSENT_LOWAT)? != 0
        || int_option(listener, SOL_SOCKET, abi::SO_BUF_LOCK)? & SEND_BUFFER_LOCK != 0
        || std::fs::read_to_string(SYSCTL)?.trim().parse() != Ok(u32::MAX);
    if is_chosen || Binding::of(listener)?.address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    set_int_option(listener, IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)
}
