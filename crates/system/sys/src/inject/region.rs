//! The scratch mapping in which a traced process runs injected system calls.

use std::io;
use std::sync::OnceLock;

use super::{PAGE, call_offset, code, read, succeed, tiles_offset, write};
use crate::Pid;
use crate::memory::vm::{self, Memory};
use crate::ptrace::{Call, Stopped};
use crate::{proc, process};

/// Pages mapped into a process for running a [`SyscallBatch`](super::SyscallBatch).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Region {
    /// First byte: the code page. The data pages follow.
    pub start: u64,
    /// Length in bytes, including the code page.
    pub length: u64,
}

impl Region {
    /// The default length of a region.
    pub const LENGTH: u64 = 64 * PAGE;

    /// Maps a region into the process of a stopped thread, with the `syscall` instruction of the process's vdso.
    ///
    /// The region starts at `at` if that range is free; otherwise the kernel chooses the address. If `hidden`, fork
    /// doesn't copy it. If the process's rlimits leave no room, they are raised for the duration of this call.
    pub fn install(thread: &mut Stopped, at: u64, hidden: bool) -> io::Result<Region> {
        let mut refusal = match Region::map(thread, at, hidden) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOMEM | libc::EAGAIN)) => error,
            other => return other,
        };
        let pid = thread.thread();
        let mut lifted = Vec::new();
        for resource in [libc::RLIMIT_AS, libc::RLIMIT_DATA, libc::RLIMIT_MEMLOCK] {
            let Ok((soft, hard)) = process::limit(pid, resource) else { continue };
            let Some(wanted) = soft.checked_add(2 * Region::LENGTH) else { continue };
            match process::set_limit(pid, resource, wanted, hard.max(wanted)) {
                Ok(()) => lifted.push((resource, soft, hard)),
                // Most processes have a hard RLIMIT_MEMLOCK but few reach it, so it is unlikely to be the cause.
                Err(_) if resource == libc::RLIMIT_MEMLOCK => {}
                Err(_) => {
                    refusal =
                        io::Error::other("the process is at its hard memory limit; give the daemon CAP_SYS_RESOURCE")
                }
            }
        }
        let mapped = Region::map(thread, at, hidden).map_err(|_| refusal);
        for (resource, soft, hard) in lifted {
            process::set_limit(pid, resource, soft, hard)?;
        }
        mapped
    }

    fn map(thread: &mut Stopped, at: u64, hidden: bool) -> io::Result<Region> {
        let instruction = vdso_call(thread.thread())?;
        let protection = (libc::PROT_READ | libc::PROT_WRITE) as u64;
        let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
        let length = Region::LENGTH;
        let mut map = |at: u64, flags: u64| {
            let arguments = [at, length, protection, flags, u64::MAX, 0];
            thread.call_at(instruction, libc::SYS_mmap, arguments).and_then(succeed)
        };
        let start = match map(at, flags | libc::MAP_FIXED_NOREPLACE as u64) {
            Ok(start) => start,
            Err(_) => map(0, flags)?,
        };
        let region = Region { start, length };
        let result = region.prepare(thread, instruction, hidden);
        if result.is_err() {
            let _ = thread.call_at(instruction, libc::SYS_munmap, [start, length, 0, 0, 0, 0]);
        }
        result.map(|()| region)
    }

    /// [`Region::install`] for several processes in parallel. None of them may resume before its region is removed.
    ///
    /// Where permitted, a region is a single writable and executable mapping, which saves one system call.
    pub fn install_each(threads: &mut [&mut Stopped], at: u64) -> Vec<io::Result<Region>> {
        let protection = (libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC) as u64;
        let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
        let arguments = [at, Region::LENGTH, protection, flags, u64::MAX, 0];
        let call = |thread: &Stopped| {
            Ok(Call { instruction: vdso_call(thread.thread())?, number: libc::SYS_mmap, arguments, settles: false })
        };
        let mapped = Stopped::call_each(threads, &|_, thread| call(thread));
        let complete = |(thread, mapped): (&mut &mut Stopped, io::Result<i64>)| {
            let Ok(start) = succeed(mapped?) else { return Region::install(thread, at, false) };
            let region = Region { start, length: Region::LENGTH };
            if let Err(error) = write(thread.thread(), start, code()) {
                let unmap = [start, region.length, 0, 0, 0, 0];
                let _ = thread.call_at(vdso_call(thread.thread())?, libc::SYS_munmap, unmap);
                return Err(error);
            }
            Ok(region)
        };
        threads.iter_mut().zip(mapped).map(complete).collect()
    }

    fn prepare(self, thread: &mut Stopped, instruction: u64, hidden: bool) -> io::Result<()> {
        // PR_SET_MDWE forbids making a writable page executable, so map the page executable and write the code through
        // /proc/PID/mem.
        let executable = (libc::PROT_READ | libc::PROT_EXEC) as u64;
        let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED) as u64;
        let arguments = [self.start, PAGE, executable, flags, u64::MAX, 0];
        thread.call_at(instruction, libc::SYS_mmap, arguments).and_then(succeed)?;
        Memory::open(thread.thread())?.write(self.start, code())?;
        if hidden {
            let arguments = [self.start, self.length, libc::MADV_DONTFORK as u64, 0, 0, 0];
            thread.call_at(instruction, libc::SYS_madvise, arguments).and_then(succeed)?;
        }
        Ok(())
    }

    /// Moves the region to `at`. `EEXIST` when something is mapped there.
    pub fn relocate(self, thread: &mut Stopped, at: u64) -> io::Result<Region> {
        let instruction = self.call();
        let protection = (libc::PROT_READ | libc::PROT_WRITE) as u64;
        let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
        let arguments = [at, self.length, protection, flags, u64::MAX, 0];
        let start = thread.call_at(instruction, libc::SYS_mmap, arguments).and_then(succeed)?;
        let moved = Region { start, length: self.length };
        moved.prepare(thread, instruction, false)?;
        let arguments = [self.start, self.length, 0, 0, 0, 0];
        thread.call_at(moved.call(), libc::SYS_munmap, arguments).and_then(succeed)?;
        Ok(moved)
    }

    /// Unmaps the region.
    pub fn remove(self, thread: &mut Stopped) -> io::Result<()> {
        // This uses the `syscall` instruction in the region itself, because the thread never returns to it.
        let instruction = self.call();
        let arguments = [self.start, self.length, 0, 0, 0, 0];
        thread.call_at(instruction, libc::SYS_munmap, arguments).and_then(succeed).map(drop)
    }

    /// [`Region::remove`] and [`Stopped::settle`] for several processes in parallel. `regions[i]` belongs to
    /// `threads[i]`.
    pub fn remove_each(threads: &mut [&mut Stopped], regions: &[Region]) -> Vec<io::Result<()>> {
        let call = |index: usize, _: &Stopped| {
            let region = regions.get(index).ok_or(io::ErrorKind::InvalidInput)?;
            let arguments = [region.start, region.length, 0, 0, 0, 0];
            Ok(Call { instruction: region.call(), number: libc::SYS_munmap, arguments, settles: true })
        };
        Stopped::call_each(threads, &call).into_iter().map(|result| succeed(result?).map(drop)).collect()
    }

    /// Makes a thread execute an AMX instruction, which overwrites its tile registers. This fails unless its process
    /// has the permission.
    pub fn use_tiles(self, thread: &mut Stopped) -> io::Result<()> {
        thread.call_at(self.start + tiles_offset(), libc::SYS_getpid, [0; 6]).map(drop)
    }

    /// The address of a `syscall` instruction in the region.
    pub(crate) fn call(self) -> u64 {
        self.start + call_offset()
    }

    /// One past the last byte.
    pub fn end(self) -> u64 {
        self.start + self.length
    }

    pub(super) fn data(self) -> u64 {
        self.start + PAGE
    }

    pub(super) fn capacity(self) -> usize {
        usize::try_from(self.length - PAGE).unwrap_or_default()
    }
}

