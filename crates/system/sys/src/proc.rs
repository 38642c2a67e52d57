//! Parsers for the process and thread files in /proc (proc(5)).
//!
//! Files are read through a [`Proc`], a directory descriptor of a proc mount. PIDs are those of that mount's PID
//! namespace.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::Pid;

/// A proc mount.
#[derive(Debug)]
pub struct Proc {
    root: PathBuf,
    /// Keeps the descriptor open that `root` refers to.
    directory: Option<OwnedFd>,
}

/// Identifies the directory of a process or a thread in a [`Proc`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// A process.
    Process(u32),
    /// A thread: PID and TID.
    Thread(u32, u32),
}

impl Task {
    /// Path of one of its files within the mount.
    fn path(self, file: &str) -> String {
        match self {
            Task::Process(process) => format!("{process}/{file}"),
            Task::Thread(process, thread) => format!("{process}/task/{thread}/{file}"),
        }
    }
}

/// Reads a file of /proc. Such files don't report their length, so `std::fs::read` would make many small reads.
pub(crate) fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    read_all(File::open(path)?)
}

fn read_all(mut file: File) -> io::Result<Vec<u8>> {
    /// The initial buffer size, which is enough for most files. The kernel returns at most a page per read.
    const INITIAL_BYTES: usize = 8 << 10;
    let (mut content, mut length) = (vec![0; INITIAL_BYTES], 0);
    loop {
        if content.len() - length < INITIAL_BYTES / 2 {
            content.resize(2 * content.len(), 0);
        }
        match file.read(&mut content[length..]) {
            Ok(0) => break,
            Ok(count) => length += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    content.truncate(length);
    Ok(content)
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("/proc/PID/{what} has an unexpected format"))
}

impl Proc {
    /// Wraps the root directory of a proc mount.
    pub fn new(directory: OwnedFd) -> Proc {
        Proc { root: format!("/proc/self/fd/{}", directory.as_raw_fd()).into(), directory: Some(directory) }
    }

    /// The caller's own proc mount.
    pub fn own() -> Proc {
        Proc { root: "/proc".into(), directory: None }
    }

    /// Path of a file of a process or thread, valid only in this process.
    pub fn path(&self, task: Task, file: &str) -> PathBuf {
        self.root.join(task.path(file))
    }

    /// Content of a file.
    pub fn read(&self, task: Task, file: &str) -> io::Result<Vec<u8>> {
        read_all(self.open(task, file)?)
    }

    fn open(&self, task: Task, file: &str) -> io::Result<File> {
        let Some(directory) = &self.directory else { return File::open(self.path(task, file)) };
        Ok(crate::fd::open_at(Some(directory.as_fd()), task.path(file).as_ref(), libc::O_RDONLY, 0)?.into())
    }

    /// Content of a file that is text.
    pub fn read_text(&self, task: Task, file: &str) -> io::Result<String> {
        let text = String::from_utf8(self.read(task, file)?);
        Ok(text.unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
    }

    /// Where a link points.
    pub fn link(&self, task: Task, file: &str) -> io::Result<PathBuf> {
        let Some(directory) = &self.directory else { return std::fs::read_link(self.path(task, file)) };
        let target = nix::fcntl::readlinkat(directory, task.path(file).as_str())?;
        Ok(target.into())
    }

    /// The inode number of a task's namespace, by its name in `ns/`. Reading the link takes half the time of stat(2),
    /// which has to instantiate the inode.
    pub fn namespace(&self, task: Task, name: &str) -> io::Result<u64> {
        let link = self.link(task, &format!("ns/{name}"))?;
        let inode = link.to_str().and_then(|link| link.split_once('[')?.1.strip_suffix(']')?.parse().ok());
        inode.ok_or_else(|| malformed("ns"))
    }

    /// Writes a file.
    pub fn write(&self, task: Task, file: &str, content: &[u8]) -> io::Result<()> {
        std::fs::write(self.path(task, file), content)
    }

    /// All processes, ascending.
    pub fn processes(&self) -> io::Result<Vec<u32>> {
        numbers(&self.root)
    }

    /// All threads of a process, ascending.
    pub fn threads(&self, process: u32) -> io::Result<Vec<u32>> {
        numbers(&self.path(Task::Process(process), "task"))
    }

    /// How many threads [`Proc::threads`] would list.
    pub fn thread_count(&self, process: u32) -> io::Result<usize> {
        // The link count of `task` is the number of threads plus 2.
        let links = std::fs::metadata(self.path(Task::Process(process), "task"))?.nlink();
        usize::try_from(links.saturating_sub(2)).map_err(io::Error::other)
    }

    /// The path of a process's cgroup v2 directory in its own mount namespace.
    pub fn cgroup_path(&self, process: u32) -> Option<PathBuf> {
        let read = |file| self.read_text(Task::Process(process), file).ok();
        cgroup_directory(&read("cgroup")?, &read("mountinfo")?)
    }

    /// `stat`.
    pub fn stat(&self, task: Task) -> io::Result<Stat> {
        Stat::parse(&self.read(task, "stat")?).ok_or_else(|| malformed("stat"))
    }

    /// `status`.
    pub fn status(&self, task: Task) -> io::Result<Status> {
        Status::parse(&self.read_text(task, "status")?).ok_or_else(|| malformed("status"))
    }

    /// Opens `status` for later reads, and has the kernel allocate its buffer.
    pub fn open_status(&self, task: Task) -> io::Result<StatusFile> {
        let file = self.open(task, "status")?;
        file.read_at(&mut [0], 0).map(|_| StatusFile(file))
    }

    /// `timers`.
    pub fn timers(&self, process: u32) -> io::Result<Vec<Timer>> {
        parse_timers(&self.read_text(Task::Process(process), "timers")?).ok_or_else(|| malformed("timers"))
    }

    /// `limits`: soft and hard limit of each resource, indexed by its number. prlimit(2) would need a capability when
    /// the process has changed its user or group.
    pub fn limits(&self, process: u32) -> io::Result<Vec<(u64, u64)>> {
        parse_limits(&self.read_text(Task::Process(process), "limits")?).ok_or_else(|| malformed("limits"))
    }
}

/// The kernel prints one line per resource, in the order of their numbers, with columns of fixed width
/// (fs/proc/base.c).
fn parse_limits(text: &str) -> Option<Vec<(u64, u64)>> {
    let value = |line: &str, from: usize| match line.get(from..from + 20)?.trim() {
        // RLIM64_INFINITY
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    };
    text.lines().skip(1).map(|line| Some((value(line, 26)?, value(line, 47)?))).collect()
}

fn numbers(directory: &Path) -> io::Result<Vec<u32>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let name = entry?.file_name().into_vec();
        if let Some(number) = std::str::from_utf8(&name).ok().and_then(|name| name.parse().ok()) {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// `/proc/PID/stat` (proc_pid_stat(5)), the fields that matter here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stat {
    pub comm: Vec<u8>,
    pub state: u8,
    pub parent: u32,
    pub group: u32,
    pub session: u32,
    pub terminal: i32,
    /// Foreground process group of the terminal; -1 without one.
    pub foreground: i32,
    pub own: Counters,
    /// Of the children that its process has waited for.
    pub children: Counters,
    /// Start time, in clock ticks since boot.
    pub start_time: u64,
    pub threads: u32,
    pub start_code: u64,
    pub end_code: u64,
    pub start_stack: u64,
    pub exit_signal: i32,
    pub start_data: u64,
    pub end_data: u64,
    pub start_brk: u64,
    pub arg_start: u64,
    pub arg_end: u64,
    pub env_start: u64,
    pub env_end: u64,
    /// As wait(2) reports it.
    pub exit_status: i32,
}

/// The resource usage in a [`Stat`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub minor_faults: u64,
    pub major_faults: u64,
    pub user_ticks: u64,
    pub system_ticks: u64,
}

impl Stat {
    /// Start time, since boot.
    pub fn started(&self) -> Duration {
        /// The length of a clock tick: USER_HZ is always 100.
        const TICK_MS: u64 = 10;
        Duration::from_millis(self.start_time.saturating_mul(TICK_MS))
    }

    fn parse(text: &[u8]) -> Option<Stat> {
        // The name may contain anything, even parentheses.
        let open = text.iter().position(|byte| *byte == b'(')?;
        let close = text.iter().rposition(|byte| *byte == b')')?;
        let comm = text.get(open + 1..close)?.to_vec();
        let rest = std::str::from_utf8(text.get(close + 1..)?).ok()?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        // Numbered as in the manual page, where the state is field 3.
        let field = |number: usize| fields.get(number - 3).copied();
        fn number<T: std::str::FromStr>(field: Option<&str>) -> Option<T> {
            field?.parse().ok()
        }
        let counters = |numbers: [usize; 4]| {
            let [minor_faults, major_faults, user_ticks, system_ticks] = numbers.map(|at| number(field(at)));
            Some(Counters {
                minor_faults: minor_faults?,
                major_faults: major_faults?,
                user_ticks: user_ticks?,
                system_ticks: system_ticks?,
            })
        };
        // A PID is never negative, and is 0 for a process outside the mount's PID namespace.
        Some(Stat {
            comm,
            state: *field(3)?.as_bytes().first()?,
            parent: number(field(4))?,
            group: number(field(5))?,
            session: number(field(6))?,
            terminal: number(field(7))?,
            foreground: number(field(8))?,
            own: counters([10, 12, 14, 15])?,
            children: counters([11, 13, 16, 17])?,
            threads: number(field(20))?,
            start_time: number(field(22))?,
            start_code: number(field(26))?,
            end_code: number(field(27))?,
            start_stack: number(field(28))?,
            exit_signal: number(field(38))?,
            start_data: number(field(45))?,
            end_data: number(field(46))?,
            start_brk: number(field(47))?,
            arg_start: number(field(48))?,
            arg_end: number(field(49))?,
            env_start: number(field(50))?,
            env_end: number(field(51))?,
            exit_status: number(field(52))?,
        })
    }

    /// Whether the process has exited and is not yet reaped.
    pub fn is_zombie(&self) -> bool {
        matches!(self.state, b'Z' | b'X')
    }
}

/// `/proc/PID/status` (proc_pid_status(5)), the fields that matter here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The PID of its process.
    pub process: u32,
    pub umask: u32,
    pub tracer: u32,
    /// Real, effective, saved, file system.
    pub uids: [u32; 4],
    /// Real, effective, saved, file system.
    pub gids: [u32; 4],
    pub groups: Vec<u32>,
    pub inheritable: u64,
    pub permitted: u64,
    pub effective: u64,
    pub bounding: u64,
    pub ambient: u64,
    pub no_new_privileges: bool,
    /// 0 none, 1 strict, 2 filter.
    pub seccomp: u32,
    pub seccomp_filters: u32,
    /// Resident memory in bytes.
    pub resident: u64,
    pub peak_resident: u64,
    /// Memory that stays resident (mlock(2)), in bytes.
    pub locked: u64,
    /// The address bits that the CPU uses; the others are tag bits (Linear Address Masking).
    pub untag_mask: u64,
    /// Hardware features in use for threads ("shstk").
    pub thread_features: String,
    pub voluntary_switches: u64,
    pub involuntary_switches: u64,
    /// `NSpid`: the PID in each nested PID namespace, from the mount's namespace inwards.
    pub numbers: Vec<u32>,
    /// `NSpgid`: the process group ID in each namespace; 0 where the group is not visible.
    pub group_numbers: Vec<u32>,
    /// `NSsid`: the session ID in each namespace.
    pub session_numbers: Vec<u32>,
}

