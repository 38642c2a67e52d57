//! Takes setsockopt(2) calls on chosen sockets from a cgroup eBPF program, without making their callers wait.
//!
//! The program checks the value, queues it in a ring buffer, and returns success in the kernel's place. If the ring is
//! full, it *spills* the value into the socket's own storage, so no call fails or is lost. It runs for the sockets that
//! the cgroup's processes have created, whichever process uses them.

mod ring;

use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{Ordering, fence};

use super::ebpf::Arithmetic::{Add, Set, Subtract};
use super::ebpf::Condition::{AnyBit, AtLeast, Equal, Greater, NotEqual};
use super::ebpf::Register::{R0, R1, R2, R3, R4, R6, R7, R8, R10};
use super::ebpf::{
    Assembler, BPF_CGROUP_SETSOCKOPT, BPF_MAP_CREATE, BPF_PROG_TYPE_CGROUP_SOCKOPT, Link, SharedWords, Width, bpf,
};
use crate::errno::check;
use ring::Ring;

// linux/bpf.h
const BPF_MAP_LOOKUP_ELEM: libc::c_int = 1;
const BPF_MAP_UPDATE_ELEM: libc::c_int = 2;
const BPF_BTF_LOAD: libc::c_int = 18;
const BPF_MAP_TYPE_SK_STORAGE: u32 = 24;
const BPF_F_NO_PREALLOC: u32 = 1;
const BPF_PSEUDO_MAP_FD: u8 = 1;
const BPF_RB_NO_WAKEUP: i32 = 1;
const BPF_RB_FORCE_WAKEUP: i32 = 2;
const SK_STORAGE_GET: i32 = 107;
const RINGBUF_OUTPUT: i32 = 130;
const SET_RETVAL: i32 = 187;
// Offsets in `struct bpf_sockopt`, which begins with pointers to the socket, the value and its end.
const LEVEL: i16 = 24;
const NAME: i16 = 28;
const LENGTH: i16 = 32;

/// The number of options that a hook takes.
pub const OPTIONS: usize = 4;
/// A socket's tag, and for each option its spilled value plus one, or zero.
type Storage = [u64; 1 + OPTIONS];

// The shared words.
const IS_POLLED: usize = 0;
const HAS_SPILLED: usize = 1;

/// An `int` option: its level, its name, and the values that don't fail with EINVAL.
pub type HookedOption = (i32, i32, RangeInclusive<u32>);

/// A socket's tag, the index of one of its options, and the new value.
pub type Change = (u64, usize, u32);

/// An attached program. Its descriptor becomes readable when a call is queued, unless it [is polled](Self::set_polled).
#[derive(Debug)]
pub struct OptionHook {
    storage: OwnedFd,
    ring: Ring,
    shared: SharedWords,
    link: Option<Link>,
}

impl OptionHook {
    /// Attaches a program to the directory of a cgroup (v2).
    ///
    /// # Errors
    /// As bpf(2).
    pub fn attach(cgroup: BorrowedFd<'_>, options: &[HookedOption; OPTIONS]) -> io::Result<OptionHook> {
        let mut hook = OptionHook { storage: storage()?, ring: Ring::new()?, shared: SharedWords::new(2)?, link: None };
        let program = hook.program(options).load_as(BPF_PROG_TYPE_CGROUP_SOCKOPT)?;
        hook.link = Some(Link::new(program.as_fd(), number(cgroup), BPF_CGROUP_SETSOCKOPT)?);
        Ok(hook)
    }

    /// Takes a socket's calls from now on, and reports them under `tag`, which must not be zero.
    ///
    /// # Errors
    /// As bpf(2).
    pub fn add(&self, socket: BorrowedFd<'_>, tag: u64) -> io::Result<()> {
        let mut storage = Storage::default();
        storage[0] = tag;
        self.access(BPF_MAP_UPDATE_ELEM, socket, &mut storage)
    }

    /// Returns the queued calls in order, and whether later ones were spilled.
    pub fn take(&mut self) -> (Vec<Change>, bool) {
        let has_spilled = self.shared.words()[HAS_SPILLED].swap(0, Ordering::SeqCst) != 0;
        let calls = self.ring.drain().into_iter().filter(|[tag, ..]| *tag != 0);
        (calls.map(|[tag, index, value]| (tag, index as usize, value as u32)).collect(), has_spilled)
    }

    /// Returns the options of a socket whose latest call was spilled.
    ///
    /// # Errors
    /// ENOENT if the socket wasn't added.
    pub fn spilled(&self, socket: BorrowedFd<'_>) -> io::Result<Vec<Change>> {
        let mut storage = Storage::default();
        self.access(BPF_MAP_LOOKUP_ELEM, socket, &mut storage)?;
        let [tag, values @ ..] = storage;
        Ok((0..).zip(values).filter_map(|(index, value)| Some((tag, index, value.checked_sub(1)? as u32))).collect())
    }

