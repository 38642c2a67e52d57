//! The `sk_lookup` program that selects the listener for each new connection.
//!
//! It tries the parties in the client's order of preference, and refuses the connection if none listens. The kernel removes
//! a closing listener from the map, so the next party takes its place without a gap.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU8, AtomicU32};

use netstack::Party::{self, Neutral, New, Old};
use sys::bpf_loader;
use sys::net::ebpf::{Address, Link, Map, Object, Shared};
use zerocopy::{FromBytes, IntoBytes};

/// The index of the loopback interface in every namespace.
pub(super) const LOOPBACK: u32 = 1;
/// How many `SO_REUSEPORT` listeners of one party and address get connections.
const LANES: u8 = 64;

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
}

pub(super) struct Selector {
    link: Option<Link>,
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
        let object = bpf_loader!("takeover").share("parties", &parties).load()?;
        let selector = Selector { link: None, listeners: object.map("listeners")?, parties, object };
        selector.prefer(New, &[New]);
        selector.prefer(Old, &[Old, Neutral]);
        selector.prefer(Neutral, &[Neutral, Old]);
        Ok(selector)
    }

    /// From now on, only the inserted listeners get connections.
    pub fn attach(&mut self) -> io::Result<()> {
        self.link = Some(self.object.attach_to_socket_lookup("select_listener")?);
        Ok(())
    }

    pub fn detach(&mut self) {
        self.link = None;
    }

    /// Prefers the new version.
    pub fn switch(&self) {
        self.prefer(Old, &[Old, New, Neutral]);
        self.prefer(Neutral, &[New, Neutral, Old]);
    }

    pub fn insert(&self, key: &Key, listener: BorrowedFd<'_>) -> io::Result<()> {
        self.listeners.insert(key, listener.as_raw_fd().cast_unsigned().into())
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
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use sys::net::ebpf::run_on_frame;

    use super::*;
    use crate::samples::*;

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
    fn the_new_version_gets_connections_only_after_the_switch() {
        sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK).expect("this test needs root");
        let mut netlink = sys::net::netlink::Netlink::open().unwrap();
        netlink.set_up(LOOPBACK, None, None).and_then(|()| netlink.wait_for_addresses()).unwrap();
        for (bound, target) in [("0.0.0.0:80", "127.0.0.1:80"), ("[::1]:80", "[::1]:80")] {
            let (mut selector, listener) = (Selector::new().unwrap(), TcpListener::bind(bound).unwrap());
            selector.insert(&keys(New, bound.parse().unwrap()).next().unwrap(), listener.as_fd()).unwrap();
            selector.attach().unwrap();
            assert_eq!(TcpStream::connect(target).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
            selector.switch();
            TcpStream::connect(target).unwrap();
        }
    }
}
