//! Access to the fd tables of the job's processes.

use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;
use sys::Pid;
use sys::process::{PidNamespace, pidfd_getfd, pidfd_open, pidfd_open_thread, pidfd_send_signal};

/// Size of the pidfd cache. A full cache is cleared, which costs another pidfd_open(2) for each thread.
const THREADS_MAX: usize = 512;
/// Maximum time between the notification for epoll_create(2) and the appearance of the new fd, which isn't reported.
const EPOLL_CREATE_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of epoll registrations in a process for which looking up one socket is affordable. fdinfo lists them
/// all at once, at about 1.5 us each.
const WATCHES_MAX: usize = 48;
/// Counting a process's epoll registrations may take at most 1/`COUNTING_SHARE` of the bridge's time.
const COUNTING_SHARE: u32 = 100;

/// Cached information about the job's processes.
pub(in crate::bridge) struct Processes {
    threads: FxHashMap<i32, Thread>,
    /// Any process in the job's PID namespace.
    job_pid: Option<i32>,
    /// The inode of the job's network namespace.
    network: Option<u64>,
    /// The cached epoll fds of each process.
    epolls: FxHashMap<i32, Epolls>,
    /// For each process: whether it has many epoll registrations, and when that result expires.
    watching: FxHashMap<i32, (bool, Instant)>,
}

struct Thread {
    pidfd: OwnedFd,
    process: i32,
}

#[derive(Default)]
struct Epolls {
    numbers: Vec<RawFd>,
    /// The thread that last called epoll_create(2), and when. Cleared by the next scan of the process's fds.
    begun: Option<(i32, Instant)>,
}

/// One epoll registration in a process of the job.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::bridge) struct Watch {
    /// The fd of the epoll instance.
    pub(in crate::bridge) instance: RawFd,
    /// The registered fd.
    pub(in crate::bridge) number: RawFd,
    pub(in crate::bridge) events: u32,
    pub(in crate::bridge) data: u64,
}

impl Processes {
    pub(in crate::bridge) fn new(init_pid: Option<i32>) -> Processes {
        Processes {
            threads: FxHashMap::default(),
            job_pid: init_pid,
            network: None,
            epolls: FxHashMap::default(),
            watching: FxHashMap::default(),
        }
    }

