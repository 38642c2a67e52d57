//! Reads the options of a kernel TCP socket into their form in an image, and sets them again.
//!
//! Only values that differ from those of a new socket are kept, so the others go on following the job's sysctls.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use libc::{IPPROTO_IP, IPPROTO_IPV6, IPPROTO_TCP, SOL_SOCKET};
use netstack::{Congestion, TcpOption, TcpOptions};
use sys::socket::unix::{self, Timeout};
use sys::socket::{self, int_option, set_int_option};

use super::inert;
use super::socket_level::{RECEIVE_BUFFER_LOCK, SEND_BUFFER_LOCK};
use crate::bridge::sockaddr::Family;
use crate::bridge::socket::BridgeOptions;
use crate::bridge::{abi, options};

/// No IP, IPv6 or TCP option has a higher number.
const NAME_MAX: i32 = 80;
/// The kernel sets these itself, or getsockopt(2) returns something other than the option.
const NOT_READ: [(i32, i32); 9] = [
    (IPPROTO_TCP, libc::TCP_QUICKACK),
    (IPPROTO_TCP, libc::TCP_MAXSEG),
    (IPPROTO_IP, libc::IP_MULTICAST_IF),
    (IPPROTO_IP, libc::IP_MULTICAST_TTL),
    (IPPROTO_IPV6, libc::IPV6_MULTICAST_IF),
    (IPPROTO_IPV6, libc::IPV6_MULTICAST_HOPS),
    (IPPROTO_IPV6, libc::IPV6_MTU),
    (SOL_SOCKET, libc::SO_INCOMING_CPU),
    (SOL_SOCKET, libc::SO_LOCK_FILTER),
];

/// All options of a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SocketOptions {
    pub(crate) family: Family,
    pub(crate) tcp: TcpOptions,
    pub(in crate::bridge) other: BridgeOptions,
}

impl SocketOptions {
    /// The options of a connection that its program has closed. It must not keep a server from binding its port.
    pub(crate) fn of_orphan(family: Family) -> SocketOptions {
        SocketOptions {
            family,
            tcp: TcpOptions { reuse_address: true, reuse_port: true, ..TcpOptions::default() },
            other: BridgeOptions::default(),
        }
    }

