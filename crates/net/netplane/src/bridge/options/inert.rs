//! IP, IPv6 and TCP options that the stack doesn't store. [`super::policy`] gives them their effect.
//!
//! A temporary kernel socket supplies their defaults and validates their values, so both are those of the node's kernel.
//! Only listed options reach that socket, because the shim has privileges that the program may lack.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};

use libc::{IPPROTO_IP, IPPROTO_IPV6, IPPROTO_TCP};
use sys::socket;

use crate::bridge::abi;
use crate::bridge::sockaddr::Family;
use crate::bridge::socket::recorded::errno;
use crate::bridge::socket::{Ended, Phase, Socket};

/// How the bridge treats an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::bridge) enum Treatment {
    /// An int that is recorded, so that it can be read back.
    Recorded,
    /// Only the default is accepted, because a program would rely on the effect of another value.
    DefaultOnly,
}

/// Returns `None` for the options of the stack, and for unknown ones.
pub(in crate::bridge) fn treatment(level: i32, name: i32) -> Option<Treatment> {
    match (level, name) {
        (
            IPPROTO_IP,
            libc::IP_HDRINCL
            | libc::IP_ROUTER_ALERT
            | libc::IP_RECVOPTS
            | libc::IP_RETOPTS
            | libc::IP_PKTINFO
            | libc::IP_MTU_DISCOVER
            | libc::IP_RECVERR
            | libc::IP_RECVTTL
            | libc::IP_RECVTOS
            | libc::IP_PASSSEC
            | libc::IP_RECVORIGDSTADDR
            | libc::IP_MINTTL
            | libc::IP_NODEFRAG
            | libc::IP_CHECKSUM
            | libc::IP_BIND_ADDRESS_NO_PORT
            | libc::IP_RECVFRAGSIZE
            | abi::IP_RECVERR_RFC4884
            | libc::IP_MULTICAST_IF
            | libc::IP_MULTICAST_TTL
            | libc::IP_MULTICAST_LOOP
            | libc::IP_MULTICAST_ALL
            | libc::IP_UNICAST_IF
            | abi::IP_LOCAL_PORT_RANGE,
        )
        | (
            IPPROTO_IPV6,
            libc::IPV6_2292PKTINFO
            | libc::IPV6_2292HOPOPTS
            | libc::IPV6_2292DSTOPTS
            | libc::IPV6_2292RTHDR
            | libc::IPV6_2292HOPLIMIT
            | libc::IPV6_FLOWINFO
            | libc::IPV6_MULTICAST_IF
            | libc::IPV6_MULTICAST_HOPS
            | libc::IPV6_MULTICAST_LOOP
            | libc::IPV6_ROUTER_ALERT
            | libc::IPV6_MTU_DISCOVER
            | libc::IPV6_MTU
            | libc::IPV6_RECVERR
            | libc::IPV6_MULTICAST_ALL
            | libc::IPV6_ROUTER_ALERT_ISOLATE
            | abi::IPV6_RECVERR_RFC4884
            | libc::IPV6_FLOWINFO_SEND
            | libc::IPV6_RECVPKTINFO
            | libc::IPV6_RECVHOPLIMIT
            | libc::IPV6_RECVHOPOPTS
            | libc::IPV6_RECVRTHDR
            | libc::IPV6_RECVDSTOPTS
            | libc::IPV6_RECVPATHMTU
            | libc::IPV6_DONTFRAG
            | libc::IPV6_RECVTCLASS
            | libc::IPV6_AUTOFLOWLABEL
            | libc::IPV6_ADDR_PREFERENCES
            | libc::IPV6_RECVORIGDSTADDR
            | libc::IPV6_UNICAST_IF
            | libc::IPV6_RECVFRAGSIZE,
        )
        | (
            IPPROTO_TCP,
            libc::TCP_THIN_LINEAR_TIMEOUTS
            | libc::TCP_THIN_DUPACK
            | libc::TCP_FASTOPEN
            | libc::TCP_SAVE_SYN
            | libc::TCP_FASTOPEN_CONNECT
            | libc::TCP_FASTOPEN_NO_COOKIE
            | abi::TCP_TX_DELAY,
        ) => Some(Treatment::Recorded),
        (IPPROTO_IP, libc::IP_OPTIONS | libc::IP_PKTOPTIONS)
        | (
            IPPROTO_IPV6,
            libc::IPV6_2292PKTOPTIONS
            | libc::IPV6_HOPOPTS
            | libc::IPV6_RTHDRDSTOPTS
            | libc::IPV6_RTHDR
            | libc::IPV6_DSTOPTS
            | libc::IPV6_MINHOPCOUNT,
        )
        | (
            IPPROTO_TCP,
            libc::TCP_REPAIR
            | libc::TCP_TIMESTAMP
            | libc::TCP_SAVED_SYN
            | libc::TCP_FASTOPEN_KEY
            | libc::TCP_INQ
            | abi::TCP_IS_MPTCP
            | abi::TCP_RTO_MAX_MS
            | abi::TCP_RTO_MIN_US
            | abi::TCP_DELACK_MAX_US,
        ) => Some(Treatment::DefaultOnly),
        _ => None,
    }
}

