//! The eBPF program that responds to the SYNs for one listener. In C:
//!
//! ```c
//! if (!is_for(listener, skb) || is_known(flow))
//!     return NEXT;
//! if (is_ack(skb)) {
//!     if (has_valid_cookie(skb))
//!         make_known(flow);
//!     return NEXT;
//! }
//! if (!is_syn_without_data(skb) || !shared[RESPONDS] || !is_client(saddr) || !parse_options(skb))
//!     return NEXT;
//! turn_into_syn_ack(skb);
//! return bpf_redirect(tun, BPF_F_INGRESS);
//! ```
//!
//! The SYN-ACK has the length of its SYN, and its checksum is derived from the SYN's. That is correct with and without
//! checksum offload, and a corrupt SYN gets a corrupt response.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use netstack::CookieOffer;
use sys::net::ebpf::Arithmetic::{Add, And, Or, Set, ShiftLeft, ShiftRight, Subtract, Xor};
use sys::net::ebpf::Condition::{AtLeast, Equal, Greater, NotEqual};
use sys::net::ebpf::Register::{R0, R1, R2, R3, R4, R5, R6, R8, R9, R10};
use sys::net::ebpf::{Assembler, Condition, Helper, Jump, Operand, Register, SharedWords, Size, SkbField, Width};

use crate::filters::flood::KnownFlows;
use crate::filters::siphash::{self, Word};

// The words that the net thread keeps current.
pub(super) const RESPONDS: usize = 0;
pub(super) const TICK: usize = 1;
pub(super) const CLOCK_MS: usize = 2;
pub(super) const WORDS: usize = 3;

// Offsets on the stack: the IP header, the received and the new TCP header, and 64-bit variables.
const IP: i16 = -40;
const RECEIVED: i16 = IP - TCP_ROOM;
const RESPONSE: i16 = RECEIVED - TCP_ROOM;
const REMOTE_PORT: i16 = RESPONSE - 8;
/// The peer's initial sequence number and the tick, as the cookie's hash takes them.
const IRS_AND_TICK: i16 = REMOTE_PORT - 8;
const HASH: i16 = IRS_AND_TICK - 8;
const PEER_MSS: i16 = HASH - 8;
const PEER_SCALE: i16 = PEER_MSS - 8;
const SACK: i16 = PEER_SCALE - 8;
const HAS_TIMESTAMP: i16 = SACK - 8;

const TCP_ROOM: i16 = 64;
const TCP_LEN: i32 = 20;
const SYN: i32 = 0x02;
const ACK: i32 = 0x10;
const FIN_SYN_RST_ACK: i32 = 0x17;
const HASH_MASK: i32 = 0xff_ffff;
const NO_SCALE: i32 = 15;
const SACK_BIT: i32 = 1 << 4;
/// A SYN with more options, counting each NOP, is left to the stack.
const OPTIONS_MAX: usize = 12;
/// `TCX_NEXT`, `TCX_DROP`, `BPF_F_INGRESS` and `BPF_F_RECOMPUTE_CSUM`.
const NEXT: i32 = -1;
const DROP: i32 = 2;
const INGRESS: i32 = 1;
const RECOMPUTE_CHECKSUM: i32 = 1;

/// Sources that are invalid, or are gateways, whose responses don't leave through the TUN device.
const EXCLUDED: [&str; 6] = ["0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", "::/96", "ff00::/8", "fd6d:6967:6400::/96"];

/// The constants of a program.
pub(super) struct Program<'a> {
    pub local: SocketAddr,
    pub offer: CookieOffer,
    /// The networks that may connect; `None` for all.
    pub clients: Option<Vec<IpNet>>,
    pub flows: KnownFlows<'a>,
    pub shared: &'a SharedWords,
    /// The index of the TUN device.
    pub device: u32,
}

/// A program under construction. `R7` holds the flow's hash, and `R9` the length of the TCP header.
struct Emitter<'a> {
    program: Program<'a>,
    code: Assembler,
    /// The jumps that leave the packet to the device.
    passes: Vec<Jump>,
    ip_len: i32,
    /// The offset of the source address in the IP header, and its length.
    source: (i16, i16),
}

