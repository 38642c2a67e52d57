//! The eBPF assembler with which earlier releases built their programs.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::AtomicU64;

use aya_obj::generated::bpf_map_type::{BPF_MAP_TYPE_HASH, BPF_MAP_TYPE_SOCKHASH};
use aya_obj::generated::bpf_prog_type::{self, *};
use zerocopy::IntoBytes;

use self::Arithmetic::Set;
use self::Condition::{Equal, NotEqual};
use self::Register::{R0, R1, R2, R3, R4, R6};
use crate::net::ebpf::map::{Definition, RawMap};
use crate::net::ebpf::shared::MappedWords;
use crate::net::ebpf::{Attached, Classifier, Filter, Link, MARK, Map, Program};

/// `BPF_PSEUDO_MAP_VALUE`: as the source register of a 64-bit load, it loads the address of a map's value.
const PSEUDO_MAP_VALUE: u8 = 2;
const KTIME_GET_NS: i32 = 5;
const L4_CSUM_REPLACE: i32 = 11;
const SKB_LOAD_BYTES: i32 = 26;
const GET_SOCKET_COOKIE: i32 = 46;
const REDIRECT_PEER: i32 = 155;
const WORD_LEN: usize = 8;
const MAP_LOOKUP_ELEM: i32 = 1;
const SKC_LOOKUP_TCP: i32 = 99;
const SK_ASSIGN: i32 = 124;
const SKC_TO_TCP_SOCK: i32 = 137;
const SKB_MARK: i16 = 8;
const BPF_PSEUDO_MAP_FD: u8 = 1;
const BPF_PSEUDO_KFUNC_CALL: u8 = 2;
const BPF_SK_LOOKUP_F_NO_REUSEPORT: i32 = 2;

/// An array of 64-bit words, initially zero, that eBPF programs and this process share.
#[derive(Debug)]
pub struct SharedWords {
    map: RawMap,
    mapped: MappedWords,
}

impl SharedWords {
    pub fn new(count: usize) -> io::Result<SharedWords> {
        MappedWords::create(count * WORD_LEN).map(|(map, mapped)| SharedWords { map, mapped })
    }

    pub fn words(&self) -> &[AtomicU64] {
        self.mapped.words()
    }
}

#[doc(hidden)]
impl<const N: usize> Map<N> {
    pub fn hash(max_entries: u32) -> io::Result<Self> {
        Self::create(BPF_MAP_TYPE_HASH as u32, max_entries, aya_obj::generated::BPF_F_NO_PREALLOC)
    }

    pub fn sockets(max_entries: u32) -> io::Result<Self> {
        Self::create(BPF_MAP_TYPE_SOCKHASH as u32, max_entries, 0)
    }

    fn create(kind: u32, max_entries: u32, flags: u32) -> io::Result<Self> {
        RawMap::create(Definition { kind, key_size: N as u32, value_size: 8, max_entries, flags, ..Default::default() })
            .map(Map)
    }
}

/// An eBPF register. Packet loads and helper calls clobber `R0` to `R5`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
#[allow(missing_docs)]
pub enum Register {
    R0,
    R1,
    R2,
    R3,
    R4,
    R5,
    /// Must hold the packet context (`struct __sk_buff`) for packet loads.
    R6,
    R7,
    R8,
    R9,
    /// The frame pointer; read-only.
    R10,
}

/// The second operand of an operation.
#[derive(Clone, Copy, Debug)]
pub enum Operand {
    /// The content of a register.
    Register(Register),
    /// An immediate value, sign-extended to 64 bits.
    Value(i32),
}

impl From<Register> for Operand {
    fn from(register: Register) -> Operand {
        Operand::Register(register)
    }
}

impl From<i32> for Operand {
    fn from(value: i32) -> Operand {
        Operand::Value(value)
    }
}

/// 64-bit arithmetic, wrapping.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
#[allow(missing_docs)]
pub enum Arithmetic {
    Add = 0x07,
    Subtract = 0x17,
    Multiply = 0x27,
    Or = 0x47,
    And = 0x57,
    ShiftLeft = 0x67,
    ShiftRight = 0x77,
    Xor = 0xa7,
    Set = 0xb7,
}