impl Stopped {
    /// Makes only this thread call exit(2), and detaches it. If it is the main thread, it remains a zombie while the
    /// other threads run.
    pub fn exit_and_detach(self, region: Region) -> io::Result<()> {
        self.exit_and_detach_at(region.call())
    }

    /// Makes a thread other than the main thread call exit(2), and reaps it.
    pub fn exit_and_reap(self, region: Region) -> io::Result<()> {
        self.exit_and_reap_at(region.call())
    }
}

/// The encoding of the x86-64 `syscall` instruction.
const SYSCALL: [u8; 2] = [0x0f, 0x05];

/// Address of a `syscall` instruction in a process's vdso.
fn vdso_call(pid: Pid) -> io::Result<u64> {
    // All processes share one vdso, mapped at different addresses.
    static OFFSET: OnceLock<Option<u64>> = OnceLock::new();
    if let (Some(Some(offset)), Some(start)) = (OFFSET.get(), proc::vdso_address(pid)) {
        // The process may have moved its vdso since it started.
        let (at, mut found) = (start.saturating_add(*offset), [0; SYSCALL.len()]);
        if read(pid, at, &mut found).is_ok() && found == SYSCALL {
            return Ok(at);
        }
    }
    let mappings = vm::maps(pid)?;
    let Some(vdso) = mappings.iter().find(|mapping| mapping.name == b"[vdso]") else {
        return any_call(pid, &mappings);
    };
    let (start, end) = (vdso.start, vdso.end);
    let offset = match OFFSET.get() {
        Some(offset) => *offset,
        None => {
            let mut content = vec![0; usize::try_from(end - start).unwrap_or_default()];
            read(pid, start, &mut content)?;
            let found = content.windows(SYSCALL.len()).position(|pair| pair == SYSCALL).map(|at| at as u64);
            *OFFSET.get_or_init(|| found)
        }
    };
    offset
        .map(|offset| start + offset)
        .ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, "the kernel's vDSO contains no syscall instruction"))
}

/// Address of a `syscall` instruction in the code of a process that has unmapped its vdso.
fn any_call(pid: Pid, mappings: &[vm::Mapping]) -> io::Result<u64> {
    /// Bytes per read. Reads overlap by one byte, because the instruction may span two of them.
    const PART: u64 = 1 << 20;
    for code in mappings.iter().filter(|mapping| mapping.execute && mapping.name != b"[vsyscall]") {
        let mut at = code.start;
        while at < code.end {
            let mut part = vec![0; usize::try_from((code.end - at).min(PART + 1)).unwrap_or_default()];
            // Unreadable code can't be executed either.
            if read(pid, at, &mut part).is_err() {
                break;
            }
            if let Some(found) = part.windows(SYSCALL.len()).position(|pair| pair == SYSCALL) {
                return Ok(at + found as u64);
            }
            at += PART;
        }
    }
    Err(io::Error::new(io::ErrorKind::Unsupported, "the process's code contains no syscall instruction"))
}
