//! Locks on files, from the `lock:` lines of fdinfo.
//!
//! flock(2) locks and open file description locks belong to the open file. POSIX locks belong to the fd table, and
//! fdinfo shows them under the open file through which they were taken.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::descriptors::{Kind, LockImage, ProcessLock, TreeDescriptors};
use checkpoint_model::obstacles::cause::Cause;
use sys::inject::SyscallBatch;
use sys::{Pid, fd, libc};

use crate::job::SyscallInjector;
use crate::scan::{FdInfo, ScannedFile};

/// Delay between attempts to take a lock.
const RETRY_DELAY: Duration = Duration::from_micros(200);

/// The locks of one open file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Locks {
    /// Locks owned by the open file description.
    pub own: Vec<LockImage>,
    /// POSIX locks, owned by the fd table.
    pub process: Vec<LockImage>,
}

/// Parses the locks in fdinfo.
pub(crate) fn locks(info: &FdInfo) -> Locks {
    let mut locks = Locks::default();
    for line in info.values("lock:") {
        // "1: FLOCK  ADVISORY  WRITE 1234 00:1a:567 0 EOF"
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, kind, state, mode, owner, _, start, end] = words[..] else { continue };
        let start: i64 = start.parse().unwrap_or(0);
        let length = match end.parse::<i64>() {
            Ok(end) => end.saturating_sub(start).saturating_add(1),
            Err(_) => 0,
        };
        let lock = LockImage {
            whole: kind == "FLOCK",
            write: mode == "WRITE",
            start,
            length,
            owner: owner.parse().unwrap_or(0),
            lease: kind == "LEASE",
        };
        match kind {
            "POSIX" => locks.process.push(lock),
            // A lease that is being broken is reported by `obstacle`.
            "LEASE" if state != "ACTIVE" => {}
            _ => locks.own.push(lock),
        }
    }
    locks
}

/// The locks that a process holds through one of its fds; none if it has closed that.
pub fn of_fd(pid: Pid, number: RawFd) -> Vec<LockImage> {
    let Locks { own, process } = FdInfo::read(pid, number).map(|info| locks(&info)).unwrap_or_default();
    [own, process].concat()
}

/// Why the locks of an open file can't be migrated at the moment.
pub(crate) fn obstacle(seen: &ScannedFile) -> io::Result<Option<Cause>> {
    if !matches!(seen.file_type(), libc::S_IFREG | libc::S_IFDIR) {
        return Ok(None);
    }
    let info = seen.info()?;
    // The kernel shows only the type that the lease is to be reduced to, and no call starts a break on the target.
    if info.values("lock:").any(|line| line.split_whitespace().nth(2) == Some("BREAKING")) {
        return Ok(Some(Cause::LeaseBreaking { path: seen.path() }));
    }
    // Locks are released and retaken by a process that has the fd, and a file in flight has no such process.
    let has_no_holder = seen.is_in_flight() && !locks(info).own.is_empty();
    Ok(has_no_holder.then(|| Cause::DescriptorInFlight { name: format!("the locked file {}", seen.display_name()) }))
}

/// A lock, with the process and fd through which it can be released and taken.
#[derive(Clone, Debug)]
pub struct HeldLock {
    /// The job PID of the process.
    pub process: u32,
    /// Its fd.
    pub number: RawFd,
    /// The file's path in the image. A file without one is transferred by content.
    pub path: Option<Vec<u8>>,
    /// Whether the lock belongs to the fd table rather than the open file.
    is_process: bool,
    pub lock: LockImage,
}

