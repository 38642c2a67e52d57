//! A FUSE file system with copies of `/proc/PID/stat`, which have a task's own start time and its whole usage.
//!
//! Each read from the beginning reads the real file, so all other fields are current.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use checkpoint_model::image::accounts::Account;
use checkpoint_sandbox::view::ledger::{CoverId, Ledger, Subject};
use fuser::{
    AccessFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenAccMode, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyXattr, Request, Session,
    SessionACL,
};
use sys::Pid;
use sys::namespaces::mounts::{self, Attributes};
use sys::proc::{Counters, Proc, Task};

const DEVICE: &str = "/dev/fuse";
const CAP_SYS_PTRACE: u64 = 1 << 19;

// The fields of proc_pid_stat(5), by their numbers there.
const STATE: usize = 3;
/// The minor faults, major faults, user time and system time.
const OWN_COUNTERS: [usize; 4] = [10, 12, 14, 15];
const CHILDREN_COUNTERS: [usize; 4] = [11, 13, 16, 17];
const START_TIME: usize = 22;
/// The addresses that only a process which may trace the task can see, and the values that others get.
const PROTECTED: [(std::ops::RangeInclusive<usize>, u64); 4] = [(26..=27, 1), (28..=30, 0), (35..=35, 0), (45..=52, 0)];

/// Whether this machine can mount the file system.
pub(crate) fn is_available() -> bool {
    open_device().is_ok()
}

fn open_device() -> io::Result<File> {
    File::options().read(true).write(true).open(DEVICE)
}

/// The task that a file describes.
#[derive(Clone, Debug)]
pub(super) struct Original {
    /// Its real file.
    pub path: PathBuf,
    /// Its process, in the job and in the shim's namespace.
    pub process: (u32, Pid),
    pub subject: Subject,
}

/// The files, by their inode numbers, which are also their names.
#[derive(Clone, Debug, Default)]
pub(super) struct Files(Arc<Mutex<HashMap<u64, Original>>>);

impl Files {
    /// Returns the new file's name.
    pub fn add(&self, id: CoverId, original: Original) -> String {
        lock(&self.0).insert(id.inode(), original);
        id.inode().to_string()
    }

    fn get(&self, inode: INodeNo) -> Result<Original, Errno> {
        lock(&self.0).get(&inode.0).cloned().ok_or(Errno::ENOENT)
    }
}

/// Returns a detached mount of the file system. A thread serves it until its last mount is gone.
pub(super) fn mount(files: Files, ledger: Ledger) -> io::Result<OwnedFd> {
    let device = open_device()?;
    let options = format!("fd={},rootmode=40500,user_id=0,group_id=0,allow_other", device.as_raw_fd());
    let mount = mounts::make("fuse", sys::mountinfo::STAT_COVERS, options.as_bytes())?;
    mounts::add_attributes(std::os::fd::AsFd::as_fd(&mount), Attributes::READ_ONLY | Attributes::NO_EXEC)?;
    let server = Server { files, ledger, open: Mutex::default() };
    // The kernel aborts the requests only when the device is closed. A killed shim whose other thread waits for a response
    // would never close it.
    sys::helper_thread::spawn_with_own_table("stat files", device.into(), move |device| {
        drop(Session::from_fd(server, device, SessionACL::All, fuser::Config::default()).and_then(Session::run));
    })?;
    Ok(mount)
}

struct Server {
    files: Files,
    ledger: Ledger,
    /// The real files that are open, each with its last text, by their descriptors.
    open: Mutex<HashMap<u64, (File, Vec<u8>)>>,
}

impl Server {
    /// The owner of a task's files changes with its credentials.
    fn attributes(&self, ino: INodeNo) -> Result<FileAttr, Errno> {
        let (kind, real) = match ino {
            INodeNo::ROOT => (FileType::Directory, None),
            _ => (FileType::RegularFile, fs::metadata(self.files.get(ino)?.path).ok()),
        };
        let (uid, gid) = real.as_ref().map_or((0, 0), |real| (real.uid(), real.gid()));
        let time = real.and_then(|real| real.modified().ok()).unwrap_or(SystemTime::UNIX_EPOCH);
        let (atime, mtime, ctime, crtime, perm) = (time, time, time, time, 0o444);
        let (size, blocks, nlink, rdev, blksize, flags) = (0, 0, 1, 0, 1024, 0);
        Ok(FileAttr {
            ino,
            size,
            blocks,
            atime,
            mtime,
            ctime,
            crtime,
            kind,
            perm,
            nlink,
            uid,
            gid,
            rdev,
            blksize,
            flags,
        })
    }