impl Program<'_> {
    pub fn assemble(self) -> Assembler {
        let (ip_len, source) = if self.local.is_ipv4() { (20, (12, 4)) } else { (40, (8, 16)) };
        let mut code = Assembler::new();
        let passes = self.flows.jump_if_known(&mut code);
        let mut emitter = Emitter { program: self, code, passes, ip_len, source };
        emitter.select_packet();
        emitter.load_tcp(Size::Byte, 13);
        emitter.code.apply(And, R0, FIN_SYN_RST_ACK);
        let is_syn = emitter.code.jump_if(Equal, R0, SYN);
        emitter.check_ack();
        emitter.code.patch_jumps([is_syn]);
        emitter.select_syn();
        emitter.parse_options();
        emitter.write_header();
        emitter.write_options();
        emitter.respond();
        emitter.code.patch_jumps(emitter.passes);
        emitter.code.finish(NEXT);
        emitter.code
    }
}

impl Emitter<'_> {
    /// Passes all packets but those for the listener, and clears the stack except for their IP header.
    fn select_packet(&mut self) {
        let local = self.program.local;
        self.pass_if(NotEqual, R8, self.ip_len);
        self.code.load_packet(Size::Byte, None, 0);
        self.code.apply(ShiftRight, R0, 4);
        self.pass_if(NotEqual, R0, if local.is_ipv4() { 4 } else { 6 });
        self.load_tcp(Size::Half, 2);
        self.pass_if(NotEqual, R0, i32::from(local.port()));
        (HAS_TIMESTAMP..0).step_by(8).for_each(|variable| self.set(variable, 0));
        self.copy(Helper::SkbLoadBytes, 0, IP, self.ip_len, 0);
        self.pass_if(NotEqual, R0, 0);
        let others = self.jump_unless_within(self.source.0 + self.source.1, local.ip().into());
        self.passes.extend(others);
        self.load_tcp(Size::Half, 0);
        self.set(REMOTE_PORT, R0);
    }

    /// Makes the flow of a valid cookie known, so that the flood filter passes it. The stack checks the cookie's age.
    fn check_ack(&mut self) {
        self.code.apply(And, R0, !1);
        self.pass_if(NotEqual, R0, ACK);
        self.load_tcp(Size::Word, 8);
        self.code.apply(Set, R9, R0);
        self.code.apply(Subtract, R9, 1);
        self.load_tcp(Size::Word, 4);
        self.code.apply(Subtract, R0, 1);
        self.code.apply(Set, R1, R9);
        self.code.apply(ShiftRight, R1, 24);
        self.hash_cookie();
        self.code.apply(Subtract, R9, R0);
        self.code.apply(And, R9, HASH_MASK);
        self.pass_if(Greater, R9, 3);
        self.program.flows.note_handshake(&mut self.code);
        self.code.finish(NEXT);
    }

    /// Passes the SYNs that the net thread must judge, and copies the TCP header of the others.
    fn select_syn(&mut self) {
        self.load_shared(R0, RESPONDS);
        self.pass_if(Equal, R0, 0);
        let excluded = EXCLUDED.map(|text| text.parse().expect("a valid prefix"));
        let invalid = self.jump_if_from(&[&excluded[..], &[self.program.local.ip().into()]].concat());
        self.passes.extend(invalid);
        if let Some(clients) = self.program.clients.take() {
            // The verifier rejects unreachable code, which an unconditional jump might leave.
            let allowed = self.jump_if_from(&clients);
            self.pass_if(Equal, R8, self.ip_len);
            self.code.patch_jumps(allowed);
        }
        self.load_tcp(Size::Byte, 12);
        self.code.apply(Set, R9, R0);
        self.code.apply(ShiftRight, R9, 2);
        self.code.apply(And, R9, 0x3c);
        self.code.apply(Set, R0, TCP_LEN);
        self.pass_if(Greater, R0, R9);
        // The frame may have padding, so only the IP header tells whether there is data.
        let (length_at, counted) = if self.program.local.is_ipv4() { (2, self.ip_len) } else { (4, 0) };
        self.code.load_packet(Size::Half, None, length_at);
        self.code.apply(Subtract, R0, counted);
        self.pass_if(NotEqual, R0, R9);
        self.code.load_field(R0, SkbField::GsoSize);
        self.pass_if(NotEqual, R0, 0);
        self.copy(Helper::SkbLoadBytes, self.ip_len, RECEIVED, R9, 0);
        self.pass_if(NotEqual, R0, 0);
        self.load_tcp(Size::Word, 4);
        self.load_shared(R1, TICK);
        self.hash_cookie();
        self.set(HASH, R0);
    }

    /// Reads the options into their variables, and the peer's timestamp into the response. `R8` is their offset.
    fn parse_options(&mut self) {
        self.set(PEER_MSS, i32::from(self.program.offer.default_mss));
        self.set(PEER_SCALE, NO_SCALE);
        self.code.apply(Set, R8, TCP_LEN);
        let mut done = Vec::new();
        for _ in 0..OPTIONS_MAX {
            done.push(self.code.jump_if(AtLeast, R8, R9));
            self.load_option(Size::Byte, 0);
            done.push(self.code.jump_if(Equal, R0, 0));
            let is_nop = self.code.jump_if(Equal, R0, 1);
            self.parse_option([2, 4], Some(Size::Half), |own| own.set(PEER_MSS, R0));
            self.parse_option([3, 3], Some(Size::Byte), |own| {
                own.pass_if(AtLeast, R0, NO_SCALE);
                own.set(PEER_SCALE, R0);
            });
            self.parse_option([4, 2], None, |own| own.set(SACK, SACK_BIT));
            self.parse_option([8, 10], Some(Size::Word), |own| {
                own.put(32, R0);
                own.set(HAS_TIMESTAMP, 1);
            });
            self.load_option(Size::Byte, 1);
            self.code.patch_jumps([is_nop]);
            self.code.apply(Add, R8, R0);
        }
        self.pass_if(NotEqual, R8, R9);
        self.code.patch_jumps(done);
        self.pass_if(Greater, R8, R9);
    }

    /// Runs `take` with the option's value in `R0`, if the option has this kind and length.
    fn parse_option(&mut self, head: [u8; 2], size: Option<Size>, take: fn(&mut Self)) {
        self.load_option(Size::Half, 0);
        let other = self.code.jump_if(NotEqual, R0, i32::from(u16::from_be_bytes(head)));
        if let Some(size) = size {
            self.load_option(size, 2);
        }
        take(self);
        self.code.patch_jumps([other]);
    }

    fn write_header(&mut self) {
        let offer = self.program.offer;
        // The ports change places, and the checksum stays for now.
        for (from, to) in [(0, 2), (2, 0), (16, 16)] {
            self.code.load_memory(Width::Half, R0, R10, RECEIVED + from);
            self.code.store_memory(Width::Half, R10, RESPONSE + to, R0);
        }
        self.get(R0, HASH);
        self.get(R1, PEER_MSS);
        for size in &offer.sizes[1..] {
            // The sign bit of the difference tells whether the size fits.
            self.code.apply(Set, R2, i32::from(*size) - 1);
            self.code.apply(Subtract, R2, R1);
            self.code.apply(ShiftRight, R2, 63);
            self.code.apply(Add, R0, R2);
        }
        self.code.apply(And, R0, HASH_MASK);
        self.get(R1, IRS_AND_TICK);
        self.code.apply(ShiftLeft, R1, 24);
        self.code.apply(Or, R0, R1);
        self.put(4, R0);
        self.load_tcp(Size::Word, 4);
        self.code.apply(Add, R0, 1);
        self.put(8, R0);
        self.code.apply(Set, R0, R9);
        self.code.apply(ShiftLeft, R0, 26);
        self.code.apply(Or, R0, (SYN | ACK) << 16 | i32::from(offer.window));
        self.put(12, R0);
    }

    /// Writes the options in Linux's layout. The zeros that follow end the list.
    fn write_options(&mut self) {
        let offer = self.program.offer;
        let mut done = vec![self.code.jump_if(Equal, R9, TCP_LEN)];
        self.put(20, 0x0204_0000 | i32::from(offer.mss));
        self.get(R0, HAS_TIMESTAMP);
        done.push(self.code.jump_if(Equal, R0, 0));
        self.code.apply(Set, R0, TCP_LEN + 20);
        self.pass_if(Greater, R0, R9);
        let zero = Word::Constant(0);
        self.hash(offer.timestamp_key, [zero; 3]);
        self.load_shared(R1, CLOCK_MS);
        self.code.apply(Add, R0, R1);
        self.get(R2, PEER_SCALE);
        self.get(R3, SACK);
        // The latest value, up to the clock's, whose low six bits are the options.
        self.code.apply(Set, R1, R2);
        self.code.apply(Or, R1, R3);
        self.code.apply(Subtract, R0, R1);
        self.code.apply(And, R0, !0x3f);
        self.code.apply(Or, R0, R1);
        self.put(28, R0);
        self.put(24, 0x0101_080a);
        let no_sack = self.code.jump_if(Equal, R3, 0);
        self.put(24, 0x0402_080a);
        self.code.patch_jumps([no_sack]);
        done.push(self.code.jump_if(Equal, R2, NO_SCALE));
        self.put(36, 0x0103_0300 | i32::from(offer.scale));
        self.code.patch_jumps(done);
    }

    /// Replaces the packet's headers, and lets the TUN device receive it as if the job had sent it.
    fn respond(&mut self) {
        self.write_ip_header();
        self.copy(Helper::SkbStoreBytes, 0, IP, self.ip_len, RECOMPUTE_CHECKSUM);
        let mut failed = vec![self.code.jump_if(NotEqual, R0, 0)];
        self.copy(Helper::SkbStoreBytes, self.ip_len, RESPONSE, R9, 0);
        failed.push(self.code.jump_if(NotEqual, R0, 0));
        self.checksum_difference((RECEIVED, TCP_ROOM), (RESPONSE, TCP_ROOM));
        self.code.adjust_transport_checksum(self.ip_len + 16);
        self.program.flows.note_cookie(&mut self.code);
        self.code.set(R1, self.program.device.into());
        self.code.apply(Set, R2, INGRESS);
        self.code.call(Helper::Redirect);
        self.code.finish_with_result();
        self.code.patch_jumps(failed);
        self.code.finish(DROP);
    }

    fn write_ip_header(&mut self) {
        let (CookieOffer { ttl, tos, .. }, (source, length)) = (self.program.offer, self.source);
        for at in (IP + source..IP + source + length).step_by(4) {
            self.code.load_memory(Width::Word, R0, R10, at);
            self.code.load_memory(Width::Word, R1, R10, at + length);
            self.code.store_memory(Width::Word, R10, at, R1);
            self.code.store_memory(Width::Word, R10, at + length, R0);
        }
        let is_v4 = self.program.local.is_ipv4();
        // IPv4 gets Don't Fragment, and neither an ID nor a checksum yet. IPv6 gets no flow label.
        let v4 = [(1, tos), (4, 0), (5, 0), (6, 0x40), (8, ttl), (10, 0), (11, 0)];
        let v6 = [(0, 0x60 | tos >> 4), (1, tos << 4), (2, 0), (3, 0), (7, ttl)];
        for &(at, byte) in if is_v4 { &v4[..] } else { &v6 } {
            self.code.store_memory(Width::Byte, R10, IP + at, i32::from(byte));
        }
        if is_v4 {
            self.checksum_difference((IP, 0), (IP, 20));
            for _ in 0..2 {
                self.code.apply(Set, R1, R0);
                self.code.apply(ShiftRight, R1, 16);
                self.code.apply(And, R0, 0xffff);
                self.code.apply(Add, R0, R1);
            }
            self.code.apply(Xor, R0, 0xffff);
            self.code.store_memory(Width::Half, R10, IP + 10, R0);
        }
    }

    /// Sets `R0` to the cookie's hash for the initial sequence number in `R0` and the tick in `R1`.
    fn hash_cookie(&mut self) {
        self.code.apply(ShiftLeft, R0, 32);
        self.code.apply(And, R1, 0xff);
        self.code.apply(Or, R0, R1);
        self.set(IRS_AND_TICK, R0);
        let [remote_port, extra] = [REMOTE_PORT, IRS_AND_TICK].map(|variable| Word::Stack(Width::Double, variable));
        self.hash(
            self.program.offer.cookie_key,
            [Word::Constant(self.program.local.port().into()), remote_port, extra],
        );
    }

    /// The function `H` of [`CookieOffer`].
    fn hash(&mut self, key: [u64; 2], rest: [Word; 3]) {
        let ((source, length), is_v6) = (self.source, self.program.local.is_ipv6());
        siphash::hash_flow(&mut self.code, key.map(Word::Constant), is_v6, [IP + source + length, IP + source], rest);
    }

    fn jump_if_from(&mut self, networks: &[IpNet]) -> Vec<Jump> {
        let is_v4 = self.program.local.is_ipv4();
        let jump = |network: &IpNet| {
            let outside = self.jump_unless_within(self.source.0, *network);
            let inside = self.code.jump();
            self.code.patch_jumps(outside);
            inside
        };
        networks.iter().filter(|network| network.addr().is_ipv4() == is_v4).map(jump).collect()
    }

    /// Tests the address at this offset of the IP header.
    fn jump_unless_within(&mut self, offset: i16, network: IpNet) -> Vec<Jump> {
        let [prefix, mask] = [network.network(), network.netmask()].map(|address| match address {
            IpAddr::V4(address) => vec![i32::from_ne_bytes(address.octets())],
            IpAddr::V6(address) => {
                address.octets().as_chunks().0.iter().map(|word| i32::from_ne_bytes(*word)).collect()
            }
        });
        let test = |((prefix, mask), at): ((i32, i32), i16)| {
            self.code.load_memory(Width::Word, R0, R10, at);
            self.code.apply(And, R0, mask);
            self.code.set(R1, prefix.cast_unsigned().into());
            self.code.jump_if(NotEqual, R0, R1)
        };
        prefix.into_iter().zip(mask).zip((IP + offset..).step_by(4)).map(test).collect()
    }

    /// Sets `R0` to the change of a checksum from one buffer on the stack to another, each an offset and a length.
    fn checksum_difference(&mut self, old: (i16, i16), new: (i16, i16)) {
        for (pointer, size, (at, length)) in [(R1, R2, old), (R3, R4, new)] {
            self.code.apply(Set, pointer, R10);
            self.code.apply(Add, pointer, i32::from(at));
            self.code.apply(Set, size, i32::from(length));
        }
        self.code.apply(Set, R5, 0);
        self.code.call(Helper::CsumDiff);
    }

    /// Calls a helper that copies bytes between the packet and the stack.
    fn copy(&mut self, helper: Helper, in_packet: i32, on_stack: i16, length: impl Into<Operand>, flags: i32) {
        self.code.apply(Set, R1, R6);
        self.code.apply(Set, R2, in_packet);
        self.code.apply(Set, R3, R10);
        self.code.apply(Add, R3, i32::from(on_stack));
        self.code.apply(Set, R4, length);
        self.code.apply(Set, R5, flags);
        self.code.call(helper);
    }

    /// Writes 32 bits of the response's TCP header. It clobbers `R0`.
    fn put(&mut self, offset: i16, value: impl Into<Operand>) {
        self.code.apply(Set, R0, value);
        self.code.swap_word(R0);
        self.code.store_memory(Width::Word, R10, RESPONSE + offset, R0);
    }

    fn pass_if(&mut self, condition: Condition, left: Register, right: impl Into<Operand>) {
        self.passes.push(self.code.jump_if(condition, left, right));
    }

    fn load_tcp(&mut self, size: Size, offset: i32) {
        self.code.load_packet(size, None, self.ip_len + offset);
    }

    fn load_option(&mut self, size: Size, offset: i32) {
        self.code.load_packet(size, Some(R8), self.ip_len + offset);
    }

    fn load_shared(&mut self, to: Register, index: usize) {
        self.code.address(to, self.program.shared, index);
        self.code.load(to, to, 0);
    }

    fn set(&mut self, variable: i16, value: impl Into<Operand>) {
        self.code.store_memory(Width::Double, R10, variable, value);
    }

    fn get(&mut self, to: Register, variable: i16) {
        self.code.load_memory(Width::Double, to, R10, variable);
    }
}
