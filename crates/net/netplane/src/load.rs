//! Measures the work that a job's connections would add to a migration.

use std::net::SocketAddr;

use rustc_hash::FxHashMap;

/// A sample from [`crate::NetPlane::load`].
#[derive(Clone, Copy, Debug, Default)]
pub struct SocketLoad {
    /// The connections that have queued data, or have carried some since the previous sample.
    pub active_connections: u32,
    /// The data that waits for a peer or for a program.
    pub queued_bytes: u64,
    /// A counter. Each sample adds the data that was queued since the previous one, and still waits.
    pub transferred_bytes: u64,
    /// See [`crate::NetPlane::socket_memory`].
    pub memory_bytes: u64,
}

/// The counters of one connection.
pub(crate) struct Traffic {
    /// The local port and the remote address.
    pub flow: (u16, SocketAddr),
    pub queued_bytes: u64,
    /// All bytes that were acknowledged or received.
    pub passed_bytes: u64,
}

/// Remembers the previous sample.
#[derive(Default)]
pub(crate) struct LoadMeter {
    passed_bytes: FxHashMap<(u16, SocketAddr), u64>,
    transferred_bytes: u64,
}

impl LoadMeter {
    pub fn sample(&mut self, connections: impl IntoIterator<Item = Traffic>, memory_bytes: u64) -> SocketLoad {
        let earlier = std::mem::take(&mut self.passed_bytes);
        let mut load = SocketLoad { memory_bytes, ..SocketLoad::default() };
        for Traffic { flow, queued_bytes, passed_bytes } in connections {
            let new_bytes = earlier.get(&flow).map_or(u64::MAX, |earlier| passed_bytes.wrapping_sub(*earlier));
            load.active_connections += u32::from(queued_bytes > 0 || new_bytes > 0);
            load.queued_bytes += queued_bytes;
            self.transferred_bytes += new_bytes.min(queued_bytes);
            self.passed_bytes.insert(flow, passed_bytes);
        }
        SocketLoad { transferred_bytes: self.transferred_bytes, ..load }
    }
}
