//! The tc programs that send and check the cookies of a [`netstack::CookieOffer`]. In C:
//!
//! ```c
//! int outgoing(skb) {
//!     if (is_syn_ack(skb) && !skb->sk && has_listener(skb))
//!         replace_sequence_number_timestamp_and_scale(skb);
//! }
//! int incoming(skb) {
//!     if (is_syn(skb))
//!         remember_mss_and_scale(skb);
//!     else if (is_ack(skb) && has_sent_recently() && has_valid_cookie(skb))
//!         bpf_sk_assign_tcp_reqsk(skb, listener, options_of_cookie(skb));
//! }
//! ```
//!
//! The checksum of an outgoing segment is computed later. `R7` points to the shared words.

use std::io;

use sys::net::ebpf::Arithmetic::{Add, And, Or, Set, ShiftLeft, ShiftRight, Subtract};
use sys::net::ebpf::Condition::{AtLeast, Equal, Greater, NotEqual};
use sys::net::ebpf::Register::{R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, R10};
use sys::net::ebpf::{Assembler, Condition, Helper, Jump, Operand, Register, SharedWords, Size, SkbField, Width};
use sys::net::kernel_tcp::complete_handshake;

use super::{AHEAD, COOKIE_KEY, LAST_SENT, SCALE, SIZES, SYN_SLOTS, SYNS, TIMESTAMP_KEY};
use crate::filters::siphash::{self, Word};

const TCX_NEXT: i32 = -1;
/// The offset of `sk` in `struct __sk_buff`.
const SKB_SOCKET: i16 = 168;
const ETHERNET_LEN: i32 = 14;
const TCP_LEN: i32 = 20;
const SYN: i32 = 0x02;
const ACK: i32 = 0x10;
const SYN_RST_ACK: i32 = 0x16;
const MSS_OPTION: [u8; 2] = [2, 4];
const SCALE_OPTION: [u8; 2] = [3, 3];
const TIMESTAMP_OPTION: [u8; 2] = [8, 10];
/// How many options, counting each NOP, are searched.
const OPTIONS_MAX: usize = 8;

const TICK_MS: i32 = 64_000;
const HASH_MASK: i32 = 0xff_ffff;
/// The bits of a cookie's timestamp that hold options.
const OPTION_BITS: i32 = 0x3f;
const NO_SCALE: i32 = 0xf;
const SACK_BIT: i32 = 4;

// Offsets on the stack: a `struct bpf_sock_tuple`, a `struct bpf_tcp_req_attrs`, and 64-bit variables.
const TUPLE: i16 = -40;
const ATTRIBUTES: i16 = TUPLE - 24;
const KEY: i16 = ATTRIBUTES - 16;
const LOCAL_PORT: i16 = KEY - 8;
const REMOTE_PORT: i16 = LOCAL_PORT - 8;
const NOW_MS: i16 = REMOTE_PORT - 8;
const SCRATCH: i16 = NOW_MS - 8;
/// The content of a SYN's slot, with the sequence number in its upper half.
const SYN_WORD: i16 = SCRATCH - 8;
const MSS_INDEX: i16 = SYN_WORD;
const SYN_SCALE: i16 = SYN_WORD + 1;

// Offsets in `struct bpf_tcp_req_attrs`.
const PEER_CLOCK: i16 = 0;
const OWN_CLOCK: i16 = 4;
const PEER_MSS: i16 = 8;
const OWN_SCALE: i16 = 10;
const PEER_SCALE: i16 = 11;
const HAS_SCALING: i16 = 13;
const HAS_SACK: i16 = 14;
const HAS_TIMESTAMPS: i16 = 15;

/// For an egress hook.
pub(super) fn outgoing(shared: &SharedWords) -> Assembler {
    let mut code = Assembler::new();
    code.load_memory(Width::Double, R0, R6, SKB_SOCKET);
    let has_socket = code.jump_if(NotEqual, R0, 0);
    for is_v6 in [false, true] {
        let mut emitter = Emitter::select(&mut code, shared, is_v6);
        emitter.replace_cookie();
        emitter.end();
    }
    code.patch_jumps([has_socket]);
    code.finish(TCX_NEXT);
    code
}

