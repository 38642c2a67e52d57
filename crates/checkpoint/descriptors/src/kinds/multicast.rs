//! Multicast group memberships. /proc lists each interface's groups, and each socket is queried for its membership in
//! them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::BorrowedFd;

use checkpoint_model::image::descriptors::MembershipImage;
use sys::socket::interfaces;
use sys::socket::multicast_groups::{self, Sources};
use sys::{Pid, libc};

/// The memberships of a socket of the job.
pub(super) fn of(fd: BorrowedFd<'_>, init: Pid, domain: i32) -> io::Result<Vec<MembershipImage>> {
    let listed = |file: &str| std::fs::read_to_string(format!("/proc/{init}/net/{file}")).unwrap_or_default();
    let groups = match domain {
        libc::AF_INET => groups_v4(&listed("igmp")),
        libc::AF_INET6 => groups_v6(&listed("igmp6")),
        _ => return Ok(Vec::new()),
    };
    let mut found = Vec::new();
    for (interface, group) in groups {
        let index = interfaces::interface_index(fd, interface.as_bytes())?;
        if let Some(Sources { exclude, addresses }) = multicast_groups::membership(fd, index, group)? {
            found.push(MembershipImage { interface, group, exclude, sources: addresses });
        }
    }
    Ok(found)
}

/// Restores the memberships on a new socket.
pub(super) fn join(fd: BorrowedFd<'_>, memberships: &[MembershipImage]) -> io::Result<()> {
    for MembershipImage { interface, group, exclude, sources } in memberships {
        let index = interfaces::interface_index(fd, interface.as_bytes())?;
        multicast_groups::join(fd, index, *group, &Sources { exclude: *exclude, addresses: sources.clone() })?;
    }
    Ok(())
}

/// Parses `/proc/net/igmp`: one line per interface, followed by one line per group with the address in host byte order.
/// Every interface is in the all-hosts group, without any socket joining it.
fn groups_v4(text: &str) -> Vec<(String, IpAddr)> {
    let mut interface = String::new();
    let mut found = Vec::new();
    for line in text.lines().skip(1) {
        let mut words = line.split_whitespace();
        if !line.starts_with('\t') {
            interface = words.nth(1).unwrap_or_default().trim_end_matches(':').to_owned();
        } else if let Some(word) = words.next().and_then(|word| u32::from_str_radix(word, 16).ok()) {
            found.push((interface.clone(), IpAddr::V4(Ipv4Addr::from(word.to_ne_bytes()))));
        }
    }
    found
}

/// Parses `/proc/net/igmp6`. Each line has the interface's index and name, the address, users and flags.
fn groups_v6(text: &str) -> Vec<(String, IpAddr)> {
    let group = |line: &str| {
        let mut words = line.split_whitespace().skip(1);
        let interface = words.next()?.to_owned();
        let address = u128::from_str_radix(words.next()?, 16).ok()?;
        Some((interface, IpAddr::V6(Ipv6Addr::from(address))))
    };
    text.lines().filter_map(group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_endian = "little")]
    #[test]
    fn parses_igmp_tables() {
        let v4 = "Idx\tDevice    : Count Querier\tGroup    Users Timer\tReporter\n1\tlo        :     1      V3\n\t\t\t\t010000E0     1 0:00000000\t\t0\n\
                  2\teth0      :     2      V3\n\t\t\t\tFB0000E0     1 0:00000000\t\t0\n";
        let named = |interface: &str, group: &str| (interface.to_owned(), group.parse::<IpAddr>().expect("a group"));
        assert_eq!(groups_v4(v4), [named("lo", "224.0.0.1"), named("eth0", "224.0.0.251")]);
        let v6 = "2    eth0            ff0200000000000000000000000000fb     1 00000004 0\n";
        assert_eq!(groups_v6(v6), [named("eth0", "ff02::fb")]);
    }
}
