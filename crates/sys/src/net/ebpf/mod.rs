//! An eBPF assembler for packet programs, and an array map shared with them (bpf(2), linux/bpf.h).
//!
//! [`Assembler`] emits what a packet filter needs: packet loads, arithmetic, forward jumps, the clock, and access to
//! [`SharedWords`]. For programs that redirect packets it also supports the stack and calls of a [`Helper`]. It doesn't
//! check programs for safety: the kernel's verifier does.

mod device_filter;
mod idioms;
mod map;
mod socket_lookup;
pub(crate) mod tracepoint;

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

pub use self::device_filter::filter_devices;
pub(crate) use self::idioms::MARK;
pub use self::map::Map;
use crate::errno::owned;
use crate::namespaces;

pub(crate) const BPF_MAP_CREATE: libc::c_int = 0;
const BPF_PROG_LOAD: libc::c_int = 5;
pub(crate) const BPF_LINK_CREATE: libc::c_int = 28;
const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_F_MMAPABLE: u32 = 1 << 10;
const BPF_PROG_TYPE_SOCKET_FILTER: u32 = 1;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
const BPF_PROG_TYPE_CGROUP_SKB: u32 = 8;
pub(crate) const BPF_PROG_TYPE_RAW_TRACEPOINT: u32 = 17;
pub(crate) const BPF_PROG_TYPE_CGROUP_SOCKOPT: u32 = 25;
pub(crate) const BPF_CGROUP_SETSOCKOPT: u32 = 22;
const BPF_PROG_TYPE_TRACING: u32 = 26;
pub(crate) const BPF_TRACE_ITER: u32 = 28;
const BPF_PROG_TYPE_SK_LOOKUP: u32 = 30;
const BPF_SK_LOOKUP: u32 = 36;
const BPF_TCX_INGRESS: u32 = 46;
const BPF_CGROUP_INET_INGRESS: u32 = 0;
const BPF_CGROUP_INET_EGRESS: u32 = 1;
/// `BPF_PSEUDO_MAP_VALUE`: as the source register of a 64-bit load, it loads the address of a map's value.
const PSEUDO_MAP_VALUE: u8 = 2;
const KTIME_GET_NS: i32 = 5;
const L4_CSUM_REPLACE: i32 = 11;
const SKB_LOAD_BYTES: i32 = 26;
const GET_SOCKET_COOKIE: i32 = 46;
const REDIRECT_PEER: i32 = 155;
const WORD_LEN: usize = 8;

/// The fields of `union bpf_attr` that create a map.
#[repr(C)]
struct MapAttributes {
    kind: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
    flags: u32,
}

/// The fields of `union bpf_attr` that load a program.
#[repr(C)]
struct ProgramAttributes {
    kind: u32,
    count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    /// Kernel version, flags, name and device.
    unused: [u32; 7],
    attach_kind: u32,
    /// BTF, function and line information.
    debugging: [u32; 9],
    attach_function: u32,
}

/// The fields of `union bpf_attr` that attach a program.
#[repr(C)]
struct LinkAttributes {
    program: u32,
    target: u32,
    kind: u32,
    flags: u32,
}

pub(crate) fn bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<OwnedFd> {
    // SAFETY: the kernel reads the attributes for their size; what they point to outlives the call.
    owned(unsafe { libc::syscall(libc::SYS_bpf, command, &raw const *attributes, size_of::<T>()) })
}

