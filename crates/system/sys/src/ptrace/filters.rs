//! Reads the seccomp filters of a traced thread.

use std::io;

use super::{Stopped, request};
use crate::process::seccomp::{Instruction, Program};

const PTRACE_SECCOMP_GET_FILTER: u32 = 0x420c;
const PTRACE_SECCOMP_GET_METADATA: u32 = 0x420d;

impl Stopped {
    /// Whether the thread has a seccomp filter with this index. The oldest filter has index 0.
    pub fn has_filter(&self, number: usize) -> io::Result<bool> {
        match request(PTRACE_SECCOMP_GET_FILTER, self.thread, number, 0) {
            // The thread has fewer filters, or none.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINVAL)) => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// The seccomp filter with this index, and its SECCOMP_FILTER_FLAG_* bits. The oldest filter has index 0; `None` if
    /// the index is out of range.
    pub fn filter(&self, number: usize) -> io::Result<Option<(Program, u64)>> {
        let length = match request(PTRACE_SECCOMP_GET_FILTER, self.thread, number, 0) {
            Ok(length) => usize::try_from(length).map_err(io::Error::other)?,
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => return Ok(None),
            Err(error) => return Err(error),
        };
        let empty = libc::sock_filter { code: 0, jt: 0, jf: 0, k: 0 };
        let mut code = vec![empty; length];
        // The length is still right: a filter never changes, and the thread is stopped.
        request(PTRACE_SECCOMP_GET_FILTER, self.thread, number, code.as_mut_ptr().addr())?;
        // struct seccomp_metadata: number and flags.
        let mut metadata = [number as u64, 0];
        let size = size_of_val(&metadata);
        request(PTRACE_SECCOMP_GET_METADATA, self.thread, size, metadata.as_mut_ptr().addr())?;
        let [_, flags] = metadata;
        let instructions = code.into_iter().map(|raw| Instruction {
            code: raw.code,
            jump_true: raw.jt,
            jump_false: raw.jf,
            operand: raw.k,
        });
        Ok(Some((Program::from(instructions.collect::<Vec<_>>()), flags)))
    }
}
