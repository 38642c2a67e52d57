//! Lets a socket that was restored during pre-copy stay, although its connection has been used since.
//!
//! Linux sets the sequence numbers only of a socket that isn't connected, and connecting it again takes 20 µs. So the socket
//! keeps its outdated numbers, and bpf/offsets.bpf.c adds the differences to each of its segments on `eth0`: to the
//! sequence number, the acknowledgment, the SACK blocks, and the number that an ICMP error quotes.
//!
//! ```text
//!                    in pre-copy   in the pause   offset
//! SND.UNA                   1000           5000     4000
//! RCV.NXT                    300            700      400
//! ```
//!
//! A [replayed handshake](super::restore::accept_queue) also needs an offset of the timestamps and another window scale, and may
//! be on `lo`.
//!
//! An entry outlives its socket, because TIME-WAIT needs it too. The programs remove it when a new connection with the same
//! addresses begins. Images and injected segments aren't translated: a dump adds the offsets, and a restore subtracts them.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use netstack::State;
use netstack::portable::Connection;
use rustc_hash::{FxHashMap, FxHashSet};
use sys::bpf_loader;
use sys::net::ebpf::{Map, Object, Shared};
use sys::net::netlink::{Netlink, TcHook};
use sys::net::tc::Attachment;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::translations::{KEY_LEN, flow_key};

/// The size of the programs' table. Further connections are rebuilt.
pub(super) const CAPACITY: usize = 1 << 16;

/// The peer's numbers minus the socket's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct Offset {
    pub send: u32,
    pub receive: u32,
    /// That of the socket's timestamps.
    pub clock: u32,
    /// The socket's window scale and the one that the peer knows, or two equal numbers.
    pub scales: [u16; 2],
}

/// The offsets of a job's connections. Without any, no program is attached.
#[derive(Debug, Default)]
pub(super) struct Offsets {
    /// Whether connections within the job may need offsets too.
    has_loopback: bool,
    programs: Option<Programs>,
    /// A copy of their table, by local port and remote address.
    entries: FxHashMap<(u16, SocketAddr), Offset>,
    /// The number of entries that they had removed when it was made.
    removals: u32,
}

#[derive(Debug)]
struct Programs {
    removals: Shared<AtomicU32>,
    table: Map<KEY_LEN, Offset>,
    attachments: Vec<Attachment>,
}

impl Offsets {
    pub fn new(has_loopback: bool) -> Offsets {
        Offsets { has_loopback, ..Offsets::default() }
    }

    /// Attaches the programs in the caller's network namespace, which takes too long for the pause.
    pub fn prepare(&mut self) -> io::Result<()> {
        if self.programs.is_none() {
            let (mut netlink, (object, mut programs)) = (Netlink::open()?, Programs::load()?);
            let hooks =
                [(object.classifier("incoming")?, TcHook::Ingress), (object.classifier("outgoing")?, TcHook::Egress)];
            for name in ["eth0"].into_iter().chain(self.has_loopback.then_some("lo")) {
                for (program, hook) in &hooks {
                    programs.attachments.push(Attachment::new(program, *hook, netlink.link(name)?.index)?);
                }
            }
            self.programs = Some(programs);
        }
        Ok(())
    }

    pub fn insert(&mut self, local: SocketAddr, remote: SocketAddr, offset: Offset) -> io::Result<()> {
        if offset != Offset::default() {
            self.prepare()?;
            self.programs.iter().try_for_each(|it| it.table.insert(&flow_key(local.port(), remote), offset))?;
            self.entries.insert((local.port(), remote), offset);
        }
        Ok(())
    }

    pub fn is_full(&self) -> bool {
        self.entries.len() >= CAPACITY
    }

    /// Removes the entries of all connections but these, which are given by their local ports and remote addresses.
    pub fn retain(&mut self, open: &FxHashSet<(u16, SocketAddr)>) {
        for ((port, remote), _) in self.entries.extract_if(|flow, _| !open.contains(flow)) {
            // The programs may have removed it.
            self.programs.iter().for_each(|programs| drop(programs.table.remove(&flow_key(port, remote))));
        }
    }

