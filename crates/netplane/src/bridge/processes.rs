//! Descriptors in the tables of the job's processes.

use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;
use sys::Pid;
use sys::process::{PidNamespace, pidfd_getfd, pidfd_open, pidfd_open_thread, pidfd_send_signal};

/// Threads remembered. When there are more, all are forgotten, which costs another pidfd_open(2) for each.
const THREADS_MAX: usize = 512;
/// How long a process may take from the call of epoll_create(2), which we see, to the descriptor, which we don't.
const EPOLL_CREATE_TIMEOUT: Duration = Duration::from_millis(100);
/// What the epoll instances of a process may watch in all, so that it pays to look one socket up among it: the kernel shows only
/// everything together, at some 1.5 us each.
const WATCHES_MAX: usize = 48;
/// The share of its time that the bridge spends at most on counting what a process watches.
const COUNTING_SHARE: u32 = 100;

/// The job's processes, as far as the bridge knows them.
pub(super) struct Processes {
    threads: FxHashMap<i32, Thread>,
    /// A process whose PID namespace is the job's.
    job_pid: Option<i32>,
    /// The inode of the job's network namespace.
    network: Option<u64>,
    /// The epoll instances of each process, as far as they were looked up.
    epolls: FxHashMap<i32, Epolls>,
    /// Whether the epoll instances of each process watch much, and until when that isn't counted again.
    watching: FxHashMap<i32, (bool, Instant)>,
}

struct Thread {
    pidfd: OwnedFd,
    process: i32,
}

#[derive(Default)]
struct Epolls {
    numbers: Vec<RawFd>,
    /// The thread that last began to make an instance, and when, unless the process's descriptors were scanned since.
    begun: Option<(i32, Instant)>,
}

/// Something that an epoll instance of a process watches.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Watch {
    /// The number of the instance in the process.
    pub(super) instance: RawFd,
    /// The number of what is watched.
    pub(super) number: RawFd,
    pub(super) events: u32,
    pub(super) data: u64,
}

impl Processes {
    pub(super) fn new(init_pid: Option<i32>) -> Processes {
        Processes {
            threads: FxHashMap::default(),
            job_pid: init_pid,
            network: None,
            epolls: FxHashMap::default(),
            watching: FxHashMap::default(),
        }
    }

    /// A duplicate of a descriptor of the thread.
    pub(super) fn duplicate(&mut self, thread: i32, number: RawFd) -> io::Result<OwnedFd> {
        if let Some(known) = self.threads.get(&thread) {
            match pidfd_getfd(known.pidfd.as_fd(), number) {
                // The thread has ended, and its number may belong to a new one by now.
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => drop(self.threads.remove(&thread)),
                result => return result,
            }
        }
        let pidfd = self.learn(thread)?;
        pidfd_getfd(pidfd.as_fd(), number)
    }

