//! The limit on the memory of a job's user-space TCP, which is outside the job's cgroup.

use netplane::{MemoryBudget, NetPlane};
use parking_lot::Mutex;

const PAGE_BYTES: u64 = 4096;
/// Linux's default pressure threshold is this fraction of the memory. It hides the setting in a network namespace.
const DEFAULT_SHARE: u64 = 16;

/// The lower of the job's `--memory` and the pressure threshold in the node's `net.ipv4.tcp_mem`.
#[derive(Debug)]
pub struct SocketMemoryLimit {
    node_bytes: u64,
    /// The job's `--memory`, and the budget of its latest plane.
    job: Mutex<(Option<u64>, MemoryBudget)>,
}

impl SocketMemoryLimit {
    pub fn new(job_bytes: Option<u64>) -> SocketMemoryLimit {
        let setting = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_mem").unwrap_or_default();
        let pages = setting.split_whitespace().nth(1).and_then(|pages| pages.parse::<u64>().ok());
        let default = || sys::proc::total_memory() / DEFAULT_SHARE;
        let node_bytes = pages.map_or_else(default, |pages| pages.saturating_mul(PAGE_BYTES));
        SocketMemoryLimit { node_bytes, job: Mutex::new((job_bytes, MemoryBudget::default())) }
    }

    pub fn attach(&self, plane: &NetPlane) {
        self.change(|(_, budget)| *budget = plane.memory_budget().clone());
    }

    pub fn set_job_limit(&self, bytes: Option<u64>) {
        self.change(|(job_bytes, _)| *job_bytes = bytes);
    }

    fn change(&self, change: impl FnOnce(&mut (Option<u64>, MemoryBudget))) {
        let mut job = self.job.lock();
        change(&mut job);
        let (job_bytes, budget) = &*job;
        budget.set_limit(usize::try_from(self.node_bytes.min(job_bytes.unwrap_or(u64::MAX))).unwrap_or(usize::MAX));
    }
}
