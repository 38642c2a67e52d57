//! Finds the processes that have sockets open.

use std::os::fd::{AsFd, OwnedFd, RawFd};

use netstack::Party;
use rustc_hash::FxHashMap;
use sys::Pid;
use sys::process::fetch_descriptor;
use sys::socket::unix;

use crate::bridge::fds::processes::{of_job, sockets_of};
use crate::bridge::takeover::Lineage;

pub(super) struct Owners {
    pub lineage: Lineage,
}

/// The PIDs and descriptors of sockets, by inode.
pub(super) struct Descriptors(FxHashMap<u64, Vec<(Pid, RawFd)>>);

impl Owners {
    /// The sockets of one version.
    pub fn of(&self, party: Party) -> Descriptors {
        Descriptors::scan(self.processes().filter(|pid| self.lineage.party(pid.cast_unsigned()) == party))
    }

    /// The sockets of the job, and those of this process, which has the job's descriptor store.
    pub fn all(&self) -> Descriptors {
        Descriptors::scan(self.processes().chain([Pid::this().as_raw()]))
    }

    fn processes(&self) -> impl Iterator<Item = i32> {
        let init = self.lineage.init.cast_signed();
        of_job(Some(init)).into_iter().filter(move |pid| *pid != init)
    }
}

impl Descriptors {
    pub fn contains(&self, inode: u64) -> bool {
        self.0.contains_key(&inode)
    }

    /// A duplicate of the socket, unless it was closed since the scan.
    pub fn duplicate(&self, inode: u64) -> Option<OwnedFd> {
        let duplicate = |&(pid, number)| fetch_descriptor(pid, number).ok();
        self.0.get(&inode)?.iter().filter_map(duplicate).find(|socket| unix::inode(socket.as_fd()).ok() == Some(inode))
    }

    fn scan(processes: impl Iterator<Item = i32>) -> Descriptors {
        let mut found = FxHashMap::<_, Vec<_>>::default();
        for pid in processes {
            sockets_of(pid)
                .for_each(|(inode, number)| found.entry(inode).or_default().push((Pid::from_raw(pid), number)));
        }
        Descriptors(found)
    }
}