/// Lists the locks in an image. Each is assigned to its original owner if that still has the file open, because other
/// processes can see the owner's PID.
pub fn held(image: &TreeDescriptors) -> Vec<HeldLock> {
    let path_of = |file: u32| match &image.files.get(file as usize)?.kind {
        Kind::Path(image) => Some(image.path.to_vec()),
        _ => None,
    };
    let mut by_lock: BTreeMap<(u32, usize), HeldLock> = BTreeMap::new();
    for table in &image.tables {
        let Some(&first) = table.processes.first() else { continue };
        for slot in &table.slots {
            let own = image.files.get(slot.file as usize).map(|file| own_locks(&file.kind)).unwrap_or_default();
            for (index, lock) in own.iter().enumerate() {
                let is_owners = table.processes.contains(&lock.owner);
                let process = if is_owners { lock.owner } else { first };
                let held = || HeldLock {
                    process,
                    number: slot.number,
                    path: path_of(slot.file),
                    is_process: false,
                    lock: lock.clone(),
                };
                let known = by_lock.entry((slot.file, index)).or_insert_with(held);
                if is_owners && known.process != lock.owner {
                    *known = held();
                }
            }
        }
    }
    let mut held: Vec<HeldLock> = by_lock.into_values().collect();
    for ProcessLock { table, number, lock } in &image.process_locks {
        if let Some(table) = image.tables.get(*table as usize)
            && let Some(&process) = table.processes.first()
        {
            let path = table.slots.iter().find(|slot| slot.number == *number).and_then(|slot| path_of(slot.file));
            held.push(HeldLock { process, number: *number, path, is_process: true, lock: lock.clone() });
        }
    }
    held
}

/// The locks that belong to an open file.
pub(crate) fn own_locks(kind: &Kind) -> &[LockImage] {
    match kind {
        Kind::Path(image) => &image.locks,
        Kind::Content(image) => &image.locks,
        _ => &[],
    }
}

/// Mutable version of [`own_locks`].
pub(crate) fn own_locks_mut(kind: &mut Kind) -> &mut [LockImage] {
    match kind {
        Kind::Path(image) => &mut image.locks,
        Kind::Content(image) => &mut image.locks,
        _ => &mut [],
    }
}

impl HeldLock {
    /// Releases the lock.
    pub fn release(&self, injector: &mut dyn SyscallInjector) -> io::Result<()> {
        let LockImage { whole, start, length, lease, .. } = self.lock;
        if lease {
            return self.set_lease(injector, libc::F_UNLCK);
        }
        self.set(injector, whole.then_some(libc::LOCK_UN), &fd::unlock_record_bytes(start, length))
    }

    /// Takes the lock. While it is contended, this retries until `deadline`: its last holder may be about to release it.
    pub fn take(&self, injector: &mut dyn SyscallInjector, deadline: Instant) -> Result<()> {
        loop {
            let Err(error) = self.try_take(injector) else { return Ok(()) };
            let is_contended = matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES));
            if !is_contended || Instant::now() >= deadline {
                let path = String::from_utf8_lossy(self.path.as_deref().unwrap_or_default());
                let error = if is_contended { io::Error::other("another process holds it") } else { error };
                return Err(Error::process(self.process, format!("taking its lock on {path:?}"), error));
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn try_take(&self, injector: &mut dyn SyscallInjector) -> io::Result<()> {
        let LockImage { whole, write, start, length, lease, .. } = self.lock;
        if lease {
            return self.set_lease(injector, if write { libc::F_WRLCK } else { libc::F_RDLCK });
        }
        let operation = if write { libc::LOCK_EX } else { libc::LOCK_SH } | libc::LOCK_NB;
        self.set(injector, whole.then_some(operation), &fd::lock_record_bytes(write, start, length))
    }

    fn set_lease(&self, injector: &mut dyn SyscallInjector, kind: i32) -> io::Result<()> {
        let mut batch = SyscallBatch::new();
        batch.require(libc::SYS_fcntl, &[self.number.into(), libc::F_SETLEASE.into(), kind.into()]);
        injector.run(self.process, &batch).map(drop)
    }

    fn set(&self, injector: &mut dyn SyscallInjector, operation: Option<i32>, record: &[u8]) -> io::Result<()> {
        let mut batch = SyscallBatch::new();
        if let Some(operation) = operation {
            batch.require(libc::SYS_flock, &[self.number.into(), operation.into()]);
        } else {
            let command = if self.is_process { libc::F_SETLK } else { libc::F_OFD_SETLK };
            let record = batch.data(record);
            batch.require(libc::SYS_fcntl, &[self.number.into(), command.into(), record.into()]);
        }
        injector.run(self.process, &batch).map(drop)
    }
}
