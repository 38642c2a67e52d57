//! Tells a slow connection from a stalled one, by the kernel's counters.
//!
//! On a slow link, one frame or the content of a send buffer can take longer than any timeout.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Weak;

use sys::socket::tcp;

/// Watches a connection and the lanes of its migration. Their frames are read in one order, so each may have to wait for
/// the others.
#[derive(Debug, Default)]
pub struct Traffic {
    pub lanes: LaneTraffic,
    /// The position in the connection's outgoing stream up to which acknowledgements count.
    awaited: u64,
    /// The sum of the counters at the last check.
    seen: u64,
}

impl Traffic {
    /// Counts the delivery of all that was written so far. Later data doesn't count: the job's packets are forwarded
    /// during the commit, and the kernel acknowledges them even if the target's shim hangs.
    pub fn await_written(&mut self, stream: &TcpStream) -> io::Result<()> {
        let acked = tcp::sender_info(stream.as_fd())?.bytes_acked;
        self.awaited = acked + sys::socket::send_memory(stream.as_fd())? as u64;
        Ok(())
    }

    /// Whether data has arrived or was delivered since the last call.
    pub fn has_advanced(&mut self, stream: &TcpStream) -> bool {
        let sum = carried(stream, self.awaited) + self.lanes.bytes();
        std::mem::replace(&mut self.seen, sum) != sum
    }
}

/// The sockets of a migration's lanes, for as long as they are open.
#[derive(Debug, Clone, Default)]
pub struct LaneTraffic(pub(super) Vec<Weak<TcpStream>>);

impl LaneTraffic {
    /// The bytes that they have carried in both directions.
    pub fn bytes(&self) -> u64 {
        self.0.iter().filter_map(Weak::upgrade).map(|lane| carried(&lane, u64::MAX)).sum()
    }
}

fn carried(stream: &TcpStream, awaited: u64) -> u64 {
    tcp::sender_info(stream.as_fd()).map_or(0, |info| info.bytes_received + info.bytes_acked.min(awaited))
}
