//! The programs that let two versions bind one port, and that select the listener for each new connection.
//!
//! A cgroup hook gives a socket that binds a port of the old version `SO_REUSEADDR` and `SO_REUSEPORT`. The `sk_lookup` program
//! tries the parties in the client's order of preference, and refuses the connection if none listens. The kernel removes
//! a closing listener from the map, so the next party takes its place without a gap.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU8, AtomicU32};

use netstack::Party::{self, Neutral, New, Old};
use netstack::Reuse;
use sys::net::ebpf::{Address, Link, Map, Object, Shared};
use sys::{bpf_loader, socket};
use zerocopy::{FromBytes, IntoBytes};

/// The index of the loopback interface in every namespace.
pub(super) const LOOPBACK: u32 = 1;
/// How many `SO_REUSEPORT` listeners of one party and address get connections.
const LANES: u8 = 64;
/// The parties under which the programs enter listeners themselves.
const RIVALS: [u8; 2] = [4, 5];

pub(super) type Key = [u8; size_of::<KeyFields>()];

/// The types of bpf/takeover.bpf.c.
#[derive(IntoBytes)]
#[repr(C)]
struct KeyFields {
    address: Address,
    port: u16,
    party: u8,
    lane: u8,
}

#[derive(FromBytes)]
#[repr(C)]
struct Parties {
    preferences: [AtomicU32; 4],
    clients: [AtomicU8; 1 << u16::BITS],
    is_shared: [AtomicU8; 1 << u16::BITS],
}

pub(super) struct Selector {
    links: Vec<Link>,
    /// By `SO_COOKIE`.
    altered: Map<8, [i32; 2]>,
    listeners: Map<{ size_of::<Key>() }>,
    parties: Shared<Parties>,
    pub object: Object,
}

/// A party as the programs know it. 0 is none.
pub(super) fn number(party: Party) -> u8 {
    match party {
        Old => 1,
        New => 2,
        _ => 3,
    }
}

/// The keys for the listeners of a party on an address, in the order in which they must be used.
pub(super) fn keys(party: Party, address: SocketAddr) -> impl Iterator<Item = Key> {
    let (address, port, party) = (address.ip().to_canonical().into(), address.port(), number(party));
    (0..LANES).map(move |lane| zerocopy::transmute!(KeyFields { address, port, party, lane }))
}

impl Selector {
    pub fn new() -> io::Result<Selector> {
        let parties = Shared::new()?;
        let namespace = socket::namespace_cookie(socket::socket(libc::AF_INET, libc::SOCK_STREAM, 0)?.as_fd())?;
        let object = bpf_loader!("takeover")
            .set("namespace", namespace)
            .set("v6_only_bit", sys::net::kernel_tcp::v6_only_bit()?)
            .share("parties", &parties)
            .load()?;
        let (altered, listeners) = (object.map("altered")?, object.map("listeners")?);
        let selector = Selector { links: Vec::new(), altered, listeners, parties, object };
        selector.prefer(New, &[New]);
        selector.prefer(Old, &[Old, Neutral]);
        selector.prefer(Neutral, &[Neutral, Old]);
        Ok(selector)
    }

    /// From now on, only the inserted listeners get connections, and these ports are shared.
    pub fn attach(&mut self, ports: impl IntoIterator<Item = u16>) -> io::Result<()> {
        ports.into_iter().for_each(|port| self.parties.is_shared[usize::from(port)].store(1, SeqCst));
        // A job needn't have a cgroup of its own, so the programs recognize its sockets by their namespace.
        let root = sys::namespaces::root_cgroup()?;
        for name in ["share_port4", "share_port6", "follow_sockets"] {
            self.links.push(self.object.attach_to_cgroup(name, root.as_fd())?);
        }
        self.links.push(self.object.attach_to_socket_lookup("select_listener")?);
        Ok(())
    }

    pub fn detach(&mut self) {
        self.links.clear();
    }

    /// The options that a socket had before it bound a shared port.
    pub fn former_reuse(&self, socket: BorrowedFd<'_>) -> Option<Reuse> {
        let cookie = socket::option(socket, libc::SOL_SOCKET, libc::SO_COOKIE).ok()?;
        let [address, port] = self.altered.get(cookie.first_chunk()?)?.map(|value| value != 0);
        Some(Reuse { address, port })
    }

    /// Removes the programs' own entries for an address.
    pub fn remove_rivals(&self, address: SocketAddr) {
        for party in RIVALS {
            let fields = KeyFields { address: address.ip().into(), port: address.port(), party, lane: 0 };
            self.remove(&zerocopy::transmute!(fields));
        }
    }

    /// Prefers the new version.
    pub fn switch(&self) {
        self.prefer(Old, &[Old, New, Neutral]);
        self.prefer(Neutral, &[New, Neutral, Old]);
    }

    pub fn insert(&self, key: &Key, listener: BorrowedFd<'_>) -> io::Result<()> {
        self.listeners.insert(key, u64::from(listener.as_raw_fd().cast_unsigned()))
    }

    pub fn remove(&self, key: &Key) {
        // This fails if the listener is closed.
        let _ = self.listeners.remove(key);
    }

