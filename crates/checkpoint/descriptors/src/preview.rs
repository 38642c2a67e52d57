//! Predicts the job's external sockets and their epoll watches before the freeze.
//!
//! Creating a socket and installing it in a process costs far more than checking it during the pause. The source
//! therefore sends a preview while the job runs, and the target creates those sockets early. During the pause, only the
//! differences are applied. A wrong preview may cost time, but never correctness.

use std::os::fd::RawFd;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::{External, ExternalKey};
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::{Pid, libc};

use crate::baseline::{BaselineEntry, is_edge_triggered};
use crate::epoll_info::{self, EpollInfo};
use crate::job::Job;
use crate::kinds::{ScanContext, epoll};
use crate::scan;
use crate::stub_pair::StubPair;

/// One message's share of a process's predicted fds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    /// The process.
    pub process: u32,
    /// The fd and key of each external socket. Only sockets with a single fd are listed.
    pub slots: Vec<(RawFd, ExternalKey)>,
    /// The process's epoll instances, with their watches on sockets in this or earlier previews.
    pub epolls: Vec<EpollPreview>,
    /// The process's non-leader threads, in serialized form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub threads: Option<ByteBuf>,
    /// The oldest seccomp filter that the process doesn't inherit from init, in serialized form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<ByteBuf>,
}

impl Preview {
    /// A preview that predicts nothing.
    pub fn empty(process: u32) -> Preview {
        Preview { process, slots: Vec::new(), epolls: Vec::new(), threads: None, filter: None }
    }

    /// Decodes the output of `rmp_serde::to_vec_named`.
    ///
    /// # Errors
    /// If the bytes aren't a valid preview.
    pub fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, codec::Error> {
        rmp_serde::from_slice(bytes).map_err(serde::de::Error::custom)
    }
}

/// Part of an epoll instance's interest list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpollPreview {
    /// The instance's fd.
    pub number: RawFd,
    /// The fd, EPOLL* events and user data of each watch.
    pub watches: Vec<(RawFd, u32, u64)>,
}

/// The fds installed in the stubs before the freeze, by job PID and fd.
#[derive(Debug, Default)]
pub struct Early {
    /// External sockets.
    pub slots: FxHashMap<(u32, RawFd), ExternalKey>,
    /// Epoll instances, with their watches by fd.
    pub epolls: FxHashMap<(u32, RawFd), FxHashMap<RawFd, (u32, u64)>>,
    /// The source's [baseline](crate::baseline).
    pub(crate) baseline: Vec<(BaselineEntry, Settlement)>,
    /// The socket pairs for the remaining fds, by job PID.
    pub(crate) pairs: FxHashMap<u32, StubPair>,
}

/// The state of a baseline's socket on the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Settlement {
    /// If it is installed, [`Early::slots`] and [`Early::epolls`] list it.
    Unsettled,
    /// It is installed as its entry describes, and listed nowhere else.
    Settled,
    /// It was settled, but the caller replaces it.
    Discarded,
}

impl Early {
    /// The fds in use in a process.
    pub fn taken(&self, process: u32) -> FxHashSet<RawFd> {
        let places = self.slots.keys().chain(self.epolls.keys());
        places.filter(|place| place.0 == process).map(|place| place.1).chain(self.settled(process)).collect()
    }

    /// An fd of a stub that the caller may replace and close, once.
    pub fn disposable_fd(&self, process: u32, pid: Pid) -> Option<RawFd> {
        self.pairs.get(&process).filter(|pair| pair.pid == pid).map(|pair| pair.sending)
    }

    /// Takes the socket pair of a stub.
    pub(crate) fn take_pair(&mut self, process: u32, pid: Pid) -> Option<StubPair> {
        self.pairs.remove(&process).filter(|pair| pair.pid == pid)
    }

    /// The fds of a process's settled sockets, in ascending order.
    pub fn settled(&self, process: u32) -> impl Iterator<Item = RawFd> {
        let start = self.baseline.partition_point(|(entry, _)| entry.process < process);
        let end = self.baseline.partition_point(|(entry, _)| entry.process <= process);
        self.baseline[start..end]
            .iter()
            .filter(|(_, standing)| *standing == Settlement::Settled)
            .map(|(it, _)| it.number)
    }

    /// Whether the epoll instance with this job PID and fd has an edge-triggered watch.
    pub(crate) fn has_edge_triggered(&self, place: (u32, RawFd)) -> bool {
        let own =
            self.baseline.iter().filter_map(|(it, _)| it.watch.filter(|watch| (it.process, watch.epoll) == place));
        let others = self.epolls.get(&place).into_iter().flat_map(|watches| watches.values());
        own.map(|watch| watch.events).chain(others.map(|(events, _)| *events)).any(is_edge_triggered)
    }