/// An open `status` file.
#[derive(Debug)]
pub struct StatusFile(File);

impl StatusFile {
    /// Reads the task's current status. Fails if it has exited, or has so many groups that the text exceeds a page.
    pub fn read(&self) -> io::Result<Status> {
        Status::parse(&String::from_utf8_lossy(self.read_text(&mut [0; 4096])?)).ok_or_else(|| malformed("status"))
    }

    /// Reads the current text. Fails if the task has exited, or if the text fills `buffer`.
    pub fn read_text<'b>(&self, buffer: &'b mut [u8]) -> io::Result<&'b [u8]> {
        let length = self.0.read_at(buffer, 0)?;
        (length < buffer.len()).then(|| &buffer[..length]).ok_or_else(|| malformed("status"))
    }
}

impl AsFd for StatusFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Status {
    fn parse(text: &str) -> Option<Status> {
        let mut status = Status { untag_mask: u64::MAX, ..Status::default() };
        let hexadecimal = |value: &str| u64::from_str_radix(value.trim_start_matches("0x"), 16).ok();
        let four = |value: &str| -> Option<[u32; 4]> {
            let numbers: Vec<u32> = value.split_ascii_whitespace().map(|n| n.parse().ok()).collect::<Option<_>>()?;
            numbers.try_into().ok()
        };
        let list = |value: &str| value.split_ascii_whitespace().map(|n| n.parse().ok()).collect::<Option<Vec<u32>>>();
        // Scan bytewise: on such short lines `str` searches are slower, and the pause reads 60 lines per thread.
        let mut rest = text;
        while let Some((key, after)) = split_at_byte(rest, b':') {
            let value;
            (value, rest) = split_at_byte(after, b'\n').unwrap_or((after, ""));
            let value = value.trim_ascii();
            match key {
                "NSpid" => status.numbers = list(value)?,
                "NSpgid" => status.group_numbers = list(value)?,
                "NSsid" => status.session_numbers = list(value)?,
                "Tgid" => status.process = value.parse().ok()?,
                "Umask" => status.umask = u32::from_str_radix(value, 8).ok()?,
                "TracerPid" => status.tracer = value.parse().ok()?,
                "Uid" => status.uids = four(value)?,
                "Gid" => status.gids = four(value)?,
                "Groups" => {
                    status.groups = value.split_ascii_whitespace().map(|n| n.parse().ok()).collect::<Option<_>>()?;
                }
                "CapInh" => status.inheritable = hexadecimal(value)?,
                "CapPrm" => status.permitted = hexadecimal(value)?,
                "CapEff" => status.effective = hexadecimal(value)?,
                "CapBnd" => status.bounding = hexadecimal(value)?,
                "CapAmb" => status.ambient = hexadecimal(value)?,
                "NoNewPrivs" => status.no_new_privileges = value != "0",
                "Seccomp" => status.seccomp = value.parse().ok()?,
                "Seccomp_filters" => status.seccomp_filters = value.parse().ok()?,
                "VmRSS" => status.resident = value.split(' ').next()?.parse::<u64>().ok()? << 10,
                "VmHWM" => status.peak_resident = value.split(' ').next()?.parse::<u64>().ok()? << 10,
                "VmLck" => status.locked = value.split(' ').next()?.parse::<u64>().ok()? << 10,
                "untag_mask" => status.untag_mask = hexadecimal(value)?,
                "x86_Thread_features" => status.thread_features = value.to_owned(),
                "voluntary_ctxt_switches" => status.voluntary_switches = value.parse().ok()?,
                "nonvoluntary_ctxt_switches" => status.involuntary_switches = value.parse().ok()?,
                _ => {}
            }
        }
        Some(status)
    }
}

