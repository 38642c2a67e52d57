//! Replaces the kernel's SYN cookies with the stack's, so that they stay valid in a migration and with either engine.
//!
//! The kernel's own cookies depend on a secret of the node, and a flood causes too many to record. The kernel still decides when a SYN
//! gets a cookie. On each of the job's interfaces, bpf/kernel_cookies.bpf.c then rewrites the SYN-ACK and checks the final ACK.
//! Before Linux 6.9 it drops that, and the net thread [replays](super::restore::accept_queue) the handshake.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU16, AtomicU64};

use netstack::portable::Connection;
use netstack::{Instant, Stack, State};
use sys::bpf_loader;
use sys::net::ebpf::{Address, Classifier, Map, Object, Ring, Shared};
use sys::net::netlink::{Netlink, TcHook};
use sys::net::tc::Attachment;
use zerocopy::network_endian::{U16, U32};

/// The programs' variable `stack`.
#[derive(zerocopy::FromBytes)]
#[repr(C)]
struct StackState {
    ahead_ns: AtomicU64,
    last_sent_ns: AtomicU64,
    keys: [AtomicU64; 4],
    sizes: [AtomicU16; 8],
    scale: AtomicU64,
}

/// The programs' `struct handshake`: the headers of a final ACK, and the options that its cookie stands for.
#[derive(zerocopy::FromBytes)]
#[repr(C)]
struct Handshake {
    hosts: [Address; 2],
    ports: [U16; 2],
    seq: U32,
    ack: U32,
    _flags: U16,
    window: U16,
    _checksum_and_urgent: U32,
    /// The peer's and the job's.
    clocks: [u32; 2],
    mss: u16,
    own_scale: u8,
    peer_scale: u8,
    _has_ecn: u8,
    has_scales: u8,
    has_sack: u8,
    has_timestamps: u8,
    _unused: [u8; 4],
}

/// The attached programs. The descriptor becomes readable when there are [handshakes](Cookies::take_handshakes).
pub(crate) struct Cookies {
    shared: Shared<StackState>,
    handshakes: Ring<Handshake>,
    pending: Map<4, u8>,
    _attachments: Vec<Attachment>,
}

impl Cookies {
    /// Attaches the programs in the caller's network namespace. `function` is the kernel's for completing handshakes.
    pub(super) fn attach(function: Option<u32>) -> io::Result<Cookies> {
        let (shared, mut netlink) = (Shared::new()?, Netlink::open()?);
        let ([incoming, outgoing], object) = load(&shared, function)?;
        let (handshakes, pending) = (object.ring("handshakes")?, object.map("pending")?);
        let mut attachments = Vec::new();
        for name in ["eth0", "lo"] {
            let device = netlink.link(name)?.index;
            attachments.push(Attachment::new(&incoming, TcHook::Ingress, device)?);
            attachments.push(Attachment::new(&outgoing, TcHook::Egress, device)?);
        }
        Ok(Cookies { shared, handshakes, pending, _attachments: attachments })
    }

    /// The connections whose cookies have returned, and that the kernel can't create from them. Each needs [`Cookies::settle`].
    pub(super) fn take_handshakes(&self) -> impl Iterator<Item = Connection> + use<> {
        self.handshakes.drain().into_iter().map(|it| {
            let [remote, local] = [0, 1].map(|end| (it.hosts[end].ip(), it.ports[end].get()).into());
            let mut new = Connection::new(local, remote, State::Established);
            (new.snd_una, new.rcv_nxt) = (it.ack.get(), it.seq.get());
            new.snd_wnd = u32::from(it.window.get()) << it.peer_scale;
            (new.mss, new.sack) = (it.mss, it.has_sack != 0);
            new.scales = (it.has_scales != 0).then_some((it.peer_scale, it.own_scale));
            new.timestamps = (it.has_timestamps != 0).then_some(it.clocks.into());
            new
        })
    }

    /// Whether the peer still waits for the connection with this `snd_una`, instead of having reset it.
    pub(super) fn is_pending(&self, number: u32) -> bool {
        self.pending.get(&number.to_ne_bytes()).is_some()
    }

    /// Lets the later segments of that connection reach the kernel.
    pub(super) fn settle(&self, number: u32) {
        drop(self.pending.remove(&number.to_ne_bytes()));
    }

    /// Takes the secrets and the clock of the job's stack. No packet may have flowed yet.
    pub(crate) fn adopt(&self, stack: &Stack, now: Instant) {
        let [v4, v6] = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()]
            .map(|family| stack.foreign_cookies(family));
        let monotonic = sys::process::clock_ns(libc::CLOCK_MONOTONIC).cast_unsigned();
        let StackState { ahead_ns, keys, sizes, scale, .. } = &*self.shared;
        ahead_ns.store(stack.own_time(now).as_nanos().wrapping_sub(monotonic), SeqCst);
        scale.store(v4.scale.into(), SeqCst);
        keys.iter().zip([v4.cookie_key, v4.timestamp_key].concat()).for_each(|(to, word)| to.store(word, SeqCst));
        sizes.iter().zip([v4.sizes, v6.sizes].concat()).for_each(|(to, size)| to.store(size, SeqCst));
    }

    /// When the job last sent a cookie, on the stack's own clock.
    pub(super) fn last_sent(&self) -> Option<Instant> {
        Some(self.shared.last_sent_ns.load(SeqCst)).filter(|at| *at != 0).map(Instant::from_nanos)
    }

    pub(super) fn set_last_sent(&self, at: Option<Instant>) {
        self.shared.last_sent_ns.store(at.map_or(0, Instant::as_nanos), SeqCst);
    }
}

