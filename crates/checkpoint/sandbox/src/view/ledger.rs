//! The start times and the resource usage that a restored job has brought from its earlier nodes.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use checkpoint_model::clocks::TICK_NS;
use checkpoint_model::image::accounts::{Account, CgroupTimes, IoCounters, ResourceUsage};
use rustc_hash::FxHashMap;
use sys::libc;

/// The owner of an account, by its ID in the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    Process(u32),
    Thread(u32),
    /// The children that this process has waited for.
    Children(u32),
}

/// The methods take a task's `start_time` as its real `stat` file shows it to the caller, because IDs are reused.
#[derive(Clone, Debug, Default)]
pub struct Ledger(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    /// No restored task has a later start time.
    restored_ticks: u64,
    carried: FxHashMap<Subject, Account>,
    /// By PID.
    io: FxHashMap<u32, IoCounters>,
    cgroup_times: CgroupTimes,
    /// The results of [`Ledger::total`].
    shown: FxHashMap<Subject, ResourceUsage>,
}

impl Ledger {
    /// Records the accounts of a job whose tasks all exist, and haven't run yet.
    pub fn fill(
        &self,
        accounts: impl Iterator<Item = (Subject, Account)>,
        io: impl Iterator<Item = (u32, IoCounters)>,
        cgroup_times: CgroupTimes,
    ) {
        let restored_ticks = (sys::process::clock_ns(libc::CLOCK_BOOTTIME) / TICK_NS).unsigned_abs();
        let (carried, io) = (accounts.collect(), io.collect());
        *self.lock() = Entries { restored_ticks, carried, io, cgroup_times, shown: FxHashMap::default() };
    }

    /// `None` if the subject was created on this node.
    pub fn carried(&self, subject: Subject, start_time: u64) -> Option<Account> {
        let entries = self.lock();
        entries.carried.get(&subject).copied().filter(|_| start_time <= entries.restored_ticks)
    }

    pub fn carried_io(&self, process: u32, start_time: u64) -> IoCounters {
        let entries = self.lock();
        entries.io.get(&process).copied().filter(|_| start_time <= entries.restored_ticks).unwrap_or_default()
    }

    /// The counters of the cgroup of the container with this root.
    pub fn carried_cgroup_times(&self, root: &str) -> Vec<(String, u64)> {
        self.lock().cgroup_times.iter().find(|(known, _)| known == root).map(|(_, it)| it.clone()).unwrap_or_default()
    }

    /// Adds the carried usage to that on this node. No member of the result is lower than in an earlier one.
    pub fn total(&self, subject: Subject, start_time: u64, here: ResourceUsage) -> Option<Account> {
        let carried = self.carried(subject, start_time)?;
        let mut entries = self.lock();
        let shown = entries.shown.entry(subject).or_default();
        *shown = shown.max(carried.usage.plus(here));
        Some(Account { usage: *shown, ..carried })
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Mounts of `/proc` without covers, which stay open for the server of the covers.
#[derive(Clone, Debug, Default)]
pub struct UncoveredProcs(Arc<Mutex<Vec<OwnedFd>>>);

impl UncoveredProcs {
    pub fn keep(&self, mount: OwnedFd) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(mount);
    }
}

/// The files of a task that show its account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccountFile {
    Stat,
    Status,
    Schedstat,
    Io,
}

impl AccountFile {
    pub const ALL: [AccountFile; 4] = [AccountFile::Stat, AccountFile::Status, AccountFile::Schedstat, AccountFile::Io];

    pub fn name(self) -> &'static str {
        match self {
            AccountFile::Stat => "stat",
            AccountFile::Status => "status",
            AccountFile::Schedstat => "schedstat",
            AccountFile::Io => "io",
        }
    }
}

/// A file that covers one of a task's. Its inode number identifies it after the task has exited and its path is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoverId {
    /// Distinguishes the mounts of `/proc`.
    pub proc: u16,
    /// The IDs in its path.
    pub process: u32,
    pub thread: Option<u32>,
    pub file: AccountFile,
}

impl CoverId {
    /// `PID_MAX_LIMIT`
    const ID_BITS: u32 = 22;
    const PROC_AT: u32 = 2 * Self::ID_BITS;
    const FILE_AT: u32 = Self::PROC_AT + u16::BITS;
    const MARK: u64 = 3 << (Self::FILE_AT + 2);

    pub fn inode(self) -> u64 {
        let ids = u64::from(self.process) << Self::ID_BITS | u64::from(self.thread.unwrap_or(0));
        Self::MARK | (self.file as u64) << Self::FILE_AT | u64::from(self.proc) << Self::PROC_AT | ids
    }

    pub fn from_inode(inode: u64) -> Option<CoverId> {
        let id = |at: u32| u32::try_from(inode >> at & ((1 << Self::ID_BITS) - 1)).ok();
        Some(CoverId {
            proc: u16::try_from(inode >> Self::PROC_AT & u64::from(u16::MAX)).ok()?,
            process: id(Self::ID_BITS)?,
            thread: id(0).filter(|thread| *thread != 0),
            file: *AccountFile::ALL.get(usize::try_from((inode ^ Self::MARK) >> Self::FILE_AT).ok()?)?,
        })
    }

    /// The path of the covered file in its `/proc`.
    pub fn path(self) -> String {
        match self.thread {
            Some(thread) => format!("{}/task/{thread}/{}", self.process, self.file.name()),
            None => format!("{}/{}", self.process, self.file.name()),
        }
    }
}