    /// Detaches the programs unless a connection needs them.
    pub fn detach_if_unused(&mut self) {
        // That waits for the kernel's readers.
        if let Some(programs) = self.programs.take_if(|_| self.entries.is_empty()) {
            drop(std::thread::Builder::new().name("offsets".into()).spawn(move || drop(programs)));
        }
    }

    /// Forgets the entries that the programs have removed. Call it after listing the sockets, or while no packet flows.
    pub fn refresh(&mut self) {
        let Some(Programs { removals, table, .. }) = &self.programs else { return };
        let removals = removals.load(SeqCst);
        if std::mem::replace(&mut self.removals, removals) != removals {
            self.entries.retain(|&(port, remote), _| table.get(&flow_key(port, remote)).is_some());
        }
    }

    /// Gives a connection that was read from its socket the numbers that its peer knows.
    pub fn apply(&self, connection: &mut Connection) {
        let is_new = matches!(connection.state, State::SynSent | State::SynReceived);
        if let Some(offset) = self.entries.get(&(connection.local.port(), connection.remote)).filter(|_| !is_new) {
            connection.snd_una = connection.snd_una.wrapping_add(offset.send);
            connection.rcv_nxt = connection.rcv_nxt.wrapping_add(offset.receive);
            connection.timestamps = connection.timestamps.map(|(recent, own)| (recent, own.wrapping_add(offset.clock)));
            if let (Some((_, scale)), [own, known]) = (&mut connection.scales, offset.scales)
                && own != known
            {
                *scale = known as u8;
                connection.rcv_wnd = connection.rcv_wnd.min(u32::from(u16::MAX) << known);
            }
        }
    }
}

impl Programs {
    fn load() -> io::Result<(Object, Programs)> {
        let removals = Shared::new()?;
        let object = bpf_loader!("offsets").share("control", &removals).load()?;
        let table = object.map("table")?;
        Ok((object, Programs { removals, table, attachments: Vec::new() }))
    }
}

#[cfg(test)]
mod tests {
    use sys::net::ebpf::run_on_frame;

    use super::*;
    use crate::samples::*;

    /// Both wrap around.
    const OFFSET: Offset = Offset { send: 0xfff0_1234, receive: 0x0001_8765, clock: 0, scales: [0; 2] };
    const RST: u8 = 0x04;

    /// A segment with these numbers, and with two SACK blocks after the acknowledgment, which follow `before`.
    fn segment(from: SocketAddr, to: SocketAddr, flags: u8, (seq, ack): (u32, u32), before: &[u8]) -> Vec<u8> {
        let edges = [10, 20, 0x1_0000, 0x2_0000].map(|distance| ack.wrapping_add(distance).to_be_bytes());
        let mut options = [before, &[5, 18], edges.as_flattened()].concat();
        options.resize(options.len().next_multiple_of(4), 0);
        let mut bytes = syn(from, to, &options);
        let at = tcp_offset(&bytes);
        bytes[at + 4..at + 12].copy_from_slice([seq, ack].map(u32::to_be_bytes).as_flattened());
        bytes[at + 13] = flags;
        framed([2; 6], &with_checksums(bytes))
    }

    fn loaded(job: SocketAddr, client: SocketAddr) -> (Object, Offsets) {
        let (object, programs) = Programs::load().unwrap();
        let mut offsets = Offsets { programs: Some(programs), ..Offsets::default() };
        offsets.insert(job, client, OFFSET).unwrap();
        (object, offsets)
    }

