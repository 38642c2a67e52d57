//! Inspects the tables of iptables-legacy and ip6tables-legacy (linux/netfilter_ipv4/ip_tables.h).

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use crate::errno::check;
use crate::socket;

const GET_INFO: i32 = 64;
const GET_ENTRIES: i32 = 65;
const NAME_BYTES: usize = 32;
/// The size of `struct ipt_getinfo`, and the offsets of its fields.
const INFO_BYTES: usize = 84;
const HOOKS_AT: usize = 32;
const POLICIES_AT: usize = 56;
const COUNT_AT: usize = 76;
const SIZE_AT: usize = 80;
/// The offset of the entries in `struct ipt_get_entries`.
const ENTRIES_AT: usize = 40;
const HOOKS: usize = 5;
/// The verdict `-NF_ACCEPT - 1`.
const ACCEPT: i32 = -2;

/// The tables of the calling thread's network namespace that have a rule, a chain of their own or a policy other than
/// ACCEPT, each with the command that manages it.
///
/// # Errors
/// `EAGAIN` if a table is replaced meanwhile.
pub fn tables_in_effect() -> io::Result<Vec<(&'static str, String)>> {
    let mut found = Vec::new();
    // The last column is the offset of the verdict in an entry without matches.
    for (command, list, family, level, verdict_at) in [
        ("iptables-legacy", "ip_tables_names", libc::AF_INET, libc::SOL_IP, 144),
        ("ip6tables-legacy", "ip6_tables_names", libc::AF_INET6, libc::SOL_IPV6, 200),
    ] {
        // The file exists only if the kernel's module is loaded.
        for name in std::fs::read_to_string(format!("/proc/thread-self/net/{list}")).unwrap_or_default().lines() {
            if is_in_effect(&socket::socket(family, libc::SOCK_DGRAM, 0)?, level, name, verdict_at)? {
                found.push((command, name.to_owned()));
            }
        }
    }
    Ok(found)
}

fn is_in_effect(socket: &OwnedFd, level: i32, name: &str, verdict_at: usize) -> io::Result<bool> {
    let info = query(socket, level, GET_INFO, name.into(), INFO_BYTES)?;
    let (hooks, size) = (word(&info, HOOKS_AT), word(&info, SIZE_AT));
    // An empty table has a policy for each hook, and an end marker.
    if word(&info, COUNT_AT) > hooks.count_ones() + 1 {
        return Ok(true);
    }
    let request = [&info[..NAME_BYTES], &size.to_ne_bytes()].concat();
    let entries = query(socket, level, GET_ENTRIES, request, ENTRIES_AT + size as usize)?;
    let mut policies = (0..HOOKS).filter(|hook| hooks >> hook & 1 == 1).map(|hook| word(&info, POLICIES_AT + 4 * hook));
    Ok(policies.any(|at| word(&entries, ENTRIES_AT + at as usize + verdict_at).cast_signed() != ACCEPT))
}

/// Calls getsockopt(2) with a request that is padded to the size of its response.
fn query(socket: &OwnedFd, level: i32, option: i32, mut buffer: Vec<u8>, bytes: usize) -> io::Result<Vec<u8>> {
    buffer.resize(bytes, 0);
    let mut length = libc::socklen_t::try_from(bytes).map_err(io::Error::other)?;
    // SAFETY: the kernel reads and writes at most `length` bytes of the buffer, which has that length.
    check(unsafe { libc::getsockopt(socket.as_raw_fd(), level, option, buffer.as_mut_ptr().cast(), &raw mut length) })?;
    Ok(buffer)
}

fn word(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u32::from_ne_bytes(*word))
}