/// A comparison of unsigned numbers.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
#[allow(missing_docs)]
pub enum Condition {
    Equal = 0x15,
    NotEqual = 0x55,
    Greater = 0x25,
    AtLeast = 0x35,
    /// The operands have a bit in common.
    AnyBit = 0x45,
}

/// The size of a load from a packet, in network byte order.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
#[allow(missing_docs)]
pub enum Size {
    Word = 0x00,
    Half = 0x08,
    Byte = 0x10,
}

/// A field of `struct __sk_buff`. The discriminant is its offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub enum SkbField {
    /// Length of the packet in bytes.
    Len = 0,
    /// `PACKET_*` (linux/if_packet.h).
    PktType = 4,
    /// `ETH_P_*` (linux/if_ether.h), in network byte order.
    Protocol = 16,
    /// Whether a VLAN tag was stripped from the packet and is still waiting to be processed.
    VlanPresent = 20,
    /// Index of the interface that received the packet; 0 for a packet that is being sent.
    IngressIfindex = 36,
    /// Payload bytes per GSO segment; 0 if the packet won't be segmented.
    GsoSize = 176,
}

/// The size of a memory access, in host byte order.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
#[allow(missing_docs)]
pub enum Width {
    Word = 0x00,
    Half = 0x08,
    Byte = 0x10,
    Double = 0x18,
}

/// A BPF helper for tc programs. The discriminant is its ID; bpf-helpers(7) describes its arguments (`R1` to `R5`) and
/// its result (`R0`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub enum Helper {
    /// `bpf_skb_store_bytes`
    SkbStoreBytes = 9,
    /// `bpf_l3_csum_replace`
    L3CsumReplace = 10,
    /// `bpf_redirect`
    Redirect = 23,
    /// `bpf_csum_diff`
    CsumDiff = 28,
    /// `bpf_skb_change_tail`
    SkbChangeTail = 38,
    /// `bpf_skb_change_head`
    SkbChangeHead = 43,
    /// `bpf_fib_lookup`
    FibLookup = 69,
    /// `bpf_redirect_neigh`
    RedirectNeigh = 152,
    /// `bpf_clone_redirect`
    CloneRedirect = 13,
    /// `bpf_skb_load_bytes`
    SkbLoadBytes = 26,
    /// `bpf_skb_change_type`
    SkbChangeType = 32,
    /// `bpf_sk_lookup_tcp`
    SkLookupTcp = 84,
    /// `bpf_sk_lookup_udp`
    SkLookupUdp = 85,
    /// `bpf_sk_release`
    SkRelease = 86,
}

/// A forward jump whose target isn't set yet.
#[derive(Debug)]
#[must_use]
pub struct Jump(usize);

/// Builds an eBPF program.
#[derive(Debug, Default)]
pub struct Assembler(Vec<u64>);

impl Assembler {
    /// Starts a program that first saves the packet context in `R6`, where packet loads expect it.
    pub fn new() -> Assembler {
        let mut assembler = Assembler::default();
        assembler.apply(Arithmetic::Set, Register::R6, Register::R1);
        assembler
    }

    fn push(&mut self, code: u8, to: u8, from: u8, offset: i16, value: i32) {
        let bytes = [
            u64::from(code),
            u64::from(from << 4 | to) << 8,
            u64::from(offset.cast_unsigned()) << 16,
            u64::from(value.cast_unsigned()) << 32,
        ];
        self.0.push(bytes.iter().sum());
    }

    fn push_with(&mut self, code: u8, to: Register, operand: Operand) {
        // Marks the operand as a register.
        const FROM_REGISTER: u8 = 0x08;
        match operand {
            Operand::Register(from) => self.push(code | FROM_REGISTER, to as u8, from as u8, 0, 0),
            Operand::Value(value) => self.push(code, to as u8, 0, 0, value),
        }
    }

    /// `to = to operation operand`
    pub fn apply(&mut self, operation: Arithmetic, to: Register, operand: impl Into<Operand>) {
        self.push_with(operation as u8, to, operand.into());
    }

