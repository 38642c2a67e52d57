//! Follows the pointers in a socket, with a program that calls `bpf_probe_read_kernel` on request.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::Ordering::Relaxed;

use crate::btf::Field;
use crate::errno::check;
use crate::net::ebpf::Register::{R0, R1, R2, R3, R7};
use crate::net::ebpf::{Assembler, BPF_PROG_TYPE_RAW_TRACEPOINT, Condition, SharedWords};

const BPF_PROG_RUN: libc::c_int = 10;
const GET_CURRENT_TASK: i32 = 35;
pub(super) const PROBE_READ_KERNEL: i32 = 113;
const CHUNK_BYTES: usize = 32 << 10;

// The shared words.
const ADDRESS: i16 = 0;
const LENGTH: i16 = 1;
const TASK: i16 = 2;
const DATA: usize = 3;

#[derive(Debug)]
pub(super) struct Memory {
    program: OwnedFd,
    shared: SharedWords,
}

impl Memory {
    pub fn load() -> io::Result<Memory> {
        let shared = SharedWords::new(DATA + CHUNK_BYTES / 8)?;
        let mut code = Assembler::new();
        code.address(R7, &shared, 0);
        code.call_by_id(GET_CURRENT_TASK);
        code.store(R7, TASK, R0);
        code.address(R1, &shared, DATA);
        code.load(R2, R7, LENGTH);
        code.load(R3, R7, ADDRESS);
        let too_long = code.jump_if(Condition::Greater, R2, CHUNK_BYTES as i32);
        code.call_by_id(PROBE_READ_KERNEL);
        code.finish_with_result();
        code.patch_jumps([too_long]);
        code.finish(-libc::E2BIG);
        Ok(Memory { program: code.load_as(BPF_PROG_TYPE_RAW_TRACEPOINT)?, shared })
    }

    /// The address of the `task_struct` of the thread that read last.
    pub fn last_task(&self) -> u64 {
        self.shared.words()[TASK as usize].load(Relaxed)
    }

    /// Reads a member of the structure at `base`.
    pub fn field(&self, base: u64, field: Field) -> io::Result<u64> {
        let bytes = self.bytes(base.wrapping_add(field.offset() as u64), field.len())?;
        Ok(bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }

    pub fn bytes(&self, address: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len);
        self.append(address, len, &mut bytes).map(|()| bytes)
    }

    pub fn append(&self, address: u64, len: usize, to: &mut Vec<u8>) -> io::Result<()> {
        let words = self.shared.words();
        for done in (0..len).step_by(CHUNK_BYTES) {
            let len = CHUNK_BYTES.min(len - done);
            words[ADDRESS as usize].store(address.wrapping_add(done as u64), Relaxed);
            words[LENGTH as usize].store(len as u64, Relaxed);
            // The program, and then its result.
            let mut attributes = [0; 20];
            attributes[0] = self.program.as_raw_fd();
            // SAFETY: the attributes contain no pointer, and the kernel writes only within them.
            check(unsafe {
                libc::syscall(libc::SYS_bpf, BPF_PROG_RUN, &raw mut attributes, size_of_val(&attributes))
            })?;
            if attributes[1] != 0 {
                return Err(io::Error::from_raw_os_error(-attributes[1]));
            }
            // SAFETY: the range is within the mapping. Only the program writes to it, and `Memory` isn't `Sync`.
            to.extend_from_slice(unsafe { std::slice::from_raw_parts(words[DATA..].as_ptr().cast(), len) });
        }
        Ok(())
    }
}
