//! A program on a namespace's loopback interface that blocks TCP on request, and adds connections to accept queues.
//!
//! The latter uses the kernel's interface for custom SYN cookies, `bpf_sk_assign_tcp_reqsk`: a listener takes an ACK as the end of a
//! handshake whose options the program supplies.

use std::cell::OnceCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use nix::sys::socket::{MsgFlags, SockaddrStorage, sendto};

use super::layout::Layout;
use super::record::{TCP_CLOSE, TCP_LISTEN};
use crate::net::ebpf::Arithmetic::Set;
use crate::net::ebpf::Condition::{Equal, Greater, NotEqual};
use crate::net::ebpf::Register::{R0, R1, R2, R3, R4, R6, R7, R8, R9};
use crate::net::ebpf::{Assembler, Helper, Jump, Link, MARK, Register, SharedWords, Size, SkbField, Width};
use crate::socket;

/// The index of the loopback interface in every namespace.
pub(super) const INDEX: u32 = 1;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

// linux/bpf.h
const SKC_TO_TCP_SOCK: i32 = 137;
const BPF_PSEUDO_KFUNC_CALL: u8 = 2;
const SOCK_STATE: i16 = 72;
const TCX_NEXT: i32 = -1;
const TCX_DROP: i32 = 2;

// The shared words.
const IS_BLOCKED: usize = 0;
/// The action for the next injected packet. The program clears it.
const ACTION: usize = 1;
/// The state of the socket that the program has found.
const STATE: usize = 2;
const TUPLE_LEN: usize = 3;
/// `struct bpf_sock_tuple`
const TUPLE: usize = 4;
/// `struct bpf_tcp_req_attrs`
const ATTRIBUTES: usize = 9;
const WORDS: usize = 12;

#[derive(Clone, Copy)]
enum Action {
    Deliver = 1,
    Probe = 2,
    Accept = 3,
}

/// The outcome of a handshake: the MSS of the peer, the window scales of the peer and this host, whether SACK is permitted, and
/// the timestamp clocks of the peer and this host.
pub type Handshake = (u16, Option<(u8, u8)>, bool, Option<(u32, u32)>);

/// The attached program.
#[derive(Debug)]
pub struct Loopback {
    shared: SharedWords,
    _link: Link,
}

impl Loopback {
    /// Attaches the program in the caller's network namespace.
    pub fn attach() -> io::Result<Loopback> {
        if !std::fs::exists("/proc/sys/net/ipv4/tcp_syncookies")? {
            return Err(io::Error::other("the kernel lacks CONFIG_SYN_COOKIES"));
        }
        let shared = SharedWords::new(WORDS)?;
        let program = program(&shared)?.load_classifier()?;
        Ok(Loopback { _link: program.attach_to_ingress(INDEX)?, shared })
    }

    /// Drops or passes all TCP segments except injected ones.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.shared.words()[IS_BLOCKED].store(is_blocked.into(), SeqCst);
    }

    /// Returns a sender of packets, for a thread in the namespace.
    pub fn injector(&self) -> Injector<'_> {
        Injector { shared: &self.shared, sockets: Default::default() }
    }
}

/// Delivers IP packets to the namespace's sockets as if their peers had sent them. `flow` is always the local and the remote address.
#[derive(Debug)]
pub struct Injector<'a> {
    shared: &'a SharedWords,
    /// Raw sockets for IPv4 and IPv6.
    sockets: [OnceCell<OwnedFd>; 2],
}

impl Injector<'_> {
    /// Returns once the socket has processed the packet.
    pub fn deliver(&self, flow: (SocketAddr, SocketAddr), packet: &[u8]) -> io::Result<()> {
        // The kernel normally processes it within the call. Otherwise a second packet queues behind it.
        if !self.send(Action::Deliver, flow.0, packet)? {
            self.send(Action::Probe, flow.0, packet)?;
        }
        Ok(())
    }

    /// Creates a connection in its listener's accept queue from the final ACK of its handshake.
    ///
    /// # Errors
    /// ECONNREFUSED without a listener, and EAGAIN if its queue is full.
    pub fn accept(&self, flow: (SocketAddr, SocketAddr), handshake: Handshake, ack: &[u8]) -> io::Result<()> {
        let (local, remote) = flow;
        let octets = |address: SocketAddr| match address.ip() {
            IpAddr::V4(host) => host.octets().to_vec(),
            IpAddr::V6(host) => host.octets().to_vec(),
        };
        let ports = [remote.port(), local.port()].map(u16::to_be_bytes).concat();
        let tuple = [octets(remote), octets(local), ports].concat();
        self.write(TUPLE_LEN, &tuple.len().to_ne_bytes());
        self.write(TUPLE, &tuple);

        let (mss, scales, sack, clocks) = handshake;
        // The kernel rejects a smaller MSS here.
        let mss = mss.max(if local.is_ipv4() { 536 } else { 1220 });
        let ((their_scale, our_scale), (theirs, ours)) = (scales.unwrap_or_default(), clocks.unwrap_or_default());
        let flags = [our_scale, their_scale, 0, scales.is_some().into(), sack.into(), clocks.is_some().into()];
        self.write(ATTRIBUTES, &[&theirs.to_ne_bytes()[..], &ours.to_ne_bytes(), &mss.to_ne_bytes(), &flags].concat());
        self.send(Action::Accept, local, ack)?;
        self.send(Action::Probe, local, ack)?;
        match self.shared.words()[STATE].load(SeqCst) as u8 {
            TCP_CLOSE => Err(io::Error::from_raw_os_error(libc::ECONNREFUSED)),
            TCP_LISTEN => Err(io::Error::from_raw_os_error(libc::EAGAIN)),
            _ => Ok(()),
        }
    }

    fn write(&self, first: usize, bytes: &[u8]) {
        for (word, chunk) in self.shared.words()[first..].iter().zip(bytes.chunks(8)) {
            word.store(chunk.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)), SeqCst);
        }
    }

    /// Waits until the program has seen the packet, and returns whether that was at once.
    fn send(&self, action: Action, to: SocketAddr, packet: &[u8]) -> io::Result<bool> {
        let cell = &self.sockets[usize::from(to.is_ipv6())];
        let raw = match cell.get() {
            Some(raw) => raw,
            None => {
                let family = if to.is_ipv6() { libc::AF_INET6 } else { libc::AF_INET };
                let raw = socket::socket(family, libc::SOCK_RAW, libc::IPPROTO_RAW)?;
                socket::set_int_option(raw.as_fd(), libc::SOL_SOCKET, libc::SO_MARK, MARK)?;
                cell.get_or_init(|| raw)
            }
        };
        let pending = &self.shared.words()[ACTION];
        pending.store(action as u64, SeqCst);
        sendto(raw.as_raw_fd(), packet, &SockaddrStorage::from(SocketAddr::new(to.ip(), 0)), MsgFlags::empty())?;
        let mut waits_since = None;
        while pending.load(SeqCst) != 0 {
            if waits_since.get_or_insert_with(Instant::now).elapsed() > DELIVERY_TIMEOUT {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::yield_now();
        }
        Ok(waits_since.is_none())
    }
}

