//! A socket's multicast group memberships, per interface (ip(7), MCAST_JOIN_GROUP).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::errno::check;

/// The source filter of a multicast membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sources {
    /// Whether `addresses` are blocked (`MCAST_EXCLUDE`), or are the only ones allowed (`MCAST_INCLUDE`).
    pub exclude: bool,
    /// The source addresses.
    pub addresses: Vec<IpAddr>,
}

/// `MCAST_JOIN_GROUP`, `MCAST_MSFILTER`, `MCAST_EXCLUDE` (linux/in.h)
const JOIN_GROUP: i32 = 42;
const SOURCE_FILTER: i32 = 48;
const EXCLUDE: u32 = 0;
const INCLUDE: u32 = 1;
/// Field offsets in `struct group_filter`, followed by the size of `struct sockaddr_storage`.
const GROUP: usize = 8;
const MODE: usize = 136;
const COUNT: usize = 140;
const LIST: usize = 144;
const STORAGE: usize = 128;

/// The socket's source filter for a group; `None` if it has not joined the group on this interface.
pub fn membership(fd: BorrowedFd<'_>, interface: i32, group: IpAddr) -> io::Result<Option<Sources>> {
    read_filter(fd, interface, group, 0)
}

/// Reads a filter into a buffer for `room` sources, or a larger one if it has more.
fn read_filter(fd: BorrowedFd<'_>, interface: i32, group: IpAddr, room: u32) -> io::Result<Option<Sources>> {
    let mut buffer = encode(interface, group, &Sources { exclude: true, addresses: Vec::new() });
    buffer.resize(LIST + room as usize * STORAGE, 0);
    buffer[COUNT..LIST].copy_from_slice(&room.to_ne_bytes());
    let mut length = buffer.len() as libc::socklen_t;
    // SAFETY: the kernel reads the buffer's header and writes at most `length` bytes, which is the buffer's size.
    let result = unsafe {
        let value = buffer.as_mut_ptr().cast();
        libc::getsockopt(fd.as_raw_fd(), level(group), SOURCE_FILTER, value, &raw mut length)
    };
    match check(result) {
        Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => return Ok(None),
        result => result?,
    };
    let word = |at: usize| u32::from_ne_bytes([buffer[at], buffer[at + 1], buffer[at + 2], buffer[at + 3]]);
    if word(COUNT) > room {
        return read_filter(fd, interface, group, word(COUNT));
    }
    let sources = buffer[LIST..].as_chunks::<STORAGE>().0.iter().take(word(COUNT) as usize);
    Ok(Some(Sources { exclude: word(MODE) == EXCLUDE, addresses: sources.filter_map(|it| read_address(it)).collect() }))
}

/// Makes the socket a member of the group on this interface.
pub fn join(fd: BorrowedFd<'_>, interface: i32, group: IpAddr, sources: &Sources) -> io::Result<()> {
    let filter = encode(interface, group, sources);
    // `struct group_req` is a prefix of `struct group_filter`.
    crate::socket::set_option(fd, level(group), JOIN_GROUP, &filter[..MODE])?;
    if sources.exclude && sources.addresses.is_empty() {
        return Ok(());
    }
    crate::socket::set_option(fd, level(group), SOURCE_FILTER, &filter)
}

fn level(group: IpAddr) -> i32 {
    if group.is_ipv4() { libc::IPPROTO_IP } else { libc::IPPROTO_IPV6 }
}

/// `struct group_filter`
fn encode(interface: i32, group: IpAddr, sources: &Sources) -> Vec<u8> {
    let mut filter = vec![0; LIST];
    filter[..4].copy_from_slice(&interface.to_ne_bytes());
    filter[GROUP..MODE].copy_from_slice(&storage(group));
    let mode = if sources.exclude { EXCLUDE } else { INCLUDE };
    filter[MODE..COUNT].copy_from_slice(&mode.to_ne_bytes());
    filter[COUNT..LIST].copy_from_slice(&(sources.addresses.len() as u32).to_ne_bytes());
    sources.addresses.iter().for_each(|source| filter.extend(storage(*source)));
    filter
}

/// `struct sockaddr_storage`
fn storage(address: IpAddr) -> [u8; STORAGE] {
    let mut storage = [0; STORAGE];
    let (family, octets, at) = match SocketAddr::new(address, 0).ip() {
        IpAddr::V4(ip) => (libc::AF_INET, ip.octets().to_vec(), 4),
        IpAddr::V6(ip) => (libc::AF_INET6, ip.octets().to_vec(), 8),
    };
    storage[..2].copy_from_slice(&(family as u16).to_ne_bytes());
    storage[at..at + octets.len()].copy_from_slice(&octets);
    storage
}

fn read_address(storage: &[u8]) -> Option<IpAddr> {
    match i32::from(u16::from_ne_bytes([storage[0], storage[1]])) {
        libc::AF_INET => Some(IpAddr::from(*storage[4..].first_chunk::<4>()?)),
        libc::AF_INET6 => Some(IpAddr::from(*storage[8..].first_chunk::<16>()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;
    use crate::socket::{self, interfaces};

    #[test]
    fn memberships_are_read_back() {
        let socket = socket::socket(libc::AF_INET, libc::SOCK_DGRAM, 0).expect("a socket");
        let lo = interfaces::interface_index(socket.as_fd(), b"lo").expect("every namespace has it");
        let group = "239.1.2.3".parse().expect("a group");
        assert_eq!(membership(socket.as_fd(), lo, group).expect("getsockopt succeeds"), None);
        let sources = Sources { exclude: false, addresses: vec!["127.0.0.9".parse().expect("an address")] };
        join(socket.as_fd(), lo, group, &sources).expect("join");
        assert_eq!(membership(socket.as_fd(), lo, group).expect("getsockopt succeeds"), Some(sources));
    }
}
