//! Finds the peer of a raw or ping socket in `/proc/net`, because getpeername(2) fails for a peer without a port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use sys::{Pid, libc};

use super::datagrams::write_address;

/// The socket's peer address, in the form that connect(2) takes.
pub(super) fn peer(init: Pid, domain: i32, kind: i32, inode: u64) -> Option<Vec<u8>> {
    let table = match (domain, kind) {
        (libc::AF_INET, libc::SOCK_RAW) => "raw",
        (libc::AF_INET, _) => "icmp",
        (_, libc::SOCK_RAW) => "raw6",
        _ => "icmp6",
    };
    let text = std::fs::read_to_string(format!("/proc/{init}/net/{table}")).ok()?;
    let address = text.lines().find_map(|line| remote(line, inode))?;
    (!address.is_unspecified()).then(|| write_address(SocketAddr::new(address.to_canonical(), 0), domain))
}

/// The remote address in a line of the table, if the line is about this socket.
fn remote(line: &str, inode: u64) -> Option<IpAddr> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    // Slot, local and remote address, state, queues, timer, retransmissions, user, time-out, inode.
    if words.get(9)?.parse() != Ok(inode) {
        return None;
    }
    let (address, _) = words.get(2)?.split_once(':')?;
    // The address consists of 32-bit words in host byte order.
    let word = |at: usize| Some(u32::from_str_radix(address.get(at * 8..at * 8 + 8)?, 16).ok()?.to_ne_bytes());
    match address.len() {
        8 => Some(IpAddr::V4(Ipv4Addr::from(word(0)?))),
        32 => {
            let octets = [word(0)?, word(1)?, word(2)?, word(3)?].concat();
            Some(IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(octets).ok()?)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_endian = "little")]
    #[test]
    fn parses_proc_net_lines() {
        let v4 = "    1: 0100007F:0001 6500630A:0000 01 00000000:00000000 00:00000000 00000000     0        0 9531 2 0000000000000000 0";
        assert_eq!(remote(v4, 9531), "10.99.0.101".parse().ok());
        assert_eq!(remote(v4, 9532), None);
        let v6 = v4.replace("6500630A", "000099FD000000000000000065000000");
        assert_eq!(remote(&v6, 9531), "fd99::65".parse().ok());
        assert_eq!(remote("  sl  local_address rem_address   st tx_queue rx_queue tr tm->when", 0), None);
    }
}
