//! Programs on the kernel's raw tracepoints. `R6` points to the tracepoint's arguments.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use super::Register::{self, R1, R2, R3, R10};
use super::{Arithmetic, Assembler, BPF_PROG_TYPE_RAW_TRACEPOINT, Width, bpf};
use crate::errno::check;

// linux/bpf.h
const BPF_OBJ_GET_INFO_BY_FD: libc::c_int = 15;
const BPF_RAW_TRACEPOINT_OPEN: libc::c_int = 17;
pub(crate) const GET_CURRENT_PID_TGID: i32 = 14;
const PROBE_READ_KERNEL: i32 = 113;
/// The position of `recursion_misses` in `struct bpf_prog_info`, in words.
const RECURSION_MISSES: usize = 26;

/// Keeps a program attached to a tracepoint.
#[derive(Debug)]
pub(crate) struct Tracepoint {
    program: OwnedFd,
    _link: OwnedFd,
}

impl Tracepoint {
    pub fn attach(name: &CStr, code: &Assembler) -> io::Result<Tracepoint> {
        let program = code.load_as(BPF_PROG_TYPE_RAW_TRACEPOINT)?;
        let link = bpf(BPF_RAW_TRACEPOINT_OPEN, &[name.as_ptr().expose_provenance(), program.as_raw_fd() as usize])
            .map_err(|error| io::Error::new(error.kind(), format!("tracepoint {name:?}: {error}")))?;
        Ok(Tracepoint { program, _link: link })
    }

    /// How often the kernel has skipped the program because it was already running on the CPU.
    pub fn misses(&self) -> io::Result<u64> {
        let mut info = [0u64; RECURSION_MISSES + 1];
        let mut attributes =
            [self.program.as_raw_fd() as usize | size_of_val(&info) << 32, (&raw mut info).expose_provenance()];
        let size = size_of_val(&attributes);
        // SAFETY: the kernel updates the attributes and writes at most the stated length to `info`, whose zeros
        // request no arrays.
        check(unsafe { libc::syscall(libc::SYS_bpf, BPF_OBJ_GET_INFO_BY_FD, &raw mut attributes, size) })?;
        Ok(info[RECURSION_MISSES])
    }
}

impl Assembler {
    /// Loads the word at the kernel address `base + offset`. Clobbers `R0` to `R5`, and the stack's fifth word.
    pub(crate) fn read_kernel(&mut self, to: Register, base: Register, offset: i32) {
        const SLOT: i16 = -40;
        self.stack_address(R1, SLOT);
        self.apply(Arithmetic::Set, R2, 8);
        self.apply(Arithmetic::Set, R3, base);
        self.apply(Arithmetic::Add, R3, offset);
        self.call_by_id(PROBE_READ_KERNEL);
        self.load_memory(Width::Double, to, R10, SLOT);
    }
}