/// Splits `text` at the first occurrence of the ASCII character `mark`.
fn split_at_byte(text: &str, mark: u8) -> Option<(&str, &str)> {
    let at = text.bytes().position(|byte| byte == mark)?;
    Some((&text[..at], &text[at + 1..]))
}

/// A timer of `/proc/PID/timers` (proc_pid_timers(5)).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timer {
    /// The timer ID.
    pub id: i32,
    /// Signal number.
    pub signal: i32,
    /// `sigev_value`.
    pub value: u64,
    /// SIGEV_SIGNAL (0), SIGEV_NONE (1) or SIGEV_THREAD (2), with SIGEV_THREAD_ID (4) added for one thread.
    pub notify: i32,
    /// The process or thread that is notified.
    pub target: u32,
    /// The clock.
    pub clock: i32,
}

fn parse_timers(text: &str) -> Option<Vec<Timer>> {
    let mut timers: Vec<Timer> = Vec::new();
    for line in text.lines() {
        let (key, value) = line.split_once(':')?;
        let value = value.trim();
        if key == "ID" {
            timers.push(Timer { id: value.parse().ok()?, ..Timer::default() });
            continue;
        }
        let timer = timers.last_mut()?;
        match key {
            "signal" => {
                let (signal, pointer) = value.split_once('/')?;
                timer.signal = signal.parse().ok()?;
                timer.value = u64::from_str_radix(pointer.trim_start_matches("0x"), 16).unwrap_or_default();
            }
            "notify" => {
                let (how, whom) = value.split_once('/')?;
                let (kind, number) = whom.split_once('.')?;
                timer.notify = match how {
                    "signal" => 0,
                    "none" => 1,
                    "thread" => 2,
                    _ => return None,
                };
                if kind == "tid" {
                    timer.notify |= 4;
                }
                timer.target = number.parse().ok()?;
            }
            "ClockID" => timer.clock = value.parse().ok()?,
            _ => {}
        }
    }
    Some(timers)
}