impl AsFd for Cookies {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.handshakes.as_fd()
    }
}

fn load(shared: &Shared<StackState>, function: Option<u32>) -> io::Result<([Classifier; 2], Object)> {
    let object = bpf_loader!("kernel_cookies").share("stack", shared).link_function(function).load()?;
    Ok(([object.classifier("incoming")?, object.classifier("outgoing")?], object))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;
    use std::time::Duration;

    use netstack::{Checksum, Config, Reuse, RxPacket, Secrets};
    use sys::namespaces::{self, Namespaces};
    use sys::net::ebpf::run_on_frame;
    use sys::net::packet::FrameSocket;

    use super::*;
    use crate::samples::*;

    const NOW: Instant = Instant::from_millis(1000);

    /// A packet of a test run has a socket and passes no hook, so only a device can show the cookies.
    #[test]
    fn the_kernel_sends_and_accepts_the_stacks_cookies() {
        let function = sys::net::kernel_tcp::handshake_function().unwrap();
        for (v6, ethertype, function) in [(false, 0x0800, function), (true, 0x86dd, function), (true, 0x86dd, None)] {
            namespaces::unshare(Namespaces::NETWORK).expect("this test needs root");
            let script = "ip link add eth0 address 2:2:2:2:2:2 type veth peer name peer; ip link set eth0 arp off up
                ip link set peer up; ip link set lo up; echo 2 >/proc/sys/net/ipv4/tcp_syncookies
                ip address add 10.0.0.1/6 dev eth0; ip address add fd00::ffff:1/16 dev eth0 nodad";
            assert!(std::process::Command::new("sh").args(["-ec", script]).status().unwrap().success());
            let mut netlink = Netlink::open().unwrap();
            netlink.wait_for_addresses().unwrap();
            let wire =
                FrameSocket::open(netlink.link("peer").unwrap().index, ethertype, Duration::from_secs(20)).unwrap();
            let (local, cookies) = (own(v6), Cookies::attach(function).unwrap());
            let (listener, programs) = (TcpListener::bind(local).unwrap(), load(&cookies.shared, function).unwrap().0);

            let mut stack =
                Stack::new(Config { addresses: vec![local.ip()], ..Config::default() }, Secrets([7; 32]), NOW);
            let socket = stack.tcp_open();
            stack.tcp_bind(socket, local, Reuse::default()).unwrap();
            stack.tcp_listen(NOW, socket, 1).unwrap();
            cookies.adopt(&stack, NOW);
            let mut response_of_stack = |data: &[u8]| {
                stack.handle_packet(NOW, RxPacket { data, checksum: Checksum::Verify, gso_size: None });
                stack.poll_transmit(NOW).expect("a response").to_vec()
            };
            (1..=2).for_each(|index| drop(response_of_stack(&syn(peer(index, v6), local, &[]))));

            for (index, options) in (10..).zip(SYN_OPTIONS) {
                let (syn, mut buffer) = (syn(peer(index, v6), local, options), [0; 2048]);
                wire.send(&framed([2; 6], &syn)).unwrap();
                let mut received = std::iter::repeat_with(|| wire.receive(&mut buffer).unwrap()[14..].to_vec());
                let is_syn_ack = |packet: &Vec<u8>| meaning(packet).0 == Some((local, peer(index, v6), SYN | ACK));
                let [sent, expected] = [received.find(is_syn_ack).unwrap(), response_of_stack(&syn)].map(|packet| {
                    let (_, cookie, acknowledged, _, options) = meaning(&packet);
                    (cookie, acknowledged, options.get(&8).map(|timestamps| timestamps[3] & 0x3f))
                });
                assert_eq!(sent, expected, "{options:?}");

                let (mut ack, at) = (packet(peer(index, v6), local, ACK), tcp_offset(&syn));
                (&mut ack[at + 4..]).write_all([sent.1, sent.0 + 1].map(u32::to_be_bytes).as_flattened()).unwrap();
                let ack = framed([2; 6], &with_checksums(ack));
                if function.is_none() {
                    wire.send(&ack).unwrap();
                    let new = std::iter::repeat_with(|| cookies.take_handshakes()).flatten().next().unwrap();
                    assert_eq!((new.local, new.remote), (local, peer(index, v6)));
                    assert_eq!((new.snd_una, new.rcv_nxt), (sent.0 + 1, sent.1));
                    assert!(cookies.is_pending(new.snd_una));
                    let mut reset = ack[14..].to_vec();
                    reset[at + 13] |= RST;
                    wire.send(&framed([2; 6], &with_checksums(reset))).unwrap();
                    while cookies.is_pending(new.snd_una) {}
                    continue;
                }
                for program in &programs {
                    assert_eq!(run_on_frame(program, &ack, 0).unwrap(), (TC_ACT_UNSPEC, ack.clone()));
                }
                wire.send(&ack).unwrap();
                assert_eq!(listener.accept().unwrap().1, peer(index, v6));
            }
        }
    }
}