/// The IDs of the programs at a device's tcx ingress hook, which run before all tc filters. Empty before Linux 6.6.
pub fn tcx_programs(device: u32) -> Vec<u32> {
    const BPF_PROG_QUERY: libc::c_int = 16;
    /// The fields of `union bpf_attr` for a query. The kernel also writes to those that follow `count`.
    #[repr(C)]
    #[derive(Default)]
    struct Query {
        device: u32,
        kind: u32,
        flags: [u32; 2],
        ids: u64,
        count: u32,
        rest: [u32; 9],
    }
    // A hook holds at most 64 programs.
    let mut ids = vec![0_u32; 64];
    let address = ids.as_mut_ptr().expose_provenance() as u64;
    let mut query = Query { device, kind: BPF_TCX_INGRESS, ids: address, count: 64, ..Query::default() };
    // SAFETY: the kernel writes at most `count` IDs, and otherwise only within the structure.
    let result = unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_QUERY, &raw mut query, size_of::<Query>()) };
    ids.truncate(if result == 0 { query.count as usize } else { 0 });
    ids
}

/// An array of 64-bit words, initially zero, that eBPF programs and this process share through an mmapped map.
#[derive(Debug)]
pub struct SharedWords {
    map: OwnedFd,
    mapped: MappedWords,
}

impl SharedWords {
    /// Creates `count` words. All kernels allow up to 524,287 (4 MiB).
    ///
    /// # Errors
    /// As bpf(2) and mmap(2); EPERM without CAP_BPF.
    pub fn new(count: usize) -> io::Result<SharedWords> {
        let len = count * WORD_LEN;
        let value_size = u32::try_from(len).map_err(|_| io::Error::from_raw_os_error(libc::E2BIG))?;
        let attributes =
            MapAttributes { kind: BPF_MAP_TYPE_ARRAY, key_size: 4, value_size, max_entries: 1, flags: BPF_F_MMAPABLE };
        let map = bpf(BPF_MAP_CREATE, &attributes)?;
        let mapped = MappedWords::new(map.as_fd(), 0..count, libc::PROT_READ | libc::PROT_WRITE)?;
        Ok(SharedWords { map, mapped })
    }

    /// The words.
    pub fn words(&self) -> &[AtomicU64] {
        self.mapped.words()
    }
}

/// A mapping of a part of a map's memory.
#[derive(Debug)]
pub(crate) struct MappedWords {
    start: NonNull<AtomicU64>,
    count: usize,
}

// SAFETY: the mapping belongs to this value alone and may be used from any thread, as its words are atomic.
unsafe impl Send for MappedWords {}

impl MappedWords {
    pub fn new(map: BorrowedFd<'_>, words: Range<usize>, protection: libc::c_int) -> io::Result<MappedWords> {
        let (len, offset) = (words.len() * WORD_LEN, (words.start * WORD_LEN) as libc::off_t);
        // SAFETY: a new mapping at an address of the kernel's choice.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), len, protection, libc::MAP_SHARED, map.as_raw_fd(), offset) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(MappedWords { start: NonNull::new(start.cast()).ok_or_else(io::Error::last_os_error)?, count: words.len() })
    }

    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping has `count` words, aligned to a page, and lives as long as `self`; all access is atomic.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.count) }
    }
}

impl Drop for MappedWords {
    fn drop(&mut self) {
        // SAFETY: the mapping was made by `new` with this length, and nothing borrows it any more.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.count * WORD_LEN) };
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

    pub(crate) fn push(&mut self, code: u8, to: u8, from: u8, offset: i16, value: i32) {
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

    pub(crate) fn set_wide(&mut self, to: Register, from: u8, low: u32, high: u32) {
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
        self.set_wide(to, PSEUDO_MAP_VALUE, words.map.as_raw_fd().cast_unsigned(), offset);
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

    pub(crate) fn call_by_id(&mut self, helper: i32) {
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
        let program = self.load_as(BPF_PROG_TYPE_CGROUP_SKB)?;
        let root = namespaces::root_cgroup()?;
        let attach = |kind| Link::new(program.as_fd(), root.as_raw_fd().cast_unsigned(), kind);
        Ok(Attached { _links: [attach(BPF_CGROUP_INET_EGRESS)?, attach(BPF_CGROUP_INET_INGRESS)?] })
    }

    pub(crate) fn load_as(&self, kind: u32) -> io::Result<OwnedFd> {
        self.load_explained(kind, 0)
    }

    /// Loads the program for the iterator whose `bpf_iter_*` function has this BTF ID.
    pub(crate) fn load_iterator(&self, function: u32) -> io::Result<OwnedFd> {
        self.load_explained(BPF_PROG_TYPE_TRACING, function)
    }

    fn load_explained(&self, kind: u32, function: u32) -> io::Result<OwnedFd> {
        match self.load_with(kind, function, &mut []) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EACCES)) => {
                let mut log = vec![0; 256 << 10];
                // The second attempt fails for the same reason, and fills the log.
                drop(self.load_with(kind, function, &mut log));
                let end = log.iter().position(|&byte| byte == 0).unwrap_or(log.len());
                let log = String::from_utf8_lossy(&log[..end]);
                let last: Vec<&str> = log.lines().rev().take(4).collect();
                Err(io::Error::new(error.kind(), format!("{error}: {}", last.join(" < "))))
            }
            result => result,
        }
    }

