//! Deprecated aliases that keep the public names of earlier releases working.

use std::io;
use std::net::IpAddr;
use std::os::fd::{BorrowedFd, OwnedFd};

use identity::LinkEnd;

use crate::{
    HomeConnection, NetError, NetPlane, PacketStream, PeerNode, RefusedAsyncIo, RelayStats, SocketKey, SocketPairPool,
};

#[doc(hidden)]
#[deprecated(note = "renamed to `SharedHomeState`")]
pub type Board = crate::SharedHomeState;

#[doc(hidden)]
#[deprecated(note = "renamed to `RelayStats`")]
pub type LineBoard = RelayStats;

#[doc(hidden)]
#[deprecated(note = "renamed to `SocketPairPool`")]
pub type Stock = SocketPairPool;

#[doc(hidden)]
#[deprecated(note = "renamed to `CaptureSite`")]
pub type Site = crate::CaptureSite;

#[doc(hidden)]
#[deprecated(note = "renamed to `CaptureImage`")]
pub type RecordingImage = crate::CaptureImage;

#[doc(hidden)]
#[deprecated(note = "renamed to `PendingFreeze`")]
pub type Freezing = crate::PendingFreeze;

#[doc(hidden)]
#[deprecated(note = "renamed to `RefusedAsyncIo`")]
pub type RefusedQueue = RefusedAsyncIo;

#[doc(hidden)]
#[deprecated(note = "renamed to `configure_namespace`")]
pub fn furnish_namespace(namespace: BorrowedFd<'_>, addresses: &[(IpAddr, u8)], mtu: u32) -> Result<OwnedFd, NetError> {
    crate::configure_namespace(namespace, addresses, mtu)
}

impl NetPlane {
    #[doc(hidden)]
    #[deprecated(note = "use `observations`")]
    pub fn keys_and_landlock_calls(&self) -> (crate::DescriptorKeys, u64) {
        let observed = self.observations();
        (observed.keys, observed.landlock_calls)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `add_relay`")]
    pub fn add_line(&self, line: OwnedFd, peer: PeerNode) {
        self.add_relay(line.into(), peer)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `add_relay`")]
    pub fn add_link(&self, line: LinkEnd, peer: PeerNode) {
        self.add_relay(line, peer)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `capture`")]
    pub fn record(&self, number: u64, snap_length: u32) -> Result<PacketStream, NetError> {
        self.capture(number, snap_length)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `refused_async_io`")]
    pub fn refused_queue(&self) -> Option<RefusedAsyncIo> {
        self.refused_async_io()
    }
}

impl HomeConnection {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `from_link`")]
    pub fn over(end: LinkEnd) -> HomeConnection {
        HomeConnection::from_link(end)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `stats`")]
    pub fn board(&self) -> RelayStats {
        self.stats()
    }
}

impl SocketPairPool {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `retain`")]
    pub fn keep(&mut self, is_kept: impl Fn(SocketKey) -> bool) {
        self.retain(is_kept)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `create_pairs`")]
    pub fn make(&mut self, keys: &[SocketKey]) -> io::Result<Vec<OwnedFd>> {
        self.create_pairs(keys)
    }
}

impl crate::NetImage {
    #[doc(hidden)]
    #[deprecated(note = "use `fetch_stack`")]
    pub fn fetch_sockets(&mut self, home: &HomeConnection, epoch: u64, limit: std::time::Duration) -> io::Result<()> {
        self.fetch_stack(home, epoch, limit, &mut || Ok(()))
    }
}
