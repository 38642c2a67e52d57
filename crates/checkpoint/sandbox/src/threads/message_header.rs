//! Reads the `struct msghdr` of a thread's sendmsg(2) or recvmsg(2).

use std::io;

use sys::memory::vm;
use sys::{Pid, libc};

/// Offsets in `struct msghdr`.
pub(super) const MSG_IOV: u64 = 16;
pub(super) const MSG_IOVLEN: u64 = 24;
pub(super) const MSG_CONTROL: u64 = 32;
pub(super) const MSG_CONTROLLEN: u64 = 40;
pub(super) const MSG_FLAGS: u64 = 48;

/// A `struct msghdr` in a process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub address: u64,
    pub iovecs: (u64, u64),
    pub control: u64,
    pub control_bytes: u64,
    flags: u64,
}

impl Header {
    pub fn read(pid: Pid, address: u64) -> io::Result<Header> {
        let mut bytes = [0; size_of::<libc::msghdr>()];
        vm::read_exact(pid, address, &mut bytes)?;
        let [list, count, control, control_bytes, flags] =
            [MSG_IOV, MSG_IOVLEN, MSG_CONTROL, MSG_CONTROLLEN, MSG_FLAGS]
                .map(|at| u64::from_ne_bytes(bytes.as_chunks().0[at as usize / 8]));
        Ok(Header { address, iovecs: (list, count), control, control_bytes, flags })
    }

    /// Whether the call has received descriptors, or has had no room for them. Linux ends it then, even with
    /// `MSG_WAITALL`.
    pub fn has_descriptors(&self, pid: Pid) -> io::Result<bool> {
        const SCM_PIDFD: i32 = 4;
        const CONTROL_LIMIT: u64 = 4096;
        let mut control = vec![0; self.control_bytes.min(CONTROL_LIMIT) as usize];
        vm::read_exact(pid, self.control, &mut control)?;
        let kinds = [libc::SCM_RIGHTS, SCM_PIDFD].map(|kind| [libc::SOL_SOCKET, kind].map(i32::to_ne_bytes));
        let mut rest = control.as_chunks::<8>().0;
        // `struct cmsghdr` has the message's length, and then its level and type.
        while let [length, kind, ..] = rest {
            if kinds.iter().any(|wanted| wanted.as_flattened() == kind) {
                return Ok(true);
            }
            rest = rest.get(usize::from_ne_bytes(*length).div_ceil(8).max(2)..).unwrap_or_default();
        }
        Ok(self.flags & libc::MSG_CTRUNC as u64 != 0)
    }
}
