//! Large receive offload (LRO, linux/ethtool.h). The network interface merges received segments irreversibly, so they
//! can't be forwarded. The kernel therefore disables LRO on devices that forward.

use std::io;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;

use crate::errno::check;
use crate::net::tun::ifreq_named;

const SIOCETHTOOL: libc::Ioctl = 0x8946;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_SFLAGS: u32 = 0x26;
const ETH_FLAG_LRO: u32 = 1 << 15;

/// `struct ethtool_value`
#[repr(C)]
struct Value {
    command: u32,
    data: u32,
}

/// Enables or disables LRO on a device. Returns whether the setting changed.
///
/// # Errors
/// As ioctl(2); EOPNOTSUPP if the device doesn't support LRO.
pub fn set(device: &str, on: bool) -> io::Result<bool> {
    let flags = ethtool(device, ETHTOOL_GFLAGS, 0)?;
    let wanted = if on { flags | ETH_FLAG_LRO } else { flags & !ETH_FLAG_LRO };
    if wanted != flags {
        ethtool(device, ETHTOOL_SFLAGS, wanted)?;
    }
    Ok(wanted != flags)
}

fn ethtool(device: &str, command: u32, data: u32) -> io::Result<u32> {
    // Any socket will do.
    let socket = UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0))?;
    let mut value = Value { command, data };
    let mut request = ifreq_named(device)?;
    request.ifr_ifru.ifru_data = (&raw mut value).cast();
    // SAFETY: the request points to an `ethtool_value`, which the kernel reads and writes and which outlives the call.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), SIOCETHTOOL, &raw mut request) })?;
    Ok(value.data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lro_is_off_on_a_device_that_lacks_it() {
        assert!(!set("lo", false).unwrap());
        assert_eq!(set("nosuch", false).unwrap_err().raw_os_error(), Some(libc::ENODEV));
    }
}