/// getsockopt(2). The error is an errno.
pub(in crate::bridge) fn get(socket: &Socket, level: i32, name: i32) -> Result<Vec<u8>, i32> {
    treatment(level, name).ok_or(libc::ENOPROTOOPT)?;
    match socket.options.inert.get(&(level, name)) {
        Some(value) => Ok(value.to_ne_bytes().into()),
        None => socket::option(temporary(socket.family)?.as_fd(), level, name).map_err(errno),
    }
}

/// setsockopt(2) of a [`Treatment::Recorded`] option. The error is an errno.
pub(in crate::bridge) fn record(socket: &mut Socket, level: i32, name: i32, value: i32) -> Result<(), i32> {
    let listens = matches!(socket.phase, Phase::Listening { .. });
    let is_closed = match socket.phase {
        Phase::Idle { .. } => true,
        Phase::Gone { ended, .. } => ended != Ended::Shut,
        _ => false,
    };
    let value = match (level, name) {
        (IPPROTO_TCP, libc::TCP_FASTOPEN | libc::TCP_FASTOPEN_NO_COOKIE) if !is_closed && !listens => Err(libc::EINVAL),
        // The kernel would reject it, because Fast Open is off in the job's namespace.
        (IPPROTO_TCP, libc::TCP_FASTOPEN_CONNECT) => {
            (is_closed && matches!(value, 0 | 1)).then_some(value).ok_or(libc::EINVAL)
        }
        _ => validate(socket.family, &socket.options.inert, (level, name), value),
    }?;
    socket.options.inert.insert((level, name), value);
    Ok(())
}

/// setsockopt(2) of a [`Treatment::DefaultOnly`] option. The error is an errno.
pub(in crate::bridge) fn set_default(family: Family, level: i32, name: i32, value: &[u8]) -> Result<(), i32> {
    let kernel = temporary(family)?;
    if socket::option(kernel.as_fd(), level, name).map_err(errno)? != value {
        return Err(libc::ENOPROTOOPT);
    }
    socket::set_option(kernel.as_fd(), level, name, value).map_err(errno)
}

/// The value that the kernel returns after `value` has been set.
fn validate(
    family: Family,
    recorded: &BTreeMap<(i32, i32), i32>,
    (level, name): (i32, i32),
    value: i32,
) -> Result<i32, i32> {
    let kernel = temporary(family)?;
    // IPV6_ADDR_PREFERENCES modifies the former value. That may come from a node with a newer kernel.
    if let Some(former) = recorded.get(&(level, name)) {
        drop(socket::set_int_option(kernel.as_fd(), level, name, *former));
    }
    socket::set_int_option(kernel.as_fd(), level, name, value).map_err(errno)?;
    Ok(socket::int_option(kernel.as_fd(), level, name).unwrap_or(value))
}

fn temporary(family: Family) -> Result<OwnedFd, i32> {
    // The stack has IPv6 even if the kernel doesn't.
    let open = |family| socket::socket(family, libc::SOCK_STREAM, 0);
    open(family.number()).or_else(|_| open(libc::AF_INET)).map_err(errno)
}