    fn prefer(&self, client: Party, parties: &[Party]) {
        let word = parties.iter().rev().fold(0, |word, party| word << 8 | u32::from(number(*party)));
        self.parties.preferences[usize::from(number(client))].store(word, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use sys::net::ebpf::run_on_frame;

    use super::*;
    use crate::samples::*;

    /// The `SO_COOKIE` of the listener that gets a connection, or `None` if it is refused.
    fn select(selector: &Selector, client: SocketAddr, server: SocketAddr) -> Option<u64> {
        const SK_PASS: i32 = 1;
        let both_versions = |address| match address {
            IpAddr::V4(v4) => [&v4.octets()[..], &[0; 16]].concat(),
            IpAddr::V6(v6) => [&[0; 4][..], &v6.octets()].concat(),
        };
        let family = if server.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        // `struct bpf_sk_lookup`, which begins with the cookie and ends with padding.
        let mut request = [
            [0, 0, family, libc::IPPROTO_TCP].as_bytes(),
            &both_versions(client.ip()),
            [client.port().to_be(), 0].as_bytes(),
            &both_versions(server.ip()),
            [u32::from(server.port()), 0, 0].as_bytes(),
        ]
        .concat();
        let verdict = selector.object.run_socket_lookup("select_listener", &mut request).unwrap();
        (verdict == SK_PASS).then(|| u64::read_from_prefix(&request).unwrap().0)
    }

    #[test]
    fn a_client_gets_the_first_listening_party_that_it_prefers() {
        sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK).expect("this test needs root");
        for (v6, any) in [(false, IpAddr::from([0; 4])), (true, IpAddr::from([0_u16; 8]))] {
            let (selector, server) = (Selector::new().unwrap(), own(v6));
            let listen = |party, address, lane| {
                let listener = TcpListener::bind((any, 0)).unwrap();
                let key = keys(party, SocketAddr::new(address, server.port())).nth(lane).unwrap();
                selector.insert(&key, listener.as_fd()).unwrap();
                (Some(rustix::net::sockopt::socket_cookie(&listener).unwrap()), listener)
            };
            let from = |address, port| select(&selector, SocketAddr::new(address, port), server);
            let (outside, inside) = (peer(1, v6).ip(), server.ip());
            selector.parties.clients[4000].store(number(Old), SeqCst);
            selector.parties.clients[4002].store(number(New), SeqCst);
            let choices = || [from(outside, 4002), from(inside, 4000), from(inside, 4002)];

            assert_eq!(choices(), [None; 3]);
            let (old, old_listener) = listen(Old, any, 0);
            assert_eq!(choices(), [old, old, None]);
            let (new, _listener) = listen(New, any, 0);
            assert_eq!(choices(), [old, old, new]);
            selector.switch();
            assert_eq!(choices(), [new, old, new]);
            drop(old_listener);
            assert_eq!(choices(), [new; 3]);

            // An exact address precedes the wildcard, and its lanes share the clients.
            let [first, second] = [0, 1].map(|lane| listen(New, server.ip(), lane));
            assert_eq!([4000, 4002, 4004].map(|port| from(outside, port)), [first.0, second.0, first.0]);
        }
    }

    #[test]
    fn only_a_syn_with_a_party_passes_and_is_recorded() {
        let Selector { object, parties, .. } = Selector::new().unwrap();
        let (filter, recorder) = (object.filter("unmarked_syns").unwrap(), object.classifier("record_client").unwrap());
        for (v6, party) in [(false, number(Old)), (true, number(New))] {
            let run = |flags, mark| {
                let frame = frame(peer(1, v6), own(v6), flags);
                // A packet socket's filter sees the Ethernet header, of which a test run strips one.
                let kept = run_on_frame(&filter, &[&frame[..14], &frame].concat(), mark).unwrap().0;
                (kept > 0, run_on_frame(&recorder, &frame, mark).unwrap().0)
            };
            assert_eq!(run(SYN, 0), (true, TC_ACT_SHOT));
            assert_eq!([run(SYN | ACK, 0), run(SYN, 0x7570_6700 | u32::from(party))], [(false, TC_ACT_UNSPEC); 2]);
            assert_eq!(parties.clients[usize::from(peer(1, v6).port())].load(SeqCst), party);
        }
    }

    #[test]
    fn one_more_listener_gets_a_shared_port() {
        sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK).expect("this test needs root");
        for host in [IpAddr::from([0; 4]), IpAddr::from([0_u16; 8])] {
            let olds = [80, 81].map(|port| TcpListener::bind((host, port)).unwrap());
            olds.iter().for_each(|old| rustix::net::sockopt::set_socket_reuseport(old, true).unwrap());
            let mut selector = Selector::new().unwrap();
            selector.attach([80]).unwrap();
            let is_refused =
                |port| TcpListener::bind((host, port)).is_err_and(|it| it.kind() == io::ErrorKind::AddrInUse);
            let new = TcpListener::bind((host, 80)).unwrap();
            assert_eq!(selector.former_reuse(new.as_fd()), Some(Reuse { address: true, port: false }));
            assert!(is_refused(80) && is_refused(81));
            drop(new);
            assert!(!is_refused(80));
        }
    }

    #[test]
    fn the_new_version_gets_connections_only_after_the_switch() {
        sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK).expect("this test needs root");
        let mut netlink = sys::net::netlink::Netlink::open().unwrap();
        netlink.set_up(LOOPBACK, None, None).and_then(|()| netlink.wait_for_addresses()).unwrap();
        for (bound, target) in [("0.0.0.0:80", "127.0.0.1:80"), ("[::1]:80", "[::1]:80")] {
            let (mut selector, listener) = (Selector::new().unwrap(), TcpListener::bind(bound).unwrap());
            selector.insert(&keys(New, bound.parse().unwrap()).next().unwrap(), listener.as_fd()).unwrap();
            selector.attach([]).unwrap();
            assert_eq!(TcpStream::connect(target).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
            selector.switch();
            TcpStream::connect(target).unwrap();
        }
    }
}