/// For an ingress hook.
pub(super) fn incoming(shared: &SharedWords) -> io::Result<Assembler> {
    let mut code = Assembler::new();
    let is_injected = code.jump_if_marked();
    for is_v6 in [false, true] {
        let mut emitter = Emitter::select(&mut code, shared, is_v6);
        let is_other = emitter.code.jump_if(NotEqual, R0, SYN);
        emitter.remember_options();
        emitter.code.patch_jumps([is_other]);
        emitter.check_cookie()?;
        emitter.end();
    }
    code.patch_jumps([is_injected]);
    code.finish(TCX_NEXT);
    Ok(code)
}

/// The part of a program for one IP version.
struct Emitter<'a> {
    code: &'a mut Assembler,
    is_v6: bool,
    address_len: i16,
    /// The offset of the TCP header.
    tcp: i32,
    /// The jumps that leave the packet alone.
    passes: Vec<Jump>,
}

impl<'a> Emitter<'a> {
    /// Passes all packets but TCP segments after a plain IP header, whose SYN, RST and ACK flags it loads into `R0`.
    fn select(code: &'a mut Assembler, shared: &SharedWords, is_v6: bool) -> Emitter<'a> {
        let (ethertype, protocol, address_len, ip_len) =
            if is_v6 { (0x86dd_u16, 6, 16, 40) } else { (0x0800, 9, 4, 20) };
        let mut own = Emitter { code, is_v6, address_len, tcp: ETHERNET_LEN + ip_len, passes: Vec::new() };
        own.code.address(R7, shared, 0);
        own.code.load_field(R0, SkbField::Protocol);
        own.pass_if(NotEqual, R0, i32::from(ethertype.to_be()));
        own.code.load_packet(Size::Byte, None, ETHERNET_LEN + protocol);
        own.pass_if(NotEqual, R0, libc::IPPROTO_TCP);
        if !is_v6 {
            own.code.load_packet(Size::Byte, None, ETHERNET_LEN);
            own.pass_if(NotEqual, R0, 0x45);
        }
        own.load_tcp(Size::Byte, 13);
        own.code.apply(And, R0, SYN_RST_ACK);
        own
    }

    fn end(self) {
        self.code.patch_jumps(self.passes);
    }

    fn replace_cookie(&mut self) {
        self.pass_if(NotEqual, R0, SYN | ACK);
        self.load_flow(false);
        // A packet that the job forwards or translates has no listener with its addresses.
        self.look_up_socket();
        self.code.apply(Set, R1, R0);
        self.code.call(Helper::SkRelease);
        self.load_clock();
        self.code.store(R7, LAST_SENT as i16, R0);
        self.load_tick(R8);
        self.load_predecessor(R9, 8);
        self.recall_options(R9);
        self.hash_cookie(R9);
        self.code.load_memory(Width::Byte, R1, R10, MSS_INDEX);
        self.code.apply(Add, R0, R1);
        self.code.apply(And, R0, HASH_MASK);
        self.code.apply(ShiftLeft, R8, 24);
        self.code.apply(Or, R0, R8);
        self.store_tcp(4);

        // Linux sends the MSS, and with timestamps also SACK-permitted or padding, the timestamps, and perhaps the scale.
        self.load_header_len(R9);
        self.pass_if(Equal, R9, TCP_LEN + 4);
        self.code.apply(Set, R8, NO_SCALE);
        let lacks_scale = self.code.jump_if(NotEqual, R9, TCP_LEN + 20);
        self.code.load_memory(Width::Byte, R8, R10, SYN_SCALE);
        self.code.apply(Set, R0, 0x0101_0101);
        let is_forgotten = self.code.jump_if(Equal, R8, NO_SCALE);
        self.code.load(R0, R7, SCALE as i16);
        self.code.apply(Or, R0, 0x0103_0300);
        self.code.patch_jumps([is_forgotten]);
        self.store_tcp(36);
        self.code.patch_jumps([lacks_scale]);
        self.load_tcp(Size::Half, 24);
        let lacks_sack = self.code.jump_if(NotEqual, R0, 0x0402);
        self.code.apply(Or, R8, 1 << SACK_BIT);
        self.code.patch_jumps([lacks_sack]);
        self.load_timestamp();
        // The latest value, up to the clock's, that has these options.
        self.code.apply(Subtract, R0, R8);
        self.code.apply(And, R0, !OPTION_BITS);
        self.code.apply(Or, R0, R8);
        self.store_tcp(28);
    }

    /// Puts a SYN into its slot.
    fn remember_options(&mut self) {
        self.load_tcp(Size::Word, 4);
        self.reset_syn(R0);
        let absent = self.find_option(MSS_OPTION);
        self.code.load_packet(Size::Half, Some(R8), self.tcp + 2);
        for index in 1..4 {
            self.code.load(R1, R7, self.sizes() + index);
            let is_larger = self.code.jump_if(Greater, R1, R0);
            self.code.store_memory(Width::Byte, R10, MSS_INDEX, i32::from(index));
            self.code.patch_jumps([is_larger]);
        }
        self.code.patch_jumps(absent);
        let absent = self.find_option(SCALE_OPTION);
        self.code.load_packet(Size::Byte, Some(R8), self.tcp + 2);
        let is_invalid = self.code.jump_if(AtLeast, R0, NO_SCALE);
        self.code.store_memory(Width::Byte, R10, SYN_SCALE, R0);
        self.code.patch_jumps(absent.into_iter().chain([is_invalid]));
        self.load_tcp(Size::Word, 4);
        self.locate_syn(R0);
        self.code.load_memory(Width::Double, R0, R10, SYN_WORD);
        self.code.store(R1, SYNS as i16, R0);
        self.code.finish(TCX_NEXT);
    }

    /// Fetches the SYN with this sequence number. If another has taken its slot, it counts as one without options.
    fn recall_options(&mut self, sequence: Register) {
        self.reset_syn(sequence);
        self.locate_syn(sequence);
        self.code.load(R0, R1, SYNS as i16);
        self.code.apply(Set, R1, R0);
        self.code.apply(ShiftRight, R1, 32);
        let is_other = self.code.jump_if(NotEqual, R1, sequence);
        self.code.store_memory(Width::Double, R10, SYN_WORD, R0);
        self.code.patch_jumps([is_other]);
    }

    fn reset_syn(&mut self, sequence: Register) {
        self.code.store_memory(Width::Word, R10, SYN_WORD, NO_SCALE << 8);
        self.code.store_memory(Width::Word, R10, SYN_WORD + 4, sequence);
    }

    fn check_cookie(&mut self) -> io::Result<()> {
        self.pass_if(NotEqual, R0, ACK);
        self.code.load(R8, R7, LAST_SENT as i16);
        self.pass_if(Equal, R8, 0);
        self.load_clock();
        self.code.set(R1, 2 * TICK_MS as u64 * 1_000_000);
        self.code.apply(Add, R8, R1);
        self.pass_if(Greater, R0, R8);
        self.load_tick(R9);
        self.load_predecessor(R8, 8);
        self.code.apply(ShiftRight, R8, 24);
        self.code.apply(Subtract, R9, R8);
        self.code.apply(And, R9, 0xff);
        self.pass_if(Greater, R9, 1);
        self.load_flow(true);
        self.load_predecessor(R9, 8);
        self.load_predecessor(R0, 4);
        self.hash_cookie(R0);
        self.code.apply(Subtract, R9, R0);
        self.code.apply(And, R9, HASH_MASK);
        self.pass_if(Greater, R9, 3);

        self.decode_options();
        self.look_up_socket();
        self.code.apply(Set, R8, R0);
        let refused = complete_handshake(self.code, R8, |code| code.stack_address(R3, ATTRIBUTES))?;
        self.code.patch_jumps(refused);
        self.code.apply(Set, R1, R8);
        self.code.call(Helper::SkRelease);
        Ok(())
    }

    /// Fills in the attributes from the MSS's index in `R9`, and from the echoed timestamp.
    fn decode_options(&mut self) {
        (0..24).step_by(8).for_each(|at| self.set_attribute(Width::Double, at, 0));
        self.code.apply(ShiftLeft, R9, 3);
        self.code.apply(Add, R9, R7);
        self.code.load(R0, R9, self.sizes());
        self.set_attribute(Width::Half, PEER_MSS, R0);
        let mut done = self.find_option(TIMESTAMP_OPTION);
        self.set_attribute(Width::Byte, HAS_TIMESTAMPS, 1);
        self.code.load_packet(Size::Word, Some(R8), self.tcp + 2);
        self.set_attribute(Width::Word, PEER_CLOCK, R0);
        self.load_timestamp();
        self.set_attribute(Width::Word, OWN_CLOCK, R0);
        self.code.load_packet(Size::Word, Some(R8), self.tcp + 6);
        self.code.apply(Set, R1, R0);
        self.code.apply(ShiftRight, R1, SACK_BIT);
        self.code.apply(And, R1, 1);
        self.set_attribute(Width::Byte, HAS_SACK, R1);
        self.code.apply(And, R0, NO_SCALE);
        done.push(self.code.jump_if(Equal, R0, NO_SCALE));
        self.set_attribute(Width::Byte, HAS_SCALING, 1);
        self.set_attribute(Width::Byte, PEER_SCALE, R0);
        self.code.load(R0, R7, SCALE as i16);
        self.set_attribute(Width::Byte, OWN_SCALE, R0);
        self.code.patch_jumps(done);
    }

    /// Sets `R8` to the offset in the TCP header of the option with this kind and length, or jumps. It clobbers `R9`.
    fn find_option(&mut self, head: [u8; 2]) -> Vec<Jump> {
        self.load_header_len(R9);
        self.code.apply(Set, R8, TCP_LEN);
        let (mut absent, mut found) = (Vec::new(), Vec::new());
        for _ in 0..OPTIONS_MAX {
            self.code.apply(Set, R0, R8);
            self.code.apply(Add, R0, i32::from(head[1]) - 1);
            absent.push(self.code.jump_if(AtLeast, R0, R9));
            self.code.load_packet(Size::Half, Some(R8), self.tcp);
            found.push(self.code.jump_if(Equal, R0, i32::from(u16::from_be_bytes(head))));
            let has_length = self.code.jump_if(AtLeast, R0, 0x200);
            self.code.apply(Set, R0, 1);
            self.code.patch_jumps([has_length]);
            self.code.apply(And, R0, 0xff);
            self.code.apply(Add, R8, R0);
        }
        absent.push(self.code.jump());
        self.code.patch_jumps(found);
        absent
    }

    /// Sets the tuple, as of an incoming segment, and the ports.
    fn load_flow(&mut self, is_incoming: bool) {
        let ports = 2 * self.address_len;
        let addresses = self.tcp - i32::from(ports);
        for (place, port) in [REMOTE_PORT, LOCAL_PORT].into_iter().enumerate() {
            let (to, from) = (place as i16, i32::from((place == 1) == is_incoming));
            for (at, len, offset) in [(0, self.address_len, addresses), (ports, 2, self.tcp)] {
                self.code.stack_address(R3, TUPLE + at + to * len);
                self.code.apply(Set, R4, i32::from(len));
                self.code.copy_packet(offset + from * i32::from(len));
            }
            self.load_tcp(Size::Half, 2 * from);
            self.code.store_memory(Width::Double, R10, port, R0);
        }
    }

    fn look_up_socket(&mut self) {
        self.code.stack_address(R2, TUPLE);
        self.code.apply(Set, R3, i32::from(2 * self.address_len + 4));
        let none = self.code.look_up_tcp();
        self.passes.push(none);
    }

    /// Sets `R0` to the stack's time in nanoseconds, and also stores it in milliseconds.
    fn load_clock(&mut self) {
        self.code.load_clock();
        self.code.load(R1, R7, AHEAD as i16);
        self.code.apply(Add, R0, R1);
        self.code.apply(Set, R1, R0);
        self.code.divide(R1, 1_000_000);
        self.code.store_memory(Width::Double, R10, NOW_MS, R1);
    }

    fn load_tick(&mut self, to: Register) {
        self.code.load_memory(Width::Double, to, R10, NOW_MS);
        self.code.divide(to, TICK_MS);
        self.code.apply(And, to, 0xff);
    }

    /// Sets `R0` to the timestamp clock towards the peer.
    fn load_timestamp(&mut self) {
        self.hash(TIMESTAMP_KEY, [Word::Constant(0); 3]);
        self.code.load_memory(Width::Double, R1, R10, NOW_MS);
        self.code.apply(Add, R0, R1);
    }

    /// Sets `R0` to the hash for the peer's initial sequence number and the tick in `R8`.
    fn hash_cookie(&mut self, irs: Register) {
        self.code.apply(Set, R0, irs);
        self.code.apply(ShiftLeft, R0, 32);
        self.code.apply(Or, R0, R8);
        self.code.store_memory(Width::Double, R10, SCRATCH, R0);
        self.hash(COOKIE_KEY, [LOCAL_PORT, REMOTE_PORT, SCRATCH].map(|variable| Word::Stack(Width::Double, variable)));
    }

    fn hash(&mut self, key: usize, rest: [Word; 3]) {
        let key = [0, 1].map(|half| {
            self.code.load(R0, R7, key as i16 + half);
            self.code.store_memory(Width::Double, R10, KEY + 8 * half, R0);
            Word::Stack(Width::Double, KEY + 8 * half)
        });
        siphash::hash_flow(self.code, key, self.is_v6, [TUPLE + self.address_len, TUPLE], rest);
    }

    /// Sets `R1` to the shared words' address plus the offset of a SYN's slot.
    fn locate_syn(&mut self, sequence: Register) {
        self.code.apply(Set, R1, sequence);
        self.code.apply(And, R1, SYN_SLOTS as i32 - 1);
        self.code.apply(ShiftLeft, R1, 3);
        self.code.apply(Add, R1, R7);
    }

    /// Loads a sequence number of the TCP header, less one.
    fn load_predecessor(&mut self, to: Register, offset: i32) {
        self.load_tcp(Size::Word, offset);
        self.code.apply(Subtract, R0, 1);
        self.code.set(R1, u32::MAX.into());
        self.code.apply(And, R0, R1);
        self.code.apply(Set, to, R0);
    }

    fn load_header_len(&mut self, to: Register) {
        self.load_tcp(Size::Byte, 12);
        self.code.apply(ShiftRight, R0, 4);
        self.code.apply(ShiftLeft, R0, 2);
        self.code.apply(Set, to, R0);
    }

    fn load_tcp(&mut self, size: Size, offset: i32) {
        self.code.load_packet(size, None, self.tcp + offset);
    }

    /// Writes 32 bits of the TCP header from `R0`.
    fn store_tcp(&mut self, offset: i32) {
        self.code.swap_word(R0);
        self.code.store_memory(Width::Word, R10, SCRATCH, R0);
        self.code.apply(Set, R1, R6);
        self.code.stack_address(R3, SCRATCH);
        [(R2, self.tcp + offset), (R4, 4), (R5, 0)].into_iter().for_each(|(to, value)| self.code.apply(Set, to, value));
        self.code.call(Helper::SkbStoreBytes);
    }

    fn set_attribute(&mut self, width: Width, offset: i16, value: impl Into<Operand>) {
        self.code.store_memory(width, R10, ATTRIBUTES + offset, value);
    }

    /// The index of the first of this IP version's MSS values.
    fn sizes(&self) -> i16 {
        SIZES as i16 + 4 * i16::from(self.is_v6)
    }

    fn pass_if(&mut self, condition: Condition, left: Register, right: impl Into<Operand>) {
        self.passes.push(self.code.jump_if(condition, left, right));
    }
}