    #[test]
    fn segments_are_shifted_until_a_new_connection_begins() {
        for v6 in [false, true] {
            let (job, client) = (own(v6), peer(1, v6));
            let (object, mut offsets) = loaded(job, client);
            let run = |name, frame: &[u8]| run_on_frame(object.classifier(name).unwrap(), frame, 0).unwrap().1;
            let (sent, received) = (0x1234_5678_u32, 0xffff_fff0_u32);
            let (seen_sent, seen_received) = (sent.wrapping_add(OFFSET.send), received.wrapping_add(OFFSET.receive));
            for before in [&[1, 1][..], &[1], &[], &[1, 1, 8, 10, 1, 2, 3, 4, 5, 6, 7, 8, 1, 1]] {
                let inner = segment(job, client, ACK, (sent, received), before);
                assert_eq!(run("outgoing", &inner), segment(job, client, ACK, (seen_sent, seen_received), before));
                let outer = segment(client, job, ACK, (seen_received, seen_sent), before);
                assert_eq!(run("incoming", &outer), segment(client, job, ACK, (received, sent), before));
            }
            let reset = run("incoming", &segment(client, job, RST, (seen_received, 0), &[]));
            assert_eq!(reset, segment(client, job, RST, (received, 0), &[]));
            let other = segment(peer(2, v6), job, ACK, (1, 2), &[]);
            assert_eq!(run("incoming", &other), other);

            let mut connection = Connection::new(job, client, State::TimeWait);
            offsets.refresh();
            offsets.apply(&mut connection);
            assert_eq!((connection.snd_una, connection.rcv_nxt), (OFFSET.send, OFFSET.receive));
            for flags in [SYN | ACK, ACK] {
                let new = segment(job, client, flags, (1, 2), &[]);
                assert_eq!(run("outgoing", &new), new);
            }
            offsets.refresh();
            assert!(offsets.entries.is_empty());
        }
    }

    #[test]
    fn timestamps_and_windows_are_those_that_the_peer_knows() {
        let (job, client) = (own(false), peer(1, false));
        let (object, mut offsets) = loaded(job, client);
        let run = |name, frame: &[u8]| run_on_frame(object.classifier(name).unwrap(), frame, 0).unwrap().1;
        let segment = |from, to, clocks: [u32; 2], window: u16| {
            let mut bytes = syn(from, to, &[&[1, 1, 8, 10], clocks.map(u32::to_be_bytes).as_flattened()].concat());
            let at = tcp_offset(&bytes);
            bytes[at + 13] = ACK;
            bytes[at + 14..at + 16].copy_from_slice(&window.to_be_bytes());
            framed([2; 6], &with_checksums(bytes))
        };
        for (scales, own, known) in [([7, 10], 807, 100), ([10, 7], 100, 800), ([10, 0], 100, u16::MAX)] {
            offsets.insert(job, client, Offset { clock: u32::MAX - 4, scales, ..Offset::default() }).unwrap();
            assert_eq!(run("outgoing", &segment(job, client, [20, 7], own)), segment(job, client, [15, 7], known));
            assert_eq!(run("incoming", &segment(client, job, [8, 15], 9)), segment(client, job, [8, 20], 9));
        }
    }

    #[test]
    fn an_icmp_error_quotes_the_sockets_number() {
        for v6 in [false, true] {
            let (job, client) = (own(v6), peer(1, v6));
            let (object, _offsets) = loaded(job, client);
            let error = |seq: u32| {
                let mut outer = packet(client, job, 0);
                outer.truncate(tcp_offset(&outer));
                outer[if v6 { 6 } else { 9 }] = if v6 { 58 } else { 1 };
                let quoted = &segment(job, client, ACK, (seq, 0), &[])[14..][..outer.len() + 8];
                let mut message = [&[if v6 { 2 } else { 3 }, 4, 0, 0, 0, 0, 5, 0], quoted].concat();
                let sum = pnet::packet::util::checksum(&message, 1);
                message[2..4].copy_from_slice(&sum.to_be_bytes());
                framed([2; 6], &[outer, message].concat())
            };
            let shifted = run_on_frame(object.classifier("incoming").unwrap(), &error(OFFSET.send + 7), 0).unwrap().1;
            assert_eq!(shifted, error(7));
        }
    }
}
