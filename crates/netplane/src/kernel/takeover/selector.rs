//! The `sk_lookup` program that selects the listener for each new connection.
//!
//! It tries the parties in the client's order of preference, and refuses the connection if none listens. The kernel removes
//! a closing listener from the map, so the next party takes its place without a gap.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::Ordering::SeqCst;

use netstack::Party::{self, Neutral, New, Old};
use sys::net::ebpf::Arithmetic::{Add, And, Or, Set, ShiftLeft, ShiftRight, Xor};
use sys::net::ebpf::Condition::{Equal, NotEqual};
use sys::net::ebpf::Register::{R0, R1, R2, R6, R7, R8, R9, R10};
use sys::net::ebpf::Width::{Byte, Half, Word};
use sys::net::ebpf::{Assembler, Link, Map, SharedWords};

/// The index of the loopback interface in every namespace.
pub(super) const LOOPBACK: u32 = 1;
/// Covers every [`number`].
pub(super) const PARTY_MASK: i32 = 3;
/// How many `SO_REUSEPORT` listeners of one party and address get connections.
const LANES: u8 = 64;
const KEYS_MAX: u32 = 1 << 14;

// Offsets in `struct bpf_sk_lookup`.
const FAMILY: i16 = 8;
const PROTOCOL: i16 = 12;
const REMOTE_IP4: i16 = 16;
const REMOTE_IP6: i16 = 20;
const REMOTE_PORT: i16 = 36;
const LOCAL_IP4: i16 = 40;
const LOCAL_IP6: i16 = 44;
const LOCAL_PORT: i16 = 60;
const INTERFACE: i16 = 64;
const SK_DROP: i32 = 0;
const SK_PASS: i32 = 1;

/// An IPv6 or IPv4-mapped address, followed by the fields below.
pub(super) type Key = [u8; 20];
const PORT: i16 = 16;
const PARTY: i16 = 18;
const LANE: i16 = 19;
// The program's two keys on its stack.
const EXACT: i16 = -24;
const WILDCARD: i16 = -48;

pub(super) struct Selector {
    link: Option<Link>,
    listeners: Map<20>,
    /// For each client's party, the parties to try, one in each byte.
    preferences: SharedWords,
    /// A byte for each source port: the party of the latest connection from inside the job.
    pub clients: SharedWords,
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
    let host = match address.ip() {
        IpAddr::V4(host) => host.to_ipv6_mapped(),
        IpAddr::V6(host) => host,
    };
    let key = move |lane| [&host.octets()[..], &address.port().to_ne_bytes(), &[number(party), lane]].concat();
    (0..LANES).map(move |lane| key(lane).try_into().expect("the fields have 20 bytes"))
}

impl Selector {
    pub fn new() -> io::Result<Selector> {
        let (preferences, clients) = (SharedWords::new(4)?, SharedWords::new((1 << u16::BITS) / 8)?);
        let selector = Selector { link: None, listeners: Map::sockets(KEYS_MAX)?, preferences, clients };
        selector.prefer(New, &[New]);
        selector.prefer(Old, &[Old, Neutral]);
        selector.prefer(Neutral, &[Neutral, Old]);
        Ok(selector)
    }

    /// From now on, only the inserted listeners get connections.
    pub fn attach(&mut self) -> io::Result<()> {
        self.link = Some(self.program().attach_to_socket_lookup()?);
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
        let word = parties.iter().rev().fold(0, |word, party| word << 8 | u64::from(number(*party)));
        self.preferences.words()[usize::from(number(client))].store(word, SeqCst);
    }