    fn learn(&mut self, thread: i32) -> io::Result<&OwnedFd> {
        if self.threads.len() >= THREADS_MAX {
            self.threads.clear();
        }
        // Linux before 6.9 has pidfds for whole processes only, and those by their first thread.
        let process = process_of(thread).unwrap_or(thread);
        let pidfd = match pidfd_open_thread(Pid::from_raw(thread)) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => pidfd_open(Pid::from_raw(process))?,
            result => result?,
        };
        if self.job_pid.is_none() {
            self.job_pid = Some(process);
        }
        if thread == process {
            // This may be a new process with the number of an old one.
            self.epolls.remove(&process);
            self.watching.remove(&process);
        }
        Ok(&self.threads.entry(thread).insert_entry(Thread { pidfd, process }).into_mut().pidfd)
    }

    /// The process that a thread belongs to; the thread's own number when that is unknown.
    pub(super) fn process(&self, thread: i32) -> i32 {
        self.threads.get(&thread).map_or(thread, |known| known.process)
    }

    /// The thread is about to make an epoll instance.
    pub(super) fn note_epoll(&mut self, thread: i32) {
        if self.is_known(thread) {
            let process = self.process(thread);
            self.epolls.insert(process, Epolls { numbers: Vec::new(), begun: Some((thread, Instant::now())) });
        }
    }

    /// Whether the thread's process has an epoll instance.
    pub(super) fn has_epoll(&mut self, thread: i32) -> bool {
        if !self.is_known(thread) {
            return false;
        }
        let process = self.process(thread);
        let known = self.epolls.get(&process);
        if let Some(Epolls { numbers, begun: None }) = known
            && numbers.first().is_none_or(|&number| is_epoll(process, number))
        {
            return !numbers.is_empty();
        }
        let begun = known.and_then(|known| known.begun);
        let numbers = epolls_of(process);
        // A thread that makes another call has finished making its instance.
        if numbers.is_empty() && begun.is_some_and(|(maker, at)| maker != thread && at.elapsed() < EPOLL_CREATE_TIMEOUT)
        {
            return true;
        }
        let has_any = !numbers.is_empty();
        self.epolls.insert(process, Epolls { numbers, begun: None });
        has_any
    }

    /// Whether the epoll instances of the thread's process watch so much that it is costly to look a single socket up.
    pub(super) fn has_many_watches(&mut self, thread: i32) -> bool {
        if !self.has_epoll(thread) {
            return false;
        }
        let process = self.process(thread);
        let begin = Instant::now();
        if let Some(&(much, until)) = self.watching.get(&process)
            && begin < until
        {
            return much;
        }
        let count = |instance| info_of(process, instance).lines().filter(|line| line.starts_with("tfd:")).count();
        let much = epolls_of(process).into_iter().map(count).sum::<usize>() > WATCHES_MAX;
        self.watching.insert(process, (much, Instant::now() + begin.elapsed() * COUNTING_SHARE));
        much
    }

    /// What the epoll instances of the thread's process watch of a socket.
    pub(super) fn watches(&mut self, thread: i32, inode: u64) -> Vec<Watch> {
        if !self.has_epoll(thread) {
            return Vec::new();
        }
        let process = self.process(thread);
        let of_instance = |instance| {
            let info = info_of(process, instance);
            let watches = info.lines().filter_map(|line| watch_of(line, instance));
            watches.filter(|(watched, _)| *watched == inode).map(|(_, watch)| watch).collect::<Vec<_>>()
        };
        epolls_of(process).into_iter().flat_map(of_instance).collect()
    }

    /// Makes sure that what is remembered under the thread's number is this thread, and not one that has ended.
    fn is_known(&mut self, thread: i32) -> bool {
        let lives = |known: &Thread| pidfd_send_signal(known.pidfd.as_fd(), 0).is_ok();
        self.threads.get(&thread).is_some_and(lives) || self.learn(thread).is_ok()
    }

    /// Whether a descriptor of the thread has `FD_CLOEXEC`.
    pub(super) fn closes_on_exec(&self, thread: i32, number: RawFd) -> bool {
        let info = std::fs::read_to_string(format!("/proc/{thread}/fdinfo/{number}")).unwrap_or_default();
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
        flags
            .and_then(|flags| i32::from_str_radix(flags.trim(), 8).ok())
            .is_some_and(|flags| flags & libc::O_CLOEXEC != 0)
    }

    /// The descriptors of the thread's process that are this socket.
    pub(super) fn numbers_of(&self, thread: i32, inode: u64) -> Vec<RawFd> {
        let is_it = |number: &RawFd| {
            let target = std::fs::read_link(format!("/proc/{thread}/fd/{number}")).ok();
            target.and_then(|target| socket_inode(&target.to_string_lossy())) == Some(inode)
        };
        numbers_in(&format!("/proc/{thread}/fd")).into_iter().filter(is_it).collect()
    }

    /// The network namespace of a thread, by its inode; `None` when it is the job's.
    pub(super) fn own_network(&mut self, thread: i32) -> Option<u64> {
        let of = |thread: i32| std::fs::metadata(format!("/proc/{thread}/ns/net")).ok().map(|file| file.ino());
        if self.network.is_none() {
            self.network = self.job_pid.and_then(of);
        }
        of(thread).filter(|own| self.network.is_some_and(|jobs| jobs != *own))
    }

    /// Looks through the descriptors of all processes of the job: where each socket inode is open.
    pub(super) fn scan(&self) -> FxHashMap<u64, (i32, RawFd)> {
        let mut found = FxHashMap::default();
        let namespace = |pid: i32| PidNamespace::of(Pid::from_raw(pid)).ok();
        let Some(ours) = self.job_pid.and_then(namespace) else {
            return found;
        };
        for pid in numbers_in("/proc") {
            // Programs of the job may be in PID namespaces that others of the job have made.
            if ours.inside(Pid::from_raw(pid)).is_err() {
                continue;
            }
            for number in numbers_in(&format!("/proc/{pid}/fd")) {
                let Ok(target) = std::fs::read_link(format!("/proc/{pid}/fd/{number}")) else {
                    continue;
                };
                if let Some(inode) = socket_inode(&target.to_string_lossy()) {
                    found.insert(inode, (pid, number));
                }
            }
        }
        found
    }
}