    fn set_wide(&mut self, to: Register, from: u8, low: u32, high: u32) {
        self.push(0x18, to as u8, from, 0, low.cast_signed());
        self.push(0, 0, 0, 0, high.cast_signed());
    }

    /// `to = value`
    pub fn set(&mut self, to: Register, value: u64) {
        self.set_wide(to, 0, (value & 0xffff_ffff) as u32, (value >> 32) as u32);
    }

    /// Sets `to` to the address of the word `index`.
    pub fn address(&mut self, to: Register, words: &SharedWords, index: usize) {
        // There are fewer than 2^19 words.
        let offset = (index * WORD_LEN) as u32;
        self.set_wide(to, PSEUDO_MAP_VALUE, words.map.as_fd().as_raw_fd().cast_unsigned(), offset);
    }

    /// `to = base[index]`, for 64-bit words.
    pub fn load(&mut self, to: Register, base: Register, index: i16) {
        self.push(0x79, to as u8, base as u8, index * WORD_LEN as i16, 0);
    }

    /// `base[index] = from`, for 64-bit words.
    pub fn store(&mut self, base: Register, index: i16, from: Register) {
        self.push(0x7b, base as u8, from as u8, index * WORD_LEN as i16, 0);
    }

    /// Atomic `base[index] += from`, for 64-bit words.
    pub fn add_to(&mut self, base: Register, index: i16, from: Register) {
        self.push(0xdb, base as u8, from as u8, index * WORD_LEN as i16, 0x00);
    }

    /// Atomic `base[index] |= from`, for 64-bit words.
    pub fn or_to(&mut self, base: Register, index: i16, from: Register) {
        self.push(0xdb, base as u8, from as u8, index * WORD_LEN as i16, 0x40);
    }

    /// Loads the value at `base + offset` (in bytes) into `to`, zero-extended.
    pub fn load_memory(&mut self, width: Width, to: Register, base: Register, offset: i16) {
        self.push(0x61 | width as u8, to as u8, base as u8, offset, 0);
    }

    /// Stores the low bits of `operand` at `base + offset` (in bytes).
    pub fn store_memory(&mut self, width: Width, base: Register, offset: i16, operand: impl Into<Operand>) {
        match operand.into() {
            Operand::Register(from) => self.push(0x63 | width as u8, base as u8, from as u8, offset, 0),
            Operand::Value(value) => self.push(0x62 | width as u8, base as u8, 0, offset, value),
        }
    }

    /// Calls a BPF helper, which clobbers `R0` to `R5`.
    pub fn call(&mut self, helper: Helper) {
        self.call_by_id(helper as i32);
    }

    /// Ends an ingress program by passing the packet to the peer of the veth with this index, whatever its MTU.
    pub fn redirect_to_peer(&mut self, veth: u32) {
        self.apply(Arithmetic::Set, Register::R1, veth.cast_signed());
        self.apply(Arithmetic::Set, Register::R2, 0);
        self.call_by_id(REDIRECT_PEER);
        self.finish_with_result();
    }

    fn call_by_id(&mut self, helper: i32) {
        self.push(0x85, 0, 0, 0, helper);
    }

    /// Loads packet data at `offset`, plus the value of `base` if given, into `R0`. If the packet is too short, the
    /// program exits with 0.
    pub fn load_packet(&mut self, size: Size, base: Option<Register>, offset: i32) {
        match base {
            None => self.push(0x20 | size as u8, 0, 0, 0, offset),
            Some(base) => self.push(0x40 | size as u8, 0, base as u8, 0, offset),
        }
    }

    /// Loads a field of `struct __sk_buff` into `to`. Needs the packet context in `R6`.
    pub fn load_field(&mut self, to: Register, field: SkbField) {
        self.push(0x61, to as u8, Register::R6 as u8, field as i16, 0);
    }

    /// Calls `bpf_skb_load_bytes`: copies `R4` bytes of the packet, from `offset` on, to the address in `R3`. The
    /// verifier must know that `R4` is at least 1. `R0` becomes 0 on success. For cgroup programs, which can't use
    /// [`Assembler::load_packet`].
    pub fn copy_packet(&mut self, offset: i32) {
        self.apply(Arithmetic::Set, Register::R1, Register::R6);
        self.apply(Arithmetic::Set, Register::R2, offset);
        self.call_by_id(SKB_LOAD_BYTES);
    }

