//! The table of local ports in use.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use super::socket::{Kind, Party, Socket};
use crate::Reuse;
use crate::hash::Key;
use crate::slab::Slab;

/// The users of one port.
#[derive(Clone, Debug, Default)]
struct Port {
    /// Sockets that were bound to the port by `bind` or `listen`.
    owners: Vec<u32>,
    /// Counts of accepted, auto-bound and TIME-WAIT connections on the port.
    connections: Vec<Connections>,
}

/// Connections with one address, port and mode of sharing.
#[derive(Clone, Copy, Debug)]
struct Connections {
    address: IpAddr,
    reuse: Reuse,
    count: u32,
}

/// All ports in use.
#[derive(Debug)]
pub(crate) struct Ports {
    ports: HashMap<u16, Port, Key>,
}

/// A request to bind to an address or listen on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BindRequest {
    pub(crate) address: SocketAddr,
    pub(crate) v6only: bool,
    pub(crate) reuse_address: bool,
    pub(crate) reuse_port: bool,
    pub(crate) listening: bool,
}

impl Ports {
    pub(crate) fn new(key: Key) -> Self {
        Ports { ports: HashMap::with_hasher(key) }
    }

    pub(crate) fn add_owner(&mut self, port: u16, slot: u32) {
        self.ports.entry(port).or_default().owners.push(slot);
    }

    pub(crate) fn remove_owner(&mut self, port: u16, slot: u32) {
        if let Some(entry) = self.ports.get_mut(&port) {
            entry.owners.retain(|&owner| owner != slot);
            self.forget_if_free(port);
        }
    }

    pub(crate) fn add_connection(&mut self, local: SocketAddr, reuse: Reuse) {
        let all = &mut self.ports.entry(local.port()).or_default().connections;
        match all.iter_mut().find(|it| (it.address, it.reuse) == (local.ip(), reuse)) {
            Some(connections) => connections.count += 1,
            None => all.push(Connections { address: local.ip(), reuse, count: 1 }),
        }
    }

    pub(crate) fn remove_connection(&mut self, local: SocketAddr, reuse: Reuse) {
        let Some(entry) = self.ports.get_mut(&local.port()) else { return };
        entry.connections.retain_mut(|it| {
            it.count -= u32::from((it.address, it.reuse) == (local.ip(), reuse));
            it.count > 0
        });
        self.forget_if_free(local.port());
    }

    fn forget_if_free(&mut self, port: u16) {
        if self.ports.get(&port).is_some_and(|entry| entry.owners.is_empty() && entry.connections.is_empty()) {
            self.ports.remove(&port);
        }
    }

    /// The sockets that are explicitly bound to `port`.
    pub(crate) fn owners(&self, port: u16) -> &[u32] {
        self.ports.get(&port).map_or(&[], |entry| &entry.owners)
    }

    /// Whether any socket or connection uses `port`.
    pub(crate) fn is_used(&self, port: u16) -> bool {
        self.ports.contains_key(&port)
    }

    /// Whether `claim` conflicts with a user of the port other than the socket `except` (Linux:
    /// `inet_csk_bind_conflict`).
    pub(crate) fn conflicts(&self, sockets: &Slab<Socket>, claim: &BindRequest, except: u32) -> bool {
        let Some(entry) = self.ports.get(&claim.address.port()) else {
            return false;
        };
        let taken = entry.connections.iter().any(|Connections { address, reuse, .. }| {
            let is_shared = reuse.address && claim.reuse_address || reuse.port && claim.reuse_port;
            !is_shared && overlap(claim.address.ip(), claim.v6only, *address, false)
        });
        let party = sockets.get(except).map_or(Party::Neutral, |socket| socket.party);
        let device = sockets.get(except).and_then(|socket| socket.policy().device);
        // A socket that starts listening passed this check when it was bound. In a takeover, the connections are those of
        // the old version.
        if taken && !claim.listening && party != Party::New {
            return true;
        }
        entry.owners.iter().filter(|&&owner| owner != except).any(|&owner| {
            let Some(other) = sockets.get(owner).filter(|other| other.party == party) else {
                return false;
            };
            let Some(address) = other.bound else {
                return false;
            };
            let is_apart = device.zip(other.policy().device).is_some_and(|(own, other)| own != other);
            if is_apart || !overlap(claim.address.ip(), claim.v6only, address.ip(), other.options.v6only) {
                return false;
            }
            let other_listens = matches!(other.kind, Kind::Listener(_));
            let both_reuse = claim.reuse_address && other.options.reuse_address && !other_listens && !claim.listening;
            let both_share = claim.reuse_port && other.options.reuse_port;
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.1.1
            //# A TCP implementation that supports multiple concurrent connections MUST provide an OPEN call that will
            //# functionally allow an application to LISTEN on a port while a connection block with the same local port
            //# is in SYN-SENT or SYN-RECEIVED state (MUST-42).
            // With SO_REUSEADDR two sockets may bind to the same address, but only one of them may listen.
            let bound_alike = claim.reuse_address && other.options.reuse_address && claim.listening && !other_listens;
            !(both_reuse || both_share || bound_alike)
        })
    }
}

/// Whether two local addresses can receive the same packet.
fn overlap(one: IpAddr, one_v6only: bool, other: IpAddr, other_v6only: bool) -> bool {
    let covers = |wide: IpAddr, v6only: bool, narrow: IpAddr| {
        wide == narrow
            || match wide {
                IpAddr::V4(wide) => wide.is_unspecified() && narrow.is_ipv4(),
                IpAddr::V6(wide) => wide.is_unspecified() && (narrow.is_ipv6() || !v6only),
            }
    };
    covers(one, one_v6only, other) || covers(other, other_v6only, one)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_overlap() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert!(overlap(ip("0.0.0.0"), false, ip("10.0.0.1"), false));
        assert!(overlap(ip("::"), false, ip("10.0.0.1"), false));
        assert!(overlap(ip("::"), false, ip("0.0.0.0"), false));
        assert!(!overlap(ip("::"), true, ip("0.0.0.0"), false));
        assert!(!overlap(ip("10.0.0.2"), false, ip("10.0.0.1"), false));
        assert!(!overlap(ip("0.0.0.0"), false, ip("fd00::1"), false));
    }
}
