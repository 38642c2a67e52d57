//! A server behind pasta, the user-space relay of rootless podman. The server has the kernel's TCP in a network
//! namespace of its own, and pasta translates between that namespace's packets and sockets on the node.

use std::io;
use std::net::Ipv4Addr;

/// States in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";
const SYN_RECV: &str = "03";
const LISTEN: &str = "0A";

/// The command that runs `argv` in a new network namespace.
pub(crate) fn isolated(argv: Vec<String>) -> Vec<String> {
    ["unshare", "--net", "--"].map(String::from).into_iter().chain(argv).collect()
}

/// The command that relays a port of the node at `address` to the namespace of a process. It keeps pasta's default MTU
/// of 65,520.
pub(crate) fn relay(pid: u32, address: Ipv4Addr, gateway: Ipv4Addr, port: u16) -> Vec<String> {
    // A lab's node has no default route from which pasta could take the interface and the addresses.
    let line = format!(
        "pasta --foreground --quiet --log-file /dev/null --runas 0 --config-net --ipv4-only --interface eth0 \
         --address {address} --netmask 24 --gateway {gateway} --dns none --no-udp --tcp-ports {port} --tcp-ns none \
         --netns /proc/self/fd/0 --netns-only --no-netns-quit"
    );
    // pasta drops the privileges that it would need to open another process's namespace.
    let namespace = format!("/proc/{pid}/ns/net");
    ["sh", "-c", r#"exec "$@" <"$0""#, &namespace].into_iter().chain(line.split(' ')).map(String::from).collect()
}

/// Whether a TCP socket listens on this port in the namespace of a process. A connection would not show that, because
/// pasta accepts it before the server does.
pub(crate) fn is_listening(pid: u32, port: u16) -> io::Result<bool> {
    Ok(has_socket(&sockets(pid)?, port, |state| state == LISTEN))
}

/// Whether a connection to this port has reached the namespace of a process. Debian 12's pasta completes the handshake
/// only when the client sends data.
pub(crate) fn has_connection(pid: u32, port: u16) -> io::Result<bool> {
    Ok(has_socket(&sockets(pid)?, port, |state| [SYN_RECV, ESTABLISHED].contains(&state)))
}

fn sockets(pid: u32) -> io::Result<String> {
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/tcp"))?;
    Ok(table + &std::fs::read_to_string(format!("/proc/{pid}/net/tcp6")).unwrap_or_default())
}

fn has_socket(table: &str, port: u16, is_wanted: impl Fn(&str) -> bool) -> bool {
    let suffix = format!(":{port:04X}");
    table.lines().any(|line| {
        matches!(line.split_ascii_whitespace().collect::<Vec<_>>()[..], [_, local, _, state, ..] if local.ends_with(&suffix) && is_wanted(state))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listener_on_the_port_counts() {
        let table = "  sl  local_address rem_address   st\n   0: 00000000:18EB 00000000:0000 0A 0:0\n   \
                     1: 0100630A:0050 6500630A:D431 06 0:0\n";
        assert_eq!([6379, 80].map(|port| has_socket(table, port, |state| state == LISTEN)), [true, false]);
    }
}