    fn text(&self, request: &Request, inode: INodeNo, file: &File) -> Result<Vec<u8>, Errno> {
        let Original { process: (process, pid), subject, .. } = self.files.get(inode)?;
        let mut buffer = [0; 4096];
        let length = file.read_at(&mut buffer, 0)?;
        let may_trace = request.uid() == Some(file.metadata()?.uid())
            || Proc::own().status(Task::Process(request.pid())).is_ok_and(|reader| {
                reader.process == pid.as_raw().unsigned_abs()
                    || request.uid() == Some(0) && reader.effective & CAP_SYS_PTRACE != 0
            });
        let carried = |start_time| [subject, Subject::Children(process)].map(|it| self.ledger.carried(it, start_time));
        correct(&buffer[..length], carried, may_trace).ok_or(Errno::EIO)
    }
}

/// Adds the accounts of a task and of its process's children to its real `stat`. `carried` finds them by its start time.
fn correct(real: &[u8], carried: impl Fn(u64) -> [Option<Account>; 2], may_trace: bool) -> Option<Vec<u8>> {
    // The name may contain anything, even parentheses.
    let (head, rest) = real.split_at(real.iter().rposition(|byte| *byte == b')')? + 1);
    let mut fields = vec![String::new(); STATE];
    fields.extend(str::from_utf8(rest).ok()?.split_ascii_whitespace().map(str::to_owned));
    let [own, children] = carried(fields.get(START_TIME)?.parse().ok()?);
    for (account, numbers) in [(own, OWN_COUNTERS), (children, CHILDREN_COUNTERS)] {
        let Counters { minor_faults, major_faults, user_ticks, system_ticks } =
            account.unwrap_or_default().usage.counters();
        for (number, added) in numbers.into_iter().zip([minor_faults, major_faults, user_ticks, system_ticks]) {
            fields[number] = fields[number].parse::<u64>().ok()?.saturating_add(added).to_string();
        }
    }
    if let Some(own) = own {
        fields[START_TIME] = own.start_ticks.to_string();
    }
    for (numbers, value) in PROTECTED.into_iter().filter(|_| !may_trace) {
        fields.get_mut(numbers)?.fill(value.to_string());
    }
    Some([head, b" ", fields[STATE..].join(" ").as_bytes(), b"\n"].concat())
}

impl Filesystem for Server {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let inode = name.to_str().and_then(|name| name.parse().ok()).ok_or(Errno::ENOENT);
        match inode.and_then(|inode| self.attributes(INodeNo(inode))) {
            Ok(attributes) => reply.entry(&Duration::ZERO, &attributes, Generation(0)),
            Err(errno) => reply.error(errno),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(inode) {
            Ok(attributes) => reply.attr(&Duration::ZERO, &attributes),
            Err(errno) => reply.error(errno),
        }
    }

    fn open(&self, _: &Request, inode: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        if flags.acc_mode() != OpenAccMode::O_RDONLY {
            return reply.error(Errno::EACCES);
        }
        match self.files.get(inode).and_then(|original| Ok(File::open(original.path)?)) {
            Ok(file) => {
                let handle = u64::from(file.as_raw_fd().unsigned_abs());
                lock(&self.open).insert(handle, (file, Vec::new()));
                reply.opened(FileHandle(handle), FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH);
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn read(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut open = lock(&self.open);
        let Some((file, text)) = open.get_mut(&handle.0) else { return reply.error(Errno::EBADF) };
        if offset == 0 || text.is_empty() {
            match self.text(request, inode, file) {
                Ok(current) => *text = current,
                Err(errno) => return reply.error(errno),
            }
        }
        let rest = usize::try_from(offset).ok().and_then(|offset| text.get(offset..)).unwrap_or_default();
        reply.data(&rest[..rest.len().min(size as usize)]);
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        lock(&self.open).remove(&handle.0);
        reply.ok();
    }

    // The default methods would log a warning.
    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn access(&self, _: &Request, _: INodeNo, _: AccessFlags, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use checkpoint_model::image::accounts::ResourceUsage;

    use super::*;

    #[test]
    fn only_the_counters_the_start_time_and_the_protected_fields_change() {
        let line = |field: &dyn Fn(u64) -> u64| {
            format!("7 (a) b) S {}\n", Vec::from_iter((4..=52).map(|number| field(number).to_string())).join(" "))
        };
        let usage = ResourceUsage { user_us: 1_009_999, major_faults: 100, ..ResourceUsage::default() };
        let carried = |start_time| [(start_time == 22).then_some(Account { start_ticks: 5, usage }), None];
        let corrected = |number| match number {
            12 | 14 => number + 100,
            22 => 5,
            _ => number,
        };
        let hidden = |number| match number {
            26 | 27 => 1,
            28..=30 | 35 | 45.. => 0,
            _ => corrected(number),
        };
        let real = line(&|number| number);
        assert_eq!(correct(real.as_bytes(), carried, true).unwrap(), line(&corrected).as_bytes());
        assert_eq!(correct(real.as_bytes(), carried, false).unwrap(), line(&hidden).as_bytes());
    }
}