    /// Turns the wake-ups off, which cost more than a call, or on again. Then [take](Self::take) the earlier calls.
    pub fn set_polled(&self, is_polled: bool) {
        self.shared.words()[IS_POLLED].store(is_polled.into(), Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    fn access(&self, command: libc::c_int, socket: BorrowedFd<'_>, storage: &mut Storage) -> io::Result<()> {
        let key = socket.as_raw_fd();
        let [key, value] = [(&raw const key).expose_provenance(), storage.as_mut_ptr().expose_provenance()];
        let attributes = [number(self.storage.as_fd()) as usize, key, value, 0];
        // SAFETY: the key and the value have the map's sizes, and outlive the call.
        check(unsafe { libc::syscall(libc::SYS_bpf, command, &raw const attributes, size_of_val(&attributes)) })
            .map(drop)
    }

    /// `R7` points to the socket's storage, and `R8` holds the value.
    fn program(&self, options: &[HookedOption]) -> Assembler {
        let (mut code, mut invalid) = (Assembler::new(), Vec::new());
        code.set_wide(R1, BPF_PSEUDO_MAP_FD, number(self.storage.as_fd()), 0);
        code.load(R2, R6, 0);
        [R3, R4].into_iter().for_each(|register| code.apply(Set, register, 0));
        code.call_by_id(SK_STORAGE_GET);
        let other_socket = code.jump_if(Equal, R0, 0);
        code.apply(Set, R7, R0);
        for (index, (level, name, range)) in (0..).zip(options) {
            let other_option = [(LEVEL, *level), (NAME, *name)].map(|(field, wanted)| {
                code.load_memory(Width::Word, R0, R6, field);
                code.jump_if(NotEqual, R0, wanted)
            });
            code.load_memory(Width::Word, R0, R6, LENGTH);
            code.apply(Set, R1, 4);
            invalid.push(code.jump_if(Greater, R1, R0));
            code.load(R2, R6, 1);
            code.load(R3, R6, 2);
            code.apply(Set, R1, R2);
            code.apply(Add, R1, 4);
            invalid.push(code.jump_if(Greater, R1, R3));
            code.load_memory(Width::Word, R8, R2, 0);
            code.apply(Set, R0, R8);
            code.apply(Subtract, R0, range.start().cast_signed());
            code.set(R1, (range.end() - range.start()).into());
            invalid.push(code.jump_if(Greater, R0, R1));
            self.queue(&mut code, index);
            // This length keeps the call from the kernel's own handler.
            finish_with_length(&mut code, -1);
            code.patch_jumps(other_option);
        }
        code.patch_jumps([other_socket]);
        // Before Linux 6.5, a value of over a page fails unless its length is reset, which means "unchanged".
        code.load_memory(Width::Word, R0, R6, LENGTH);
        code.apply(Set, R1, 4096);
        let usual = [code.jump_if(AtLeast, R1, R0), code.jump_if(AnyBit, R0, i32::MIN)];
        finish_with_length(&mut code, 0);
        code.patch_jumps(usual);
        code.finish(1);
        code.patch_jumps(invalid);
        code.apply(Set, R1, -libc::EINVAL);
        code.call_by_id(SET_RETVAL);
        code.finish(0);
        code
    }

    /// Emits code that queues or spills a value. The socket's lock orders its calls.
    fn queue(&self, code: &mut Assembler, index: i16) {
        let output = |code: &mut Assembler, flags: i32| {
            code.store(R10, -3, R0);
            code.set_wide(R1, BPF_PSEUDO_MAP_FD, number(self.ring.map.as_fd()), 0);
            code.apply(Set, R2, R10);
            code.apply(Add, R2, -24);
            code.apply(Set, R3, 24);
            code.apply(Set, R4, flags);
            code.call_by_id(RINGBUF_OUTPUT);
        };
        code.store_memory(Width::Double, R7, 8 * (1 + index), 0);
        code.store_memory(Width::Double, R10, -16, i32::from(index));
        code.store(R10, -1, R8);
        code.load(R0, R7, 0);
        output(code, BPF_RB_NO_WAKEUP);
        let is_queued = code.jump_if(Equal, R0, 0);
        code.apply(Add, R8, 1);
        code.store(R7, 1 + index, R8);
        code.address(R1, &self.shared, HAS_SPILLED);
        code.or_to(R1, 0, R8);
        code.patch_jumps([is_queued]);
        // The flag is read last, so that the consumer can't miss a call. The wake-up is a record without a tag.
        code.address(R0, &self.shared, IS_POLLED);
        code.load(R0, R0, 0);
        let is_polled = code.jump_if(NotEqual, R0, 0);
        output(code, BPF_RB_FORCE_WAKEUP);
        code.patch_jumps([is_polled]);
    }
}

impl AsFd for OptionHook {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ring.map.as_fd()
    }
}

fn finish_with_length(code: &mut Assembler, length: i32) {
    code.apply(Set, R0, length);
    code.store_memory(Width::Word, R6, LENGTH, R0);
    code.finish(1);
}

/// Creates the map of socket storage, which the kernel accepts only with BTF types (Documentation/bpf/btf.rst).
fn storage() -> io::Result<OwnedFd> {
    const BYTES: u32 = size_of::<Storage>() as u32;
    // Magic and version, the header's length, and the offset and length of the types and of the strings.
    let header = [0x0001_eb9f, 24, 0, 40, 40, 4];
    // Type 1 is a signed integer of 32 bits, and type 2 an array of those.
    let (int, array) = ([1, 1 << 24, 4, 1 << 24 | 32], [0, 3 << 24, 0, 1, 1, BYTES / 4]);
    let types = [&header[..], &int, &array, &[u32::from_ne_bytes(*b"\0fd\0")]].concat();
    let btf = bpf(BPF_BTF_LOAD, &[types.as_ptr().expose_provenance(), 0, size_of_val(types.as_slice())])?;
    let mut attributes = [0; 15];
    attributes[..5].copy_from_slice(&[BPF_MAP_TYPE_SK_STORAGE, 4, BYTES, 0, BPF_F_NO_PREALLOC]);
    attributes[12..].copy_from_slice(&[number(btf.as_fd()), 1, 2]);
    bpf(BPF_MAP_CREATE, &attributes)
}

fn number(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd().cast_unsigned()
}
