//! IPsec policies over `NETLINK_XFRM`. See linux/xfrm.h.

use std::io;

use nix::sys::socket::SockProtocol;

use super::messages::Request;
use super::{NLM_F_DUMP, Netlink};

/// nix has no name for this protocol, whose number is that of TCP.
const NETLINK_XFRM: SockProtocol = SockProtocol::Tcp;
const XFRM_MSG_GETPOLICY: u16 = 0x15;

/// Whether the calling thread's network namespace, or one of its sockets, has an IPsec policy.
///
/// # Errors
/// The kernel's netlink error.
pub fn has_ipsec_policies() -> io::Result<bool> {
    let mut netlink = match Netlink::open_protocol(NETLINK_XFRM) {
        Err(error) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => return Ok(false),
        opened => opened?,
    };
    let mut found = false;
    netlink.exchange(Request::new(XFRM_MSG_GETPOLICY, NLM_F_DUMP, &[]), |_, _| found = true)?;
    Ok(found)
}