    /// Adds the result of [`Helper::CsumDiff`] in `R0` to the TCP or UDP checksum at `offset` (`bpf_l4_csum_replace`).
    pub fn adjust_transport_checksum(&mut self, offset: i32) {
        self.apply(Arithmetic::Set, Register::R1, Register::R6);
        self.apply(Arithmetic::Set, Register::R2, offset);
        self.apply(Arithmetic::Set, Register::R3, 0);
        self.apply(Arithmetic::Set, Register::R4, Register::R0);
        self.apply(Arithmetic::Set, Register::R5, 0);
        self.call_by_id(L4_CSUM_REPLACE);
    }

    /// Converts the low 32 bits of a register to network byte order, and clears the others.
    pub fn swap_word(&mut self, register: Register) {
        self.push(0xdc, register as u8, 0, 0, 32);
    }

    /// Loads the cookie (SO_COOKIE) of the packet's socket into `R0`.
    pub fn load_cookie(&mut self) {
        self.apply(Arithmetic::Set, Register::R1, Register::R6);
        self.call_by_id(GET_SOCKET_COOKIE);
    }

    /// Loads CLOCK_MONOTONIC, in nanoseconds, into `R0`.
    pub fn load_clock(&mut self) {
        self.call_by_id(KTIME_GET_NS);
    }

    /// Emits a conditional jump. Set its target with [`Assembler::patch_jumps`].
    pub fn jump_if(&mut self, condition: Condition, left: Register, right: impl Into<Operand>) -> Jump {
        self.push_with(condition as u8, left, right.into());
        Jump(self.0.len() - 1)
    }

    /// Emits an unconditional jump. Set its target with [`Assembler::patch_jumps`].
    pub fn jump(&mut self) -> Jump {
        self.push(0x05, 0, 0, 0, 0);
        Jump(self.0.len() - 1)
    }

    /// Makes the next instruction the target of these jumps.
    pub fn patch_jumps(&mut self, jumps: impl IntoIterator<Item = Jump>) {
        for Jump(at) in jumps {
            // Programs have far fewer than 32,768 instructions.
            let distance = (self.0.len() - at - 1) as u64;
            self.0[at] |= distance << 16;
        }
    }

    /// Emits an exit with the result `value`.
    pub fn finish(&mut self, value: i32) {
        self.apply(Arithmetic::Set, Register::R0, value);
        self.push(0x95, 0, 0, 0, 0);
    }

    /// Emits an exit with the result in `R0`.
    pub fn finish_with_result(&mut self) {
        self.push(0x95, 0, 0, 0, 0);
    }

    /// Loads the program as a tc classifier, which returns a `TC_ACT_*` of linux/pkt_cls.h.
    ///
    /// Some helpers, such as [`Helper::FibLookup`], require a GPL-compatible licence. The program therefore declares
    /// "Dual MIT/GPL", the only spelling of MIT that the kernel recognises.
    ///
    /// # Errors
    /// As [`Assembler::load_filter`]; also EPERM without CAP_NET_ADMIN.
    pub fn load_classifier(&self) -> io::Result<Classifier> {
        self.load_as(BPF_PROG_TYPE_SCHED_CLS).map(Classifier)
    }

    /// Loads the program as a socket filter, which returns the number of bytes of the packet to keep.
    ///
    /// # Errors
    /// As bpf(2); EPERM without CAP_BPF. The message includes the end of the verifier's log.
    pub fn load_filter(&self) -> io::Result<Filter> {
        self.load_as(BPF_PROG_TYPE_SOCKET_FILTER).map(Filter)
    }

    /// Attaches the program to the root cgroup until the returned value is dropped. It runs on every IP packet that a
    /// socket in this cgroup namespace sends or is about to receive, and returns 1 to pass the packet or 0 to drop it.
    ///
    /// # Errors
    /// As bpf(2); EPERM without CAP_BPF and CAP_NET_ADMIN; ENODEV if the kernel lacks cgroup v2.
    pub fn attach_to_sockets(&self) -> io::Result<Attached> {
        Attached::new(&self.load_as(BPF_PROG_TYPE_CGROUP_SKB)?)
    }

