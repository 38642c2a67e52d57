//! Shows the job's listeners in ss(8) and `/proc/net/tcp`, which know only kernel sockets.
//!
//! A native listener is bound to the real address if that is free in the kernel. Any other listener gets a *stand-in*: a
//! kernel listener that the bridge holds. Listeners that share an address thus share one entry. Stand-ins are created by
//! sweeps, so they are in no image and cost no downtime.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use api::sockets::SocketKey;
use sys::socket;

use crate::bridge::Bridge;
use crate::bridge::sockaddr::Family;
use crate::bridge::socket::{Phase, Socket};

/// Kernel listeners require this hop limit, which only the bridge's own connections have. A nested network namespace that
/// uses the kernel's TCP could otherwise connect to them.
const HOP_LIMIT: i32 = 255;

/// The address under which a listener is listed.
#[derive(Clone, Copy)]
pub(in crate::bridge) struct Listing {
    family: Family,
    address: SocketAddr,
    v6only: bool,
}

impl Listing {
    /// Binds a kernel socket to the address.
    pub(in crate::bridge) fn bind(self, end: BorrowedFd<'_>) -> io::Result<()> {
        socket::set_int_option(end, libc::IPPROTO_IP, libc::IP_MINTTL, HOP_LIMIT)?;
        if self.family == Family::V6 {
            socket::set_int_option(end, libc::IPPROTO_IPV6, libc::IPV6_MINHOPCOUNT, HOP_LIMIT)?;
            socket::set_int_option(end, libc::IPPROTO_IPV6, libc::IPV6_V6ONLY, self.v6only.into())?;
        }
        socket::bind(end, &self.family.encode(self.address))
    }

    fn stand_in(self) -> io::Result<OwnedFd> {
        let end = socket::socket(self.family.number(), libc::SOCK_STREAM, 0)?;
        self.bind(end.as_fd())?;
        socket::listen(end.as_fd(), 0)?;
        Ok(end)
    }
}

/// Lets a kernel socket connect to a native listener.
pub(in crate::bridge) fn admit(client: BorrowedFd<'_>, family: Family) -> io::Result<()> {
    if family == Family::V6 {
        socket::set_int_option(client, libc::IPPROTO_IPV6, libc::IPV6_UNICAST_HOPS, HOP_LIMIT)?;
    }
    socket::set_int_option(client, libc::IPPROTO_IP, libc::IP_TTL, HOP_LIMIT)
}

impl Bridge {
    /// Returns `None` unless the socket listens in the job's own network namespace.
    pub(in crate::bridge) fn listing(&self, key: SocketKey) -> Option<Listing> {
        let Socket { phase: Phase::Listening { id, .. }, family, .. } = self.sockets.get(&key)? else { return None };
        let address = self.stack.tcp_endpoints(*id).0.filter(|_| id.stack() == 0)?;
        Some(Listing { family: *family, address, v6only: self.stack.tcp_options(*id).v6only })
    }

    /// Has the following sweeps check whether a listener needs a stand-in.
    pub(in crate::bridge) fn list_soon(&mut self, key: SocketKey) {
        self.unsettled_listeners.insert(key);
        self.sweep_soon();
    }

    /// Creates the stand-ins that are missing.
    pub(in crate::bridge) fn list_listeners(&mut self) {
        let mut keys = std::mem::take(&mut self.unsettled_listeners);
        keys.retain(|key| self.list(*key));
        self.unsettled_listeners = keys;
    }

    /// Keeps a listener listed after a process has given up its native socket, which may have been the last reference.
    pub(in crate::bridge) fn list_replaced(&mut self, key: SocketKey) {
        let stand_in = self.listing(key).and_then(|listing| listing.stand_in().ok());
        if let Some(Socket { phase: Phase::Listening { listener, .. }, .. }) = self.sockets.get_mut(&key) {
            listener.stand_in = listener.stand_in.take().or(stand_in);
        }
    }

    /// Creates a listener's stand-in if it needs one. Returns whether later sweeps must check it again.
    pub(in crate::bridge) fn list(&mut self, key: SocketKey) -> bool {
        let (Some(listing), Some(Socket { phase: Phase::Listening { listener, .. }, native, .. })) =
            (self.listing(key), self.sockets.get_mut(&key))
        else {
            return false;
        };
        if listener.stand_in.is_none() && native.as_ref().is_none_or(|native| native.address != listing.address) {
            // This fails while another listener has the address.
            listener.stand_in = listing.stand_in().ok();
        }
        listener.stand_in.is_none() || native.is_some()
    }
}