    fn load_with(&self, kind: u32, attach_function: u32, log: &mut [u8]) -> io::Result<OwnedFd> {
        let attributes = ProgramAttributes {
            kind,
            count: u32::try_from(self.0.len()).map_err(|_| io::Error::from_raw_os_error(libc::E2BIG))?,
            instructions: self.0.as_ptr().addr() as u64,
            license: if matches!(kind, BPF_PROG_TYPE_SCHED_CLS | BPF_PROG_TYPE_RAW_TRACEPOINT | BPF_PROG_TYPE_TRACING) {
                c"Dual MIT/GPL"
            } else {
                c"Apache-2.0"
            }
            .as_ptr()
            .addr() as u64,
            unused: [0; 7],
            attach_kind: match kind {
                BPF_PROG_TYPE_CGROUP_SOCKOPT => BPF_CGROUP_SETSOCKOPT,
                BPF_PROG_TYPE_TRACING => BPF_TRACE_ITER,
                BPF_PROG_TYPE_SK_LOOKUP => BPF_SK_LOOKUP,
                _ => 0,
            },
            debugging: [0; 9],
            attach_function,
            log_level: u32::from(!log.is_empty()),
            log_size: u32::try_from(log.len()).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?,
            log: if log.is_empty() { 0 } else { log.as_mut_ptr().addr() as u64 },
        };
        bpf(BPF_PROG_LOAD, &attributes)
    }
}

/// A loaded socket filter.
#[derive(Debug)]
pub struct Filter(OwnedFd);

impl AsFd for Filter {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A loaded classifier; [`crate::net::netlink::Netlink::attach_classifier`] makes a device use it.
#[derive(Debug)]
pub struct Classifier(OwnedFd);

impl Classifier {
    /// Appends the program to the tcx egress hook of a device in the caller's network namespace.
    ///
    /// # Errors
    /// As bpf(2); EINVAL before Linux 6.6.
    pub fn attach_to_egress(&self, device: u32) -> io::Result<Link> {
        const BPF_TCX_EGRESS: u32 = 47;
        Link::new(self.as_fd(), device, BPF_TCX_EGRESS)
    }

    /// As [`Classifier::attach_to_egress`], for the ingress hook.
    pub fn attach_to_ingress(&self, device: u32) -> io::Result<Link> {
        Link::new(self.as_fd(), device, BPF_TCX_INGRESS)
    }
}

/// Keeps a program attached.
#[derive(Debug)]
#[must_use]
pub struct Link {
    _link: OwnedFd,
}

impl Link {
    pub(crate) fn new(program: BorrowedFd<'_>, target: u32, kind: u32) -> io::Result<Link> {
        let program = program.as_raw_fd().cast_unsigned();
        Ok(Link { _link: bpf(BPF_LINK_CREATE, &LinkAttributes { program, target, kind, flags: 0 })? })
    }
}

impl AsFd for Classifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A program that the kernel runs on the packets of sockets, until this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct Attached {
    _links: [Link; 2],
}
