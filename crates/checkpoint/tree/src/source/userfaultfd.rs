//! Obtains a userfaultfd for another process's memory, which only that process can create.

use std::io;
use std::os::fd::OwnedFd;

use sys::inject::{Region, SyscallBatch};
use sys::ptrace::Stopped;
use sys::{Pid, libc};

/// Has a stopped process create a userfaultfd, and duplicates that. Returns `None` if the process's fd table is full or
/// the kernel lacks userfaultfd.
pub(super) fn inject(leader: &mut Stopped, region: Region, pid: Pid) -> io::Result<Option<OwnedFd>> {
    let remote = match userfaultfd(leader, region) {
        Ok(remote) => remote,
        Err(error) if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENOSYS)) => return Ok(None),
        Err(error) => return Err(error),
    };
    let local = sys::process::fetch_descriptor(pid, remote);
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_close, &[remote.into()]);
    batch.run(leader, region)?;
    local.map(Some)
}

/// Has a process create a userfaultfd, and returns its fd number in that process. If the process is at its soft
/// RLIMIT_NOFILE, the limit is raised temporarily.
fn userfaultfd(leader: &mut Stopped, region: Region) -> io::Result<i32> {
    let mut batch = SyscallBatch::new();
    let limits = batch.reserve(16);
    let resource = u64::from(libc::RLIMIT_NOFILE);
    batch.require(libc::SYS_prlimit64, &[0.into(), resource.into(), 0.into(), limits.into()]);
    let make =
        |batch: &mut SyscallBatch| batch.syscall(libc::SYS_userfaultfd, &[sys::memory::uffd::CREATE_FLAGS.into()]);
    let made = make(&mut batch);
    let results = batch.run(leader, region)?;
    let (soft, hard) = (results.word(limits), results.word(limits.plus(8)));
    let made = match results.get(made) {
        Err(error) if error.raw_os_error() == Some(libc::EMFILE) && soft < hard => {
            let mut batch = SyscallBatch::new();
            let set = |batch: &mut SyscallBatch, soft: u64| {
                let limits = batch.data(&[soft, hard].map(u64::to_ne_bytes).concat());
                batch.require(libc::SYS_prlimit64, &[0.into(), resource.into(), limits.into(), 0.into()]);
            };
            set(&mut batch, hard);
            let made = make(&mut batch);
            set(&mut batch, soft);
            batch.run(leader, region)?.get(made)?
        }
        other => other?,
    };
    i32::try_from(made).map_err(io::Error::other)
}