    /// `max_segment` is the socket's `TCP_MAXSEG`, which a connection doesn't report.
    pub(crate) fn read(fd: BorrowedFd<'_>, family: Family, max_segment: u16) -> io::Result<SocketOptions> {
        let fresh = socket::socket(family.number(), libc::SOCK_STREAM, 0)?;
        let changed = |level, name| {
            let value = socket::option(fd, level, name).ok().filter(|_| !NOT_READ.contains(&(level, name)))?;
            (socket::option(fresh.as_fd(), level, name).ok()? != value).then_some(value)
        };
        let int = |level, name| Some(i32::from_ne_bytes(*changed(level, name)?.first_chunk()?));
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).trim_end_matches('\0').to_owned();
        let is_on = |name| int(SOL_SOCKET, name).is_some();
        let locks = int_option(fd, SOL_SOCKET, abi::SO_BUF_LOCK)?;
        let buffer =
            |lock, name| usize::try_from(int_option(fd, SOL_SOCKET, name).ok().filter(|_| locks & lock != 0)? / 2).ok();
        let congestion = changed(IPPROTO_TCP, libc::TCP_CONGESTION).map(text);
        let mut tcp = TcpOptions {
            keepalive: is_on(libc::SO_KEEPALIVE),
            reuse_address: is_on(libc::SO_REUSEADDR),
            reuse_port: is_on(libc::SO_REUSEPORT),
            oob_inline: is_on(libc::SO_OOBINLINE),
            send_buffer: buffer(SEND_BUFFER_LOCK, libc::SO_SNDBUF),
            receive_buffer: buffer(RECEIVE_BUFFER_LOCK, libc::SO_RCVBUF),
            congestion: congestion.as_deref().and_then(Congestion::from_name).unwrap_or_default(),
            v6only: int_option(fd, IPPROTO_IPV6, libc::IPV6_V6ONLY).is_ok_and(|on| on != 0),
            max_segment,
            ..TcpOptions::default()
        };
        let linger =
            changed(SOL_SOCKET, libc::SO_LINGER).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes);
        let mut other = BridgeOptions {
            linger: (linger as u32 != 0).then_some((linger >> 32) as u32),
            linger_off_seconds: (linger >> 32) as u32,
            receive_timeout: unix::timeout(fd, Timeout::Receive)?,
            send_timeout: unix::timeout(fd, Timeout::Send)?,
            receive_low_water: int(SOL_SOCKET, libc::SO_RCVLOWAT),
            priority: int(SOL_SOCKET, libc::SO_PRIORITY),
            device: changed(SOL_SOCKET, libc::SO_BINDTODEVICE).map(text).unwrap_or_default(),
            inert: is_on(libc::SO_OOBINLINE).then_some(((SOL_SOCKET, libc::SO_OOBINLINE), 1)).into_iter().collect(),
            recorded: abi::RECORDED.into_iter().filter_map(|name| Some((name, changed(SOL_SOCKET, name)?))).collect(),
            buffer_locks: None,
            peek_offset: int(SOL_SOCKET, libc::SO_PEEK_OFF),
            congestion,
            owner: Some(nix::sys::stat::fstat(fd)?.st_uid),
        };
        let all = [IPPROTO_IP, IPPROTO_IPV6, IPPROTO_TCP]
            .into_iter()
            .flat_map(|level| (0..=NAME_MAX).map(move |name| (level, name)));
        for (level, name) in all {
            let in_stack = options::stack_option(level, name, 0) != Ok(None);
            let Some(value) = (in_stack || is_inert(level, name)).then(|| int(level, name)).flatten() else { continue };
            options::stack_option(level, name, value).into_iter().flatten().for_each(|option| tcp.set(option));
            other.inert.extend(is_inert(level, name).then_some(((level, name), value)));
        }
        Ok(SocketOptions { family, tcp, other })
    }

    /// An option that the user-space engine would have refused.
    pub(crate) fn needs_kernel(&self) -> Option<&'static str> {
        self.other.unsupported()
    }

    /// Creates a non-blocking socket in the caller's network namespace.
    pub(crate) fn open(&self) -> io::Result<OwnedFd> {
        socket::socket(self.family.number(), libc::SOCK_STREAM | libc::SOCK_NONBLOCK, 0)
    }

    /// Sets the options that must precede bind(2). `user` owns a socket of the user-space engine.
    pub(crate) fn apply_to_unbound(&self, fd: BorrowedFd<'_>, user: u32) -> io::Result<()> {
        let owner = self.other.owner.unwrap_or(user);
        if owner != 0 {
            sys::fd::set_owner(fd, owner, u32::MAX)?;
        }
        if self.tcp.v6only && self.family == Family::V6 {
            set_int_option(fd, IPPROTO_IPV6, libc::IPV6_V6ONLY, 1)?;
        }
        Ok(())
    }

    /// Sets the other options.
    pub(crate) fn apply(&self, fd: BorrowedFd<'_>) -> io::Result<()> {
        let (other, defaults) = (&self.other, options::all(&TcpOptions::default()));
        let is_changed = |(index, option): &(usize, TcpOption)| defaults.get(*index) != Some(option);
        let changed = options::all(&self.tcp).into_iter().enumerate().filter(is_changed);
        for (level, name, value) in changed.filter_map(|(_, option)| as_int(option)) {
            let has_alias = options::aliases((level, name))
                .is_some_and(|(both, _)| both.iter().any(|key| other.inert.contains_key(key)));
            if !has_alias {
                set_int_option(fd, level, name, value)?;
            }
        }
        if other.linger.is_some() {
            let linger = u64::from(other.linger_off_seconds) << 32 | 1;
            socket::set_option(fd, SOL_SOCKET, libc::SO_LINGER, &linger.to_le_bytes())?;
        }
        // The rest only tunes the socket. This kernel may lack an option, or reject it in the socket's state.
        let reno = (self.tcp.congestion == Congestion::Reno).then_some(Congestion::Reno.name());
        if let Some(name) = other.congestion.as_deref().or(reno) {
            drop(socket::set_option(fd, IPPROTO_TCP, libc::TCP_CONGESTION, name.as_bytes()));
        }
        for (&(level, name), &value) in other.inert.iter().filter(|((level, name), _)| is_inert(*level, *name)) {
            drop(set_int_option(fd, level, name, value));
        }
        other.buffer_locks.into_iter().for_each(|locks| drop(set_int_option(fd, SOL_SOCKET, abi::SO_BUF_LOCK, locks)));
        other.recorded.apply(fd);
        other.apply(fd);
        Ok(())
    }

    /// Sets `SO_BINDTODEVICE`, which hides a listener from injected segments.
    pub(crate) fn bind_to_device(&self, fd: BorrowedFd<'_>) -> io::Result<()> {
        match self.other.device.as_bytes() {
            [] => Ok(()),
            device => socket::set_option(fd, SOL_SOCKET, libc::SO_BINDTODEVICE, device),
        }
    }
}