/// `R7` points to the shared words, `R8` to the packet's socket, and `R9` is the verdict.
fn program(shared: &SharedWords) -> io::Result<Assembler> {
    let mut code = Assembler::new();
    let load = |code: &mut Assembler, to, word: usize| code.load(to, R7, word as i16);
    code.address(R7, shared, 0);
    let is_injected = code.jump_if_marked();
    load(&mut code, R0, IS_BLOCKED);
    let is_open = code.jump_if(Equal, R0, 0);
    for (ethertype, protocol_at) in [(0x0800_u16, 14 + 9), (0x86dd, 14 + 6)] {
        code.load_field(R0, SkbField::Protocol);
        let other_family = code.jump_if(NotEqual, R0, i32::from(ethertype.to_be()));
        code.load_packet(Size::Byte, None, protocol_at);
        let other_protocol = code.jump_if(NotEqual, R0, libc::IPPROTO_TCP);
        code.finish(TCX_DROP);
        code.patch_jumps([other_family, other_protocol]);
    }
    code.patch_jumps([is_open]);
    code.finish(TCX_NEXT);

    code.patch_jumps([is_injected]);
    code.apply(Set, R9, TCX_NEXT);
    load(&mut code, R0, ACTION);
    let mut done = vec![code.jump_if(Equal, R0, Action::Deliver as i32)];
    code.apply(Set, R9, TCX_DROP);
    code.store_memory(Width::Double, R7, 8 * STATE as i16, i32::from(TCP_CLOSE));
    code.address(R2, shared, TUPLE);
    load(&mut code, R3, TUPLE_LEN);
    done.extend([code.jump_if(Greater, R3, 36), code.jump_if(Equal, R3, 0)]);
    done.push(code.look_up_tcp());
    code.apply(Set, R8, R0);
    code.load_memory(Width::Word, R0, R8, SOCK_STATE);
    code.store(R7, STATE as i16, R0);
    load(&mut code, R0, ACTION);
    let mut release = vec![code.jump_if(NotEqual, R0, Action::Accept as i32)];
    release.extend(complete_handshake(&mut code, R8, |code| code.address(R3, shared, ATTRIBUTES))?);
    code.apply(Set, R9, TCX_NEXT);
    code.patch_jumps(release);
    code.apply(Set, R1, R8);
    code.call(Helper::SkRelease);
    code.patch_jumps(done);
    code.store_memory(Width::Double, R7, 8 * ACTION as i16, 0);
    code.apply(Set, R0, R9);
    code.finish_with_result();
    Ok(code)
}

/// Emits code for a tc ingress hook that makes the listener in `socket` take the packet as the final ACK of a handshake.
/// `attributes` must point `R3` to a `struct bpf_tcp_req_attrs`. The jumps are taken if the socket doesn't listen.
///
/// # Errors
/// As [`check`](super::check).
pub fn complete_handshake(
    code: &mut Assembler,
    socket: Register,
    attributes: impl FnOnce(&mut Assembler),
) -> io::Result<[Jump; 2]> {
    code.apply(Set, R1, socket);
    code.call_by_id(SKC_TO_TCP_SOCK);
    let is_remnant = code.jump_if(Equal, R0, 0);
    code.apply(Set, R1, R6);
    code.apply(Set, R2, R0);
    attributes(code);
    code.apply(Set, R4, 20);
    code.push(0x85, 0, BPF_PSEUDO_KFUNC_CALL, 0, Layout::of_kernel()?.functions.assign_request.cast_signed());
    // The result has 32 bits.
    code.swap_word(R0);
    Ok([is_remnant, code.jump_if(NotEqual, R0, 0)])
}
