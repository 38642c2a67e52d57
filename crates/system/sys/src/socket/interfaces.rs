//! Looks up interface names and indices in a socket's network namespace.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use crate::errno::{check, owned};

/// `struct ifreq` (netdevice(7)) with only the name and index fields.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; libc::IFNAMSIZ],
    index: i32,
    rest: [u8; 20],
}

/// The name of the interface with this index, in the network namespace that the socket belongs to.
pub fn interface_name(socket: BorrowedFd<'_>, index: i32) -> io::Result<Vec<u8>> {
    let mut request = InterfaceRequest { name: [0; libc::IFNAMSIZ], index, rest: [0; 20] };
    // SAFETY: the kernel reads and writes a `struct ifreq`, which `request` is.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFNAME, &raw mut request) })?;
    Ok(request.name.into_iter().take_while(|byte| *byte != 0).collect())
}

/// The index of the interface with this name, in the network namespace that the socket belongs to.
pub fn interface_index(socket: BorrowedFd<'_>, name: &[u8]) -> io::Result<i32> {
    let mut request = InterfaceRequest { name: [0; libc::IFNAMSIZ], index: 0, rest: [0; 20] };
    if name.len() >= request.name.len() {
        return Err(io::Error::from_raw_os_error(libc::ENODEV));
    }
    request.name[..name.len()].copy_from_slice(name);
    // SAFETY: the kernel reads and writes a `struct ifreq`, which `request` is.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFINDEX, &raw mut request) })?;
    Ok(request.index)
}

/// The network namespace that a socket belongs to.
pub fn network_namespace(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    // linux/sockios.h
    const SIOCGSKNS: libc::c_ulong = 0x894c;
    // SAFETY: this request has no argument.
    owned(unsafe { libc::ioctl(socket.as_raw_fd(), SIOCGSKNS) })
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;
    use crate::socket::socket;

    #[test]
    fn interfaces_have_names_and_indexes() {
        let one = socket(libc::AF_INET, libc::SOCK_DGRAM, 0).expect("a socket");
        let index = interface_index(one.as_fd(), b"lo").expect("every namespace has it");
        assert_eq!(interface_name(one.as_fd(), index).expect("a name"), b"lo");
        assert!(interface_index(one.as_fd(), b"a-name-of-sixteen-bytes-or-more").is_err());
    }
}