    /// The keys of the installed sockets.
    pub fn keys(&self) -> impl Iterator<Item = ExternalKey> {
        let settled = self.baseline.iter().filter(|(_, standing)| *standing == Settlement::Settled);
        self.slots.values().copied().chain(settled.map(|(entry, _)| entry.key))
    }

    /// Discards the sockets for which `is_kept` is false.
    pub fn retain(&mut self, is_kept: impl Fn(ExternalKey) -> bool) {
        self.slots.retain(|_, key| is_kept(*key));
        for (entry, standing) in &mut self.baseline {
            if *standing == Settlement::Settled && !is_kept(entry.key) {
                *standing = Settlement::Discarded;
            }
        }
    }

    /// Forgets the fds of a process that no longer exists.
    pub fn forget(&mut self, process: u32) {
        self.slots.retain(|place, _| place.0 != process);
        self.epolls.retain(|place, _| place.0 != process);
        self.pairs.remove(&process);
        let own = self.baseline.iter_mut().filter(|(entry, _)| entry.process == process);
        own.for_each(|(_, standing)| *standing = Settlement::Unsettled);
    }
}

/// Maximum number of watches in one preview.
const WATCHES: usize = 4096;
/// Watches with these flags aren't previewed, but added during the pause.
const RARE_MODES: u32 = (libc::EPOLLONESHOT | libc::EPOLLWAKEUP | libc::EPOLLEXCLUSIVE).cast_unsigned();

/// Previews the fds of a running job, with at most `most` sockets in each [`Preview`].
///
/// Also returns the epoll instances, for [`crate::dump()`].
///
/// # Errors
/// /proc can't be read.
pub fn preview(job: &Job<'_>, external: &dyn External, most: usize) -> Result<(Vec<Preview>, Vec<EpollInfo>)> {
    let scan = scan::scan(job).map_err(|error| Error::system("reading the job's descriptors", error))?;
    let view = ScanContext::new(job, external, &scan, false);
    let epolls = epoll_info::epolls(&scan);
    let mut uses = vec![0u32; scan.files.len()];
    for entry in scan.tables.iter().flat_map(|table| &table.entries) {
        uses[entry.file] += 1;
    }
    let mut parts = Vec::new();
    let mut visited = FxHashSet::default();
    for table in &scan.tables {
        let [process] = table.processes[..] else { continue };
        let slot = |entry: &scan::TableEntry| {
            let key = view.key(&scan.files[entry.file]).filter(|key| matches!(key, ExternalKey::Socket(_)))?;
            (uses[entry.file] == 1).then_some((entry.number, key))
        };
        let slots: Vec<_> = table.entries.iter().filter_map(slot).collect();
        let process = process.process;
        let with_slots = |slots: &[_]| Preview { slots: slots.to_vec(), ..Preview::empty(process) };
        parts.extend(slots.chunks(most).map(with_slots));
        let numbers: FxHashSet<RawFd> = slots.iter().map(|(number, _)| *number).collect();
        for entry in &table.entries {
            // Preview each epoll instance once; its other fds are duplicated from the first.
            if !visited.insert(entry.file) {
                continue;
            }
            let watches = watches(&scan, table, entry, &numbers);
            let part = |watches: &[_]| EpollPreview { number: entry.number, watches: watches.to_vec() };
            let epolls = watches.chunks(WATCHES).map(|watches| vec![part(watches)]);
            parts.extend(epolls.map(|epolls| Preview { epolls, ..Preview::empty(process) }));
        }
    }
    Ok((parts, epolls))
}

/// Returns an epoll instance's watches on these fds, or nothing if `entry` isn't an epoll instance.
fn watches(
    scan: &scan::Scan,
    table: &scan::ScannedTable,
    entry: &scan::TableEntry,
    numbers: &FxHashSet<RawFd>,
) -> Vec<(RawFd, u32, u64)> {
    let seen = &scan.files[entry.file];
    if !epoll_info::is_epoll(seen) {
        return Vec::new();
    }
    // The running job may have closed the fd.
    let Ok(info) = seen.info() else { return Vec::new() };
    let inode_of = |number: RawFd| {
        let at = table.entries.binary_search_by_key(&number, |entry| entry.number).ok()?;
        scan.files[table.entries[at].file].socket()
    };
    let lines = info.values("tfd:").filter_map(epoll::parse);
    let plain = lines.filter(|line| {
        line.events & RARE_MODES == 0 && numbers.contains(&line.number) && inode_of(line.number) == Some(line.inode)
    });
    plain.map(|line| (line.number, line.events, line.data)).collect()
}