    fn load_as(&self, kind: bpf_prog_type) -> io::Result<Program> {
        let code = aya_obj::copy_instructions(self.0.as_bytes()).map_err(io::Error::other)?;
        Program::load("", kind, 0, &code)
    }
}

impl Assembler {
    /// Gives the packet migd's mark, or none. Clobbers `R0`.
    pub fn set_marked(&mut self, is_marked: bool) {
        self.apply(Arithmetic::Set, Register::R0, if is_marked { MARK } else { 0 });
        self.store_memory(Width::Word, Register::R6, SKB_MARK, Register::R0);
    }

    /// Jumps if the packet has migd's mark. Clobbers `R0`.
    pub fn jump_if_marked(&mut self) -> Jump {
        self.load_memory(Width::Word, Register::R0, Register::R6, SKB_MARK);
        self.jump_if(Condition::Equal, Register::R0, MARK)
    }

    /// Sets `to` to the frame pointer plus `offset`.
    pub fn stack_address(&mut self, to: Register, offset: i16) {
        self.apply(Arithmetic::Set, to, Register::R10);
        self.apply(Arithmetic::Add, to, i32::from(offset));
    }

    /// `to /= divisor`, unsigned.
    pub fn divide(&mut self, to: Register, divisor: i32) {
        self.push(0x37, to as u8, 0, 0, divisor);
    }

    /// Looks up the TCP socket for the `struct bpf_sock_tuple` at `R2`, which has `R3` bytes, in the packet's namespace.
    /// Jumps if there is none. Otherwise `R0` points to it, and it must be released.
    pub fn look_up_tcp(&mut self) -> Jump {
        self.apply(Arithmetic::Set, Register::R1, Register::R6);
        self.apply(Arithmetic::Set, Register::R4, -1);
        self.apply(Arithmetic::Set, Register::R5, 0);
        self.call_by_id(SKC_LOOKUP_TCP);
        self.jump_if(Condition::Equal, Register::R0, 0)
    }
}

impl Assembler {
    /// Selects this very socket, not another of its `SO_REUSEPORT` group, and releases the reference. Calls must preserve the register.
    pub fn select_socket(&mut self, socket: Register) {
        self.apply(Set, R1, R6);
        self.apply(Set, R2, socket);
        self.apply(Set, R3, BPF_SK_LOOKUP_F_NO_REUSEPORT);
        self.call_by_id(SK_ASSIGN);
        self.apply(Set, R1, socket);
        self.call(Helper::SkRelease);
    }

    /// Attaches the program to the calling thread's network namespace. It returns 0 to refuse the connection, and otherwise 1.
    ///
    /// # Errors
    /// As bpf(2).
    pub fn attach_to_socket_lookup(&self) -> io::Result<Link> {
        self.load_as(BPF_PROG_TYPE_SK_LOOKUP)?.attach_to_socket_lookup()
    }
}

impl Assembler {
    /// Looks up the key at this offset from the frame pointer. `R0` becomes the address of the value, or 0.
    pub fn look_up<const N: usize>(&mut self, map: &Map<N>, key: i16) {
        self.set_wide(Register::R1, BPF_PSEUDO_MAP_FD, map.0.as_fd().as_raw_fd().cast_unsigned(), 0);
        self.stack_address(Register::R2, key);
        self.call_by_id(MAP_LOOKUP_ELEM);
    }
}

/// Emits code for a tc ingress hook that makes the listener in `socket` take the packet as the final ACK of a handshake.
/// `attributes` must point `R3` to a `struct bpf_tcp_req_attrs`. The jumps are taken if the socket doesn't listen.
///
/// # Errors
/// As [`check`](crate::net::kernel_tcp::check).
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
    code.push(0x85, 0, BPF_PSEUDO_KFUNC_CALL, 0, crate::net::kernel_tcp::handshake_function()?.cast_signed());
    // The result has 32 bits.
    code.swap_word(R0);
    Ok([is_remnant, code.jump_if(NotEqual, R0, 0)])
}
