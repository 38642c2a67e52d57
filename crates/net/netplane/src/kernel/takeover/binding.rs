//! The address of a listener, and how a socket gets one that is in use.
//!
//! Listeners with equal [`Binding`]s, one owner and `SO_REUSEPORT` form a group. With `net.ipv4.tcp_migrate_req`, a closing member
//! passes its accept and SYN queues to the others, even if they have cleared the option since.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::{fmt, io};

use libc::{IPPROTO_IP, IPPROTO_IPV6, IPPROTO_TCP, SOL_SOCKET};
use netstack::Reuse;
use sys::socket::{self, int_option, set_int_option};

use crate::bridge::options::kernel_options::SocketOptions;
use crate::bridge::sockaddr::{Family, Given, Purpose};

/// `SO_REUSEPORT` avoids conflicts with listeners, and `SO_REUSEADDR` those with the connections of any user.
pub(super) const SHARED: Reuse = Reuse { address: true, port: true };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Binding {
    pub address: SocketAddr,
    family: Family,
    is_v6_only: bool,
}

impl Binding {
    pub fn of(socket: BorrowedFd<'_>) -> io::Result<Binding> {
        let is_v6 = int_option(socket, SOL_SOCKET, libc::SO_DOMAIN)? == libc::AF_INET6;
        let family = if is_v6 { Family::V6 } else { Family::V4 };
        let is_v6_only = is_v6 && int_option(socket, IPPROTO_IPV6, libc::IPV6_V6ONLY)? != 0;
        match family.decode(&socket::local_address(socket)?, Purpose::Bind) {
            Ok(Given::Address(address)) => Ok(Binding { address, family, is_v6_only }),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// The address, and for a dual-stack socket also the IPv4 wildcard.
    pub fn addresses(self) -> impl Iterator<Item = SocketAddr> {
        let is_dual = self.address.is_ipv6() && self.address.ip().is_unspecified() && !self.is_v6_only;
        [self.address].into_iter().chain(is_dual.then(|| (Ipv4Addr::UNSPECIFIED, self.address.port()).into()))
    }

    /// Whether some connection matches both.
    pub fn overlaps(self, other: Binding) -> bool {
        let covers = |a: SocketAddr, b: SocketAddr| a == b || a.ip().is_unspecified() && a.is_ipv4() == b.is_ipv4();
        self.address.port() == other.address.port()
            && self.addresses().any(|a| other.addresses().any(|b| covers(a, b) || covers(b, a)))
    }

    /// Whether a socket of this user could bind the address if it were [`SHARED`].
    pub fn is_shareable(self, user: u32) -> io::Result<bool> {
        let socket = self.open()?;
        share(socket.as_fd(), user)?;
        Ok(!self.bind(socket.as_fd()).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse))
    }

    /// Clears the kernel's note that the port's sockets have `SO_REUSEPORT`, by binding one without it in repair mode.
    pub fn stop_sharing(self) -> io::Result<()> {
        let socket = self.open()?;
        set_int_option(socket.as_fd(), IPPROTO_IP, libc::IP_FREEBIND, 1)?;
        set_int_option(socket.as_fd(), IPPROTO_TCP, libc::TCP_REPAIR, 1)?;
        self.bind(socket.as_fd())
    }

    /// Opens a listener in the group of `model`, with its options and the longest possible queue.
    pub fn open_holder(self, model: BorrowedFd<'_>) -> io::Result<OwnedFd> {
        let (holder, group) = (self.open()?, owner(model)?);
        let fd = holder.as_fd();
        let mut options = SocketOptions::read(model, self.family, 0)?;
        (options.tcp.reuse_port, options.tcp.defer_accept) = Default::default();
        options.apply(fd)?;
        socket::filter(model)?.map_or(Ok(()), |code| socket::set_filter(fd, &code))?;
        let max_segment = |socket| int_option(socket, IPPROTO_TCP, libc::TCP_MAXSEG);
        if max_segment(model)? != max_segment(fd)? {
            set_int_option(fd, IPPROTO_TCP, libc::TCP_MAXSEG, max_segment(model)?)?;
        }
        share(fd, group)?;
        self.bind(fd)?;
        socket::listen(fd, i32::MAX)?;
        Ok(holder)
    }

    fn open(self) -> io::Result<OwnedFd> {
        let socket = socket::socket(self.family.number(), libc::SOCK_STREAM, 0)?;
        if self.family == Family::V6 {
            set_int_option(socket.as_fd(), IPPROTO_IPV6, libc::IPV6_V6ONLY, self.is_v6_only.into())?;
        }
        Ok(socket)
    }

    fn bind(self, socket: BorrowedFd<'_>) -> io::Result<()> {
        socket::bind(socket, &self.family.encode(self.address))
    }
}

impl fmt::Display for Binding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_dual = self.family == Family::V6 && !self.is_v6_only;
        write!(f, "{}{}", self.address, if is_dual { " (dual-stack)" } else { "" })
    }
}

pub(super) fn owner(socket: BorrowedFd<'_>) -> io::Result<u32> {
    Ok(nix::sys::stat::fstat(socket)?.st_uid)
}

/// Lets a socket join the groups of a user.
fn share(socket: BorrowedFd<'_>, user: u32) -> io::Result<()> {
    fchown(socket, Some(user), None)?;
    set_reuse(socket, SHARED)
}

pub(super) fn reuse(socket: BorrowedFd<'_>) -> io::Result<Reuse> {
    let is_on = |name| int_option(socket, SOL_SOCKET, name).map(|value| value != 0);
    Ok(Reuse { address: is_on(libc::SO_REUSEADDR)?, port: is_on(libc::SO_REUSEPORT)? })
}

pub(super) fn set_reuse(socket: BorrowedFd<'_>, reuse: Reuse) -> io::Result<()> {
    set_int_option(socket, SOL_SOCKET, libc::SO_REUSEADDR, reuse.address.into())?;
    set_int_option(socket, SOL_SOCKET, libc::SO_REUSEPORT, reuse.port.into())
}