/// `MemAvailable` of /proc/meminfo, in bytes.
pub fn available_memory() -> u64 {
    memory_figure("MemAvailable:")
}

/// `MemTotal` of /proc/meminfo, in bytes.
pub fn total_memory() -> u64 {
    memory_figure("MemTotal:")
}

fn memory_figure(label: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(label));
    let kilobytes = line.and_then(|line| line.split_ascii_whitespace().next()?.parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1024
}

/// The address that a process's vDSO had at exec (AT_SYSINFO_EHDR, getauxval(3)).
pub fn vdso_address(pid: Pid) -> Option<u64> {
    let text = read_file(format!("/proc/{pid}/auxv").as_ref()).ok()?;
    let words = text.as_chunks::<8>().0.iter().map(|word| u64::from_ne_bytes(*word));
    let words: Vec<u64> = words.collect();
    words.as_chunks::<2>().0.iter().find(|pair| pair[0] == libc::AT_SYSINFO_EHDR).map(|pair| pair[1])
}

/// The path of a process's cgroup v2 directory, given the content of its `cgroup` and `mountinfo` files.
pub fn cgroup_directory(own: &str, mounts: &str) -> Option<PathBuf> {
    let path = own.lines().find_map(|line| line.strip_prefix("0::"))?;
    let mount = crate::mountinfo::parse(mounts.as_bytes()).into_iter().find(|it| it.kind == "cgroup2")?;
    Some(mount.path().join(Path::new(path).strip_prefix(mount.root_path()).ok()?))
}