    /// `R7` holds the parties that are still to be tried, and `R8` the client's port.
    fn program(&self) -> Assembler {
        let mut code = Assembler::new();
        code.load_memory(Word, R0, R6, PROTOCOL);
        let is_tcp = code.jump_if(Equal, R0, libc::IPPROTO_TCP);
        code.finish(SK_PASS);
        code.patch_jumps([is_tcp]);
        store_addresses(&mut code);
        code.load_memory(Half, R8, R6, REMOTE_PORT);
        code.swap_word(R8);
        code.apply(ShiftRight, R8, 16);
        code.apply(And, R8, 0xffff);
        self.load_preferences(&mut code);
        // Linux clients prefer even ports.
        code.apply(ShiftRight, R8, 1);

        // Ever fewer bits of the port select the lane, until it is one in use. Lane 1 stands in if lane 0 has just closed.
        let lanes = (0..=LANES.ilog2()).map(|shift| ((LANES - 1) >> shift, 0)).chain([(0, 1)]);
        let mut found = Vec::new();
        for _ in [Old, New, Neutral] {
            for key in [EXACT, WILDCARD] {
                code.store_memory(Byte, R10, key + PARTY, R7);
                for (mask, offset) in lanes.clone() {
                    code.apply(Set, R0, R8);
                    code.apply(And, R0, i32::from(mask));
                    code.apply(Add, R0, offset);
                    code.store_memory(Byte, R10, key + LANE, R0);
                    code.look_up(&self.listeners, key);
                    found.push(code.jump_if(NotEqual, R0, 0));
                }
            }
            code.apply(ShiftRight, R7, 8);
        }
        code.finish(SK_DROP);
        code.patch_jumps(found);
        code.apply(Set, R7, R0);
        code.select_socket(R7);
        code.finish(SK_PASS);
        code
    }

    fn load_preferences(&self, code: &mut Assembler) {
        code.apply(Set, R2, i32::from(number(Neutral)));
        // A connection from the job to its own address seems to arrive on the interface that has the address.
        let is_own = code.jump_if(Equal, R9, 0);
        code.load_memory(Word, R0, R6, INTERFACE);
        let is_remote = code.jump_if(NotEqual, R0, LOOPBACK.cast_signed());
        code.patch_jumps([is_own]);
        code.address(R1, &self.clients, 0);
        code.apply(Add, R1, R8);
        code.load_memory(Byte, R0, R1, 0);
        let is_unknown = code.jump_if(Equal, R0, 0);
        code.apply(Set, R2, R0);
        code.patch_jumps([is_remote, is_unknown]);
        code.apply(And, R2, PARTY_MASK);
        code.apply(ShiftLeft, R2, 3);
        code.address(R1, &self.preferences, 0);
        code.apply(Add, R1, R2);
        code.load(R7, R1, 0);
    }
}

/// Emits code that fills in the address and port of both keys. `R9` becomes 0 if the client has the same address.
fn store_addresses(code: &mut Assembler) {
    let copy = |code: &mut Assembler, to: i16, local: i16, remote: i16| {
        code.load_memory(Word, R0, R6, local);
        code.store_memory(Word, R10, EXACT + to, R0);
        code.load_memory(Word, R1, R6, remote);
        code.apply(Xor, R0, R1);
        code.apply(Or, R9, R0);
    };
    code.apply(Set, R9, 0);
    code.load_memory(Word, R0, R6, LOCAL_PORT);
    for key in [EXACT, WILDCARD] {
        (0..PORT).step_by(4).for_each(|at| code.store_memory(Word, R10, key + at, 0));
        code.store_memory(Half, R10, key + PORT, R0);
    }
    code.load_memory(Word, R0, R6, FAMILY);
    let is_v6 = code.jump_if(Equal, R0, libc::AF_INET6);
    [EXACT, WILDCARD].into_iter().for_each(|key| code.store_memory(Half, R10, key + 10, 0xffff));
    copy(code, 12, LOCAL_IP4, REMOTE_IP4);
    let done = code.jump();
    code.patch_jumps([is_v6]);
    (0..PORT).step_by(4).for_each(|at| copy(code, at, LOCAL_IP6 + at, REMOTE_IP6 + at));
    code.patch_jumps([done]);
}
