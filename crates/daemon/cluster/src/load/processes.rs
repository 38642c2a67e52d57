//! Finds the processes and threads of a job, and reads their counters. It never stops or signals them.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::kernel_files::{self, Stalls, TICK, numbers, read, value};

/// How a job's processes are found.
#[derive(Debug, Clone)]
pub enum Processes {
    /// The job's cgroup, whose children hold the shim and the processes.
    Cgroup(PathBuf),
    /// The PID of the shim, whose descendants they are. This is slower.
    Tree(u32),
}

/// The resident memory of a process, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resident {
    pub pid: u32,
    pub anonymous: u64,
    pub shared: u64,
}

impl Processes {
    /// The CPU time of the job and its shim, including that of processes that have exited.
    pub fn cpu_time(&self) -> Option<Duration> {
        match self {
            Processes::Cgroup(group) => kernel_files::cgroup_cpu_time(group),
            Processes::Tree(shim) => tree(*shim).into_iter().filter_map(|pid| cpu_time(pid, true)).reduce(|a, b| a + b),
        }
    }

    pub fn stalls(&self) -> Option<Stalls> {
        match self {
            Processes::Cgroup(group) => Stalls::of_cgroup(group),
            Processes::Tree(_) => None,
        }
    }

    /// For how long each thread of the job and its shim has waited for a CPU (Documentation/scheduler/sched-stats.rst).
    pub fn waits(&self) -> impl Iterator<Item = (u32, Duration)> {
        let threads: Vec<u32> = match self {
            Processes::Cgroup(_) => self.cgroups(true).flat_map(|group| list(group.join("cgroup.threads"))).collect(),
            Processes::Tree(shim) => tree(*shim).into_iter().flat_map(threads).collect(),
        };
        let wait = |thread| numbers(&read(format!("/proc/{thread}/schedstat"))?).nth(1).map(Duration::from_nanos);
        threads.into_iter().filter_map(move |thread| Some((thread, wait(thread)?)))
    }

    /// The memory of each of the job's processes.
    pub fn resident(&self) -> Vec<Resident> {
        let processes: Vec<u32> = match self {
            Processes::Cgroup(_) => self.cgroups(false).flat_map(|group| list(group.join("cgroup.procs"))).collect(),
            Processes::Tree(shim) => tree(*shim).split_off(1),
        };
        let resident = |pid| {
            let status = read(format!("/proc/{pid}/status"))?;
            let bytes = |key| Some(value(&status, key)? * 1024);
            Some(Resident { pid, anonymous: bytes("RssAnon:")?, shared: bytes("RssShmem:")? })
        };
        processes.into_iter().filter_map(resident).collect()
    }

    /// The job's anonymous and shared memory. Without the memory controller it is an estimate, in which pages that
    /// processes share after a fork count for each of them.
    pub fn memory_bytes(&self, resident: &[Resident]) -> u64 {
        let charged = |group: PathBuf| {
            let stat = read(group.join("memory.stat"))?;
            Some(value(&stat, "anon")? + value(&stat, "shmem")?)
        };
        let shared = resident.iter().map(|process| process.shared).max().unwrap_or(0);
        let estimate = shared + resident.iter().map(|process| process.anonymous).sum::<u64>();
        self.cgroups(false).filter_map(charged).reduce(u64::saturating_add).unwrap_or(estimate)
    }

    fn cgroups(&self, with_shim: bool) -> impl Iterator<Item = PathBuf> {
        let Processes::Cgroup(job) = self else { return Vec::new().into_iter() };
        let entries = fs::read_dir(job).into_iter().flatten().flatten();
        let groups = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let wanted = groups.filter(|entry| with_shim || entry.file_name() != host::cgroups::SHIM);
        wanted.map(|entry| entry.path()).collect::<Vec<_>>().into_iter()
    }
}

/// The CPU time of a process, and optionally of the children that it has reaped (proc_pid_stat(5)).
pub fn cpu_time(pid: u32, with_children: bool) -> Option<Duration> {
    let stat = read(format!("/proc/{pid}/stat"))?;
    // The name may contain anything. `utime`, `stime`, `cutime` and `cstime` are the 12th to 15th fields after it.
    let fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11).take(if with_children { 4 } else { 2 });
    Some(TICK.mul_f64(fields.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>().max(0.0)))
}

/// A process, followed by its descendants.
fn tree(root: u32) -> Vec<u32> {
    let mut found = vec![root];
    let mut next = 0;
    while let Some(&pid) = found.get(next) {
        found.extend(threads(pid).flat_map(|thread| list(format!("/proc/{pid}/task/{thread}/children").into())));
        next += 1;
    }
    found
}

fn threads(pid: u32) -> impl Iterator<Item = u32> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn list(file: PathBuf) -> Vec<u32> {
    numbers(&read(file).unwrap_or_default()).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_job_without_a_cgroup_is_the_descendants_of_its_shim() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "(echo; read line; true); true"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shim = shell.spawn().unwrap();
        shim.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let processes = Processes::Tree(shim.id());
        let (resident, time) = (processes.resident(), processes.cpu_time());
        // This closes the shell's input.
        shim.wait().unwrap();
        assert_matches!(resident[..], [process] if process.pid != shim.id() && process.anonymous > 0, "{resident:?}");
        assert!(time.is_some() && processes.memory_bytes(&resident) == resident[0].anonymous + resident[0].shared);
        assert_eq!(processes.cpu_time(), None);
    }
}