/// The directories with the path of a v2 cgroup in those v1 hierarchies that account for resources. They need not exist.
/// There are none unless the machine has systemd's hybrid layout.
pub fn cgroup_namesakes(unified: &Path) -> impl Iterator<Item = PathBuf> {
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = ["cpu", "cpuacct", "memory", "pids", "blkio"].into_iter().map(|name| root.join(name));
    hierarchies.filter_map(move |hierarchy| Some(hierarchy.join(unified.strip_prefix(root.join("unified")).ok()?)))
}

/// The files to which a PID is written to move it into a v2 cgroup, and into its existing [namesakes](cgroup_namesakes).
pub fn cgroup_member_files(unified: &Path) -> impl Iterator<Item = PathBuf> {
    let namesakes = cgroup_namesakes(unified).filter(|directory| directory.exists());
    std::iter::once(unified.to_owned()).chain(namesakes).map(|directory| directory.join("cgroup.procs"))
}

/// Writes a PID to the [`cgroup_member_files`].
pub fn enter_cgroup(unified: &Path, process: Pid) -> io::Result<()> {
    cgroup_member_files(unified).try_for_each(|file| std::fs::write(file, process.to_string()))
}

/// [`Proc::namespace`] for a PID in the caller's namespace.
pub fn namespace(pid: Pid, name: &str) -> io::Result<u64> {
    Proc::own().namespace(Task::Process(pid.as_raw().unsigned_abs()), name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_and_thread_count_agree_with_the_slow_lookups() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let proc = Proc::new(File::open("/proc").unwrap().into());
        let (count, inode) = (proc.thread_count(child.id()), proc.namespace(Task::Process(child.id()), "net"));
        let file = std::fs::metadata(format!("/proc/{}/ns/net", child.id()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!((count.unwrap(), inode.unwrap()), (1, file.unwrap().ino()));
    }

    #[test]
    fn stat_with_a_name_of_parentheses() {
        let mut text = b"7 (a) (b) S 1 7 7 0 -1 ".to_vec();
        let rest: Vec<String> = (9..=52).map(|number: u32| number.to_string()).collect();
        text.extend_from_slice(rest.join(" ").as_bytes());
        let stat = Stat::parse(&text).expect("it is well-formed");
        assert_eq!(stat.comm, b"a) (b");
        assert_eq!((stat.state, stat.parent, stat.start_time, stat.exit_status), (b'S', 1, 22, 52));
    }

    #[test]
    fn limits_agree_with_prlimit() {
        let own = std::process::id();
        let limits = Proc::own().limits(own).expect("they can be read");
        assert!(limits.len() >= 16);
        let pid = crate::Pid::from_raw(own.cast_signed());
        for (resource, limit) in (0..).zip(&limits) {
            assert_eq!(
                *limit,
                crate::process::limit(pid, resource).expect("a process can read its own limits"),
                "{resource}"
            );
        }
    }

    #[test]
    fn own_files_can_be_read() {
        let proc = Proc::own();
        let task = Task::Process(std::process::id());
        assert!(!proc.stat(task).expect("it is there").is_zombie());
        assert!(proc.status(task).expect("it is there").bounding != 0);
        assert!(proc.threads(std::process::id()).expect("it is there").contains(&std::process::id()));
    }

    #[test]
    fn timers_are_parsed() {
        let text = "ID: 3\nsignal: 34/0000000000001234\nnotify: signal/tid.77\nClockID: 1\n\
                    ID: 4\nsignal: 14/0000000000000000\nnotify: none/pid.70\nClockID: 0\n";
        let timers = parse_timers(text).expect("it is well-formed");
        assert_eq!(timers[0], Timer { id: 3, signal: 34, value: 0x1234, notify: 4, target: 77, clock: 1 });
        assert_eq!(timers[1], Timer { id: 4, signal: 14, value: 0, notify: 1, target: 70, clock: 0 });
    }
}