/// Whether an image keeps this option among the inert ones.
fn is_inert(level: i32, name: i32) -> bool {
    inert::treatment(level, name) == Some(inert::Treatment::Recorded) || options::aliases((level, name)).is_some()
}

/// The arguments of setsockopt(2), unless the option is set in another way.
fn as_int(option: TcpOption) -> Option<(i32, i32, i32)> {
    fn int(value: impl TryInto<i32>) -> i32 {
        value.try_into().unwrap_or(i32::MAX)
    }
    let seconds = |time: Duration| int(time.as_secs());
    Some(match option {
        TcpOption::NoDelay(on) => (IPPROTO_TCP, libc::TCP_NODELAY, on.into()),
        TcpOption::Cork(on) => (IPPROTO_TCP, libc::TCP_CORK, on.into()),
        TcpOption::QuickAck(on) => (IPPROTO_TCP, libc::TCP_QUICKACK, on.into()),
        TcpOption::KeepAlive(on) => (SOL_SOCKET, libc::SO_KEEPALIVE, on.into()),
        TcpOption::KeepIdle(time) => (IPPROTO_TCP, libc::TCP_KEEPIDLE, seconds(time)),
        TcpOption::KeepInterval(time) => (IPPROTO_TCP, libc::TCP_KEEPINTVL, seconds(time)),
        TcpOption::KeepCount(count) => (IPPROTO_TCP, libc::TCP_KEEPCNT, count.into()),
        TcpOption::UserTimeout(time) => (IPPROTO_TCP, libc::TCP_USER_TIMEOUT, int(time.as_millis())),
        TcpOption::MaxSegment(bytes) => (IPPROTO_TCP, libc::TCP_MAXSEG, bytes.into()),
        TcpOption::Linger2(time) => (IPPROTO_TCP, libc::TCP_LINGER2, time.map_or(-1, seconds)),
        TcpOption::DeferAccept(time) => (IPPROTO_TCP, libc::TCP_DEFER_ACCEPT, seconds(time)),
        TcpOption::SynCount(count) => (IPPROTO_TCP, libc::TCP_SYNCNT, count.into()),
        TcpOption::WindowClamp(bytes) => (IPPROTO_TCP, libc::TCP_WINDOW_CLAMP, int(bytes)),
        TcpOption::NotSentLowat(bytes) => (IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, bytes.cast_signed()),
        TcpOption::SendBuffer(bytes) => (SOL_SOCKET, libc::SO_SNDBUFFORCE, int(bytes)),
        TcpOption::ReceiveBuffer(bytes) => (SOL_SOCKET, libc::SO_RCVBUFFORCE, int(bytes)),
        TcpOption::Tos(value) => (IPPROTO_IP, libc::IP_TOS, value.into()),
        TcpOption::Ttl(value) => (IPPROTO_IP, libc::IP_TTL, value.into()),
        TcpOption::ReuseAddress(on) => (SOL_SOCKET, libc::SO_REUSEADDR, on.into()),
        TcpOption::ReusePort(on) => (SOL_SOCKET, libc::SO_REUSEPORT, on.into()),
        TcpOption::FreeBind(on) => (IPPROTO_IP, libc::IP_FREEBIND, on.into()),
        TcpOption::Congestion(_) | TcpOption::V6Only(_) | TcpOption::ReceiveLowat(_) | TcpOption::OobInline(_) => {
            return None;
        }
    })
}