/// Whether the network namespace of a thread has more than its loopback device.
pub(super) fn has_devices(thread: i32) -> bool {
    let devices = std::fs::read_to_string(format!("/proc/{thread}/net/dev")).unwrap_or_default();
    // Two lines of headings come first.
    devices.lines().skip(2).any(|line| line.split_once(':').is_some_and(|(name, _)| name.trim() != "lo"))
}

fn info_of(process: i32, number: RawFd) -> String {
    std::fs::read_to_string(format!("/proc/{process}/fdinfo/{number}")).unwrap_or_default()
}

fn is_epoll(process: i32, number: RawFd) -> bool {
    std::fs::read_link(format!("/proc/{process}/fd/{number}"))
        .is_ok_and(|target| target.as_os_str() == "anon_inode:[eventpoll]")
}

fn epolls_of(process: i32) -> Vec<RawFd> {
    numbers_in(&format!("/proc/{process}/fd")).into_iter().filter(|&number| is_epoll(process, number)).collect()
}

/// The inode and the rest of a line like
/// `tfd:        5 events:       19 data:                5  pos:0 ino:29f sdev:9`.
pub(super) fn watch_of(line: &str, instance: RawFd) -> Option<(u64, Watch)> {
    let field = |name: &str| line.split_once(name)?.1.split_whitespace().next();
    let number = field("tfd:")?.parse().ok()?;
    let events = u32::from_str_radix(field("events:")?, 16).ok()?;
    let data = u64::from_str_radix(field("data:")?, 16).ok()?;
    let inode = u64::from_str_radix(field("ino:")?, 16).ok()?;
    Some((inode, Watch { instance, number, events, data }))
}

fn numbers_in(directory: &str) -> Vec<i32> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return Vec::new();
    };
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect()
}

fn socket_inode(target: &str) -> Option<u64> {
    target.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

fn process_of(thread: i32) -> Option<i32> {
    status_field(thread, "Tgid:")?.parse().ok()
}

/// Whether the thread has a capability in its effective set.
pub(super) fn has_capability(thread: i32, capability: u32) -> bool {
    status_field(thread, "CapEff:")
        .and_then(|mask| u64::from_str_radix(&mask, 16).ok())
        .is_some_and(|mask| mask & (1 << capability) != 0)
}

fn status_field(thread: i32, name: &str) -> Option<String> {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix(name)).map(|value| value.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;
    use sys::fd::epoll::{Epoll, Interest};
    use sys::socket::unix;

    #[test]
    fn finds_epoll_registrations() {
        let pid = i32::try_from(std::process::id()).expect("pid");
        let (one, other) = unix::pair(true).expect("pair");
        let inode = unix::inode(one.as_fd()).expect("inode");
        let epoll = Epoll::new().expect("epoll");
        epoll.add(one.as_fd(), 0xdead_beef_0000_0005, Interest::IN | Interest::EDGE).expect("watch");
        epoll.add(other.as_fd(), 6, Interest::IN).expect("watch");
        let mut processes = Processes::new(None);
        assert!(processes.has_epoll(pid));
        let events = (Interest::IN | Interest::EDGE | Interest::HANG_UP | Interest::ERROR).bits();
        let (instance, number) = (epoll.as_fd().as_raw_fd(), one.as_raw_fd());
        let expected = Watch { instance, number, events, data: 0xdead_beef_0000_0005 };
        assert_eq!(processes.watches(pid, inode), [expected]);
    }

    #[test]
    fn finds_sockets_of_its_own_process() {
        let (one, _other) = unix::pair(true).expect("pair");
        let inode = unix::inode(one.as_fd()).expect("inode");
        let pid = i32::try_from(std::process::id()).expect("pid");
        let found = Processes::new(Some(pid)).scan();
        let &(process, number) = found.get(&inode).expect("found");
        let copy = Processes::new(None).duplicate(process, number).expect("duplicate");
        assert_eq!(unix::inode(copy.as_fd()).expect("inode"), inode);
        let again = one.try_clone().expect("duplicate");
        let mut numbers = Processes::new(None).numbers_of(pid, inode);
        numbers.retain(|&number| number != copy.as_raw_fd());
        numbers.sort_unstable();
        let mut wanted = [one.as_raw_fd(), again.as_raw_fd()];
        wanted.sort_unstable();
        assert_eq!(numbers, wanted);
    }
}