    /// A duplicate of a descriptor of the thread.
    pub(in crate::bridge) fn duplicate(&mut self, thread: i32, number: RawFd) -> io::Result<OwnedFd> {
        if let Some(known) = self.threads.get(&thread) {
            match pidfd_getfd(known.pidfd.as_fd(), number) {
                // The thread has exited, and its TID may have been reused.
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
        // Before Linux 6.9, pidfds exist only for thread-group leaders.
        let process = process_of(thread).unwrap_or(thread);
        let pidfd = match pidfd_open_thread(Pid::from_raw(thread)) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => pidfd_open(Pid::from_raw(process))?,
            result => result?,
        };
        if self.job_pid.is_none() {
            self.job_pid = Some(process);
        }
        if thread == process {
            // The PID may have been reused by a new process.
            self.epolls.remove(&process);
            self.watching.remove(&process);
        }
        Ok(&self.threads.entry(thread).insert_entry(Thread { pidfd, process }).into_mut().pidfd)
    }

    /// The PID of a thread's process, or the TID if the thread isn't cached.
    pub(in crate::bridge) fn process(&self, thread: i32) -> i32 {
        self.threads.get(&thread).map_or(thread, |known| known.process)
    }

    /// Records that the thread is about to create an epoll instance.
    pub(in crate::bridge) fn note_epoll(&mut self, thread: i32) {
        if self.is_known(thread) {
            let process = self.process(thread);
            self.epolls.insert(process, Epolls { numbers: Vec::new(), begun: Some((thread, Instant::now())) });
        }
    }

    /// Whether the thread's process has an epoll instance.
    pub(in crate::bridge) fn has_epoll(&mut self, thread: i32) -> bool {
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
        // Another thread's epoll_create(2) may still be in progress. The caller's own has finished, since it made a new
        // call.
        if numbers.is_empty() && begun.is_some_and(|(maker, at)| maker != thread && at.elapsed() < EPOLL_CREATE_TIMEOUT)
        {
            return true;
        }
        let has_any = !numbers.is_empty();
        self.epolls.insert(process, Epolls { numbers, begun: None });
        has_any
    }

    /// Whether the thread's process has so many epoll registrations that looking up one socket is expensive.
    pub(in crate::bridge) fn has_many_watches(&mut self, thread: i32) -> bool {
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

    /// Returns the epoll registrations of the socket with this inode in the thread's process.
    pub(in crate::bridge) fn watches(&mut self, thread: i32, inode: u64) -> Vec<Watch> {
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

    /// Ensures that the cache entry for this TID refers to a live thread. Returns `false` if the thread is gone.
    fn is_known(&mut self, thread: i32) -> bool {
        let lives = |known: &Thread| pidfd_send_signal(known.pidfd.as_fd(), 0).is_ok();
        self.threads.get(&thread).is_some_and(lives) || self.learn(thread).is_ok()
    }

    /// Whether a descriptor of the thread has `FD_CLOEXEC`.
    pub(in crate::bridge) fn closes_on_exec(&self, thread: i32, number: RawFd) -> bool {
        let info = std::fs::read_to_string(format!("/proc/{thread}/fdinfo/{number}")).unwrap_or_default();
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
        flags
            .and_then(|flags| i32::from_str_radix(flags.trim(), 8).ok())
            .is_some_and(|flags| flags & libc::O_CLOEXEC != 0)
    }

    /// The fds of the thread's process that refer to the socket with this inode.
    pub(in crate::bridge) fn numbers_of(&self, thread: i32, inode: u64) -> Vec<RawFd> {
        let is_it = |number: &RawFd| {
            let target = std::fs::read_link(format!("/proc/{thread}/fd/{number}")).ok();
            target.and_then(|target| socket_inode(&target.to_string_lossy())) == Some(inode)
        };
        numbers_in(&format!("/proc/{thread}/fd")).into_iter().filter(is_it).collect()
    }

    /// The network namespace of a thread, by its inode; `None` when it is the job's.
    pub(in crate::bridge) fn own_network(&mut self, thread: i32) -> Option<u64> {
        let of = |thread: i32| std::fs::metadata(format!("/proc/{thread}/ns/net")).ok().map(|file| file.ino());
        if self.network.is_none() {
            self.network = self.job_pid.and_then(of);
        }
        of(thread).filter(|own| self.network.is_some_and(|jobs| jobs != *own))
    }

    /// Scans the fds of all processes of the job, and returns a (PID, fd) for each socket inode.
    pub(in crate::bridge) fn scan(&self) -> FxHashMap<u64, (i32, RawFd)> {
        let mut found = FxHashMap::default();
        for pid in of_job(self.job_pid) {
            found.extend(sockets_of(pid).map(|(inode, number)| (inode, (pid, number))));
        }
        found
    }
}

/// The inode and the fd of each socket of a process.
pub(crate) fn sockets_of(pid: i32) -> impl Iterator<Item = (u64, RawFd)> {
    numbers_in(&format!("/proc/{pid}/fd")).into_iter().filter_map(move |number| {
        let target = std::fs::read_link(format!("/proc/{pid}/fd/{number}")).ok()?;
        Some((socket_inode(&target.to_string_lossy())?, number))
    })
}

/// Whether the network namespace of a thread has more than its loopback device.
pub(in crate::bridge) fn has_devices(thread: i32) -> bool {
    let devices = std::fs::read_to_string(format!("/proc/{thread}/net/dev")).unwrap_or_default();
    // Two lines of headings come first.
    devices.lines().skip(2).any(|line| line.split_once(':').is_some_and(|(name, _)| name.trim() != "lo"))
}

/// The processes in the PID namespace of the job's init, and in those nested within it.
pub(crate) fn of_job(init: Option<i32>) -> Vec<i32> {
    let Some(ours) = init.and_then(|pid| PidNamespace::of(Pid::from_raw(pid)).ok()) else { return Vec::new() };
    numbers_in("/proc").into_iter().filter(|pid| ours.inside(Pid::from_raw(*pid)).is_ok()).collect()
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

/// Parses an fdinfo line like `tfd: 5 events: 19 data: 5 pos:0 ino:29f sdev:9` into an inode and a registration.
pub(in crate::bridge) fn watch_of(line: &str, instance: RawFd) -> Option<(u64, Watch)> {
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
pub(in crate::bridge) fn has_capability(thread: i32, capability: u32) -> bool {
    status_field(thread, "CapEff:")
        .and_then(|mask| u64::from_str_radix(&mask, 16).ok())
        .is_some_and(|mask| mask & (1 << capability) != 0)
}

/// The UID that owns the sockets which a thread creates.
pub(in crate::bridge) fn file_system_user(thread: i32) -> Option<u32> {
    status_field(thread, "Uid:")?.split_whitespace().last()?.parse().ok()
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
