//! Obtains a userfaultfd for another process's memory, which only that process can create.

use std::io;
use std::os::fd::OwnedFd;

use sys::libc;
use sys::ptrace::Stopped;
use sys::tape::{Region, Tape};

use crate::error::{Error, Result};
use crate::memory::{REGION_AT, TrackedProcess};
use crate::process::freeze;
use crate::sandbox::Inside;

/// Briefly stops a process, has it create a userfaultfd, and duplicates that. Returns `None` if the process's fd table
/// is full or the kernel lacks userfaultfd.
pub(super) fn inject(inside: &Inside, process: TrackedProcess) -> Result<Option<OwnedFd>> {
    let number = process.process;
    let failed = |what: &'static str| move |error: io::Error| Error::process(number, what, error);
    // Dropping `all` resumes every process that was stopped.
    let mut all = freeze::stop(inside, Some(number))?;
    let frozen = all.iter_mut().find(|frozen| frozen.process == number).ok_or(Error::Gone)?;
    let leader = frozen.leader()?;
    let region = Region::install(leader, REGION_AT, true).map_err(failed("mapping pages to run calls in"))?;
    let made = (|| {
        let there = match userfaultfd(leader, region) {
            Ok(there) => there,
            Err(error) if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENOSYS)) => return Ok(None),
            Err(error) => return Err(error),
        };
        let here = sys::process::fetch_descriptor(process.pid, there);
        let mut tape = Tape::new();
        tape.require(libc::SYS_close, &[there.into()]);
        tape.run(leader, region)?;
        here.map(Some)
    })();
    region.remove(leader).map_err(failed("taking our pages away"))?;
    made.map_err(failed("making a userfaultfd in it"))
}

/// Has a process create a userfaultfd, and returns its fd number in that process. If the process is at its soft
/// RLIMIT_NOFILE, the limit is raised temporarily.
fn userfaultfd(leader: &mut Stopped, region: Region) -> io::Result<i32> {
    let mut tape = Tape::new();
    let limits = tape.room(16);
    let resource = u64::from(libc::RLIMIT_NOFILE);
    tape.require(libc::SYS_prlimit64, &[0.into(), resource.into(), 0.into(), limits.into()]);
    let make = |tape: &mut Tape| tape.syscall(libc::SYS_userfaultfd, &[sys::uffd::CREATE_FLAGS.into()]);
    let made = make(&mut tape);
    let results = tape.run(leader, region)?;
    let (soft, hard) = (results.word(limits), results.word(limits.plus(8)));
    let made = match results.get(made) {
        Err(error) if error.raw_os_error() == Some(libc::EMFILE) && soft < hard => {
            let mut tape = Tape::new();
            let set = |tape: &mut Tape, soft: u64| {
                let limits = tape.data(&[soft, hard].map(u64::to_ne_bytes).concat());
                tape.require(libc::SYS_prlimit64, &[0.into(), resource.into(), limits.into(), 0.into()]);
            };
            set(&mut tape, hard);
            let made = make(&mut tape);
            set(&mut tape, soft);
            tape.run(leader, region)?.get(made)?
        }
        other => other?,
    };
    i32::try_from(made).map_err(io::Error::other)
}
