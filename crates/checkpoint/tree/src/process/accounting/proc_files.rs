//! A FUSE file system with copies of the files in `/proc/PID`, which have a task's own start time and its whole usage. It
//! also has the `cpu.stat` of the job's cgroups.
//!
//! Each read from the beginning reads the real file, so all other fields are current.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use checkpoint_model::image::accounts::ResourceUsage;
use checkpoint_sandbox::view::ledger::{AccountFile, CoverId, Ledger, Subject};
use fuser::{
    AccessFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenAccMode, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyXattr, Request, Session,
    SessionACL,
};
use sys::Pid;
use sys::namespaces::mounts::{self, Attributes};
use sys::proc::{Proc, Task};

use super::cgroup_times::{self, CpuStat};
use super::proc_text;

const DEVICE: &str = "/dev/fuse";
/// The size that each file claims, as those in sysfs do. With 0, sendfile(2) would find the file empty without asking.
const SIZE_BYTES: u32 = 16 << 10;
const CAP_SYS_PTRACE: u64 = 1 << 19;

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
    pub file: AccountFile,
    /// Its process, in the job and in the shim's namespace.
    pub process: (u32, Pid),
    pub subject: Subject,
}

#[derive(Clone, Debug)]
enum Covered {
    Task(Original),
    Cgroup(CpuStat),
}

impl Covered {
    fn path(self) -> PathBuf {
        match self {
            Covered::Task(Original { path, .. }) | Covered::Cgroup(CpuStat { real: path, .. }) => path,
        }
    }
}

/// The files, by their inode numbers, which are also their names.
#[derive(Clone, Debug, Default)]
pub(super) struct Files(Arc<Mutex<HashMap<u64, Covered>>>);

impl Files {
    /// Returns the new file's name.
    pub fn add(&self, id: CoverId, original: Original) -> String {
        lock(&self.0).insert(id.inode(), Covered::Task(original));
        id.inode().to_string()
    }

    /// As [`Files::add`]. Its inode number is below those of the tasks' files.
    pub fn add_cgroup(&self, file: CpuStat) -> String {
        let mut all = lock(&self.0);
        let inode = INodeNo::ROOT.0 + 1 + all.len() as u64;
        all.insert(inode, Covered::Cgroup(file));
        inode.to_string()
    }

    fn get(&self, inode: INodeNo) -> Result<Covered, Errno> {
        lock(&self.0).get(&inode.0).cloned().ok_or(Errno::ENOENT)
    }
}

/// Returns a detached mount of the file system. A thread serves it until its last mount is gone.
pub(super) fn mount(files: Files, ledger: Ledger) -> io::Result<OwnedFd> {
    let device = open_device()?;
    let options = format!("fd={},rootmode=40500,user_id=0,group_id=0,allow_other", device.as_raw_fd());
    let mount = mounts::make("fuse", sys::mountinfo::TASK_COVERS, options.as_bytes())?;
    mounts::add_attributes(mount.as_fd(), Attributes::READ_ONLY | Attributes::NO_EXEC)?;
    let server = Server { files, ledger, open: Mutex::default() };
    // The kernel aborts the requests only when the device is closed. A killed shim whose other thread waits for a response
    // would never close it.
    sys::helper_thread::spawn_with_own_table("proc files", device.into(), move |device| {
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
            _ => (FileType::RegularFile, fs::metadata(self.files.get(ino)?.path()).ok()),
        };
        let (uid, gid) = real.as_ref().map_or((0, 0), |real| (real.uid(), real.gid()));
        let perm = real.as_ref().map_or(0o444, |real| (real.mode() & 0o777) as u16);
        let time = real.and_then(|real| real.modified().ok()).unwrap_or(SystemTime::UNIX_EPOCH);
        let (atime, mtime, ctime, crtime) = (time, time, time, time);
        let (size, blocks, nlink, rdev, blksize, flags) = (SIZE_BYTES.into(), 0, 1, 0, SIZE_BYTES, 0);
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

    fn text(&self, request: &Request, inode: INodeNo, mut file: &File) -> Result<Vec<u8>, Errno> {
        let mut real = Vec::with_capacity(4096);
        file.rewind().and_then(|()| file.read_to_end(&mut real))?;
        let Original { file: kind, process: (process, pid), subject, .. } = match self.files.get(inode)? {
            Covered::Task(original) => original,
            Covered::Cgroup(CpuStat { container, .. }) => {
                let carried = self.ledger.carried_cgroup_times(&container);
                return Ok(cgroup_times::add(&String::from_utf8_lossy(&real), &carried).into_bytes());
            }
        };
        // The read has succeeded, so the restored task still exists, and its start time needs no check.
        let carried = |subject| self.ledger.carried(subject, 0);
        let usage = |subject| carried(subject).unwrap_or_default().usage;
        // Some counters in the files of a process are those of its main thread.
        let thread = usage(if let Subject::Thread(_) = subject { subject } else { Subject::Thread(process) });
        let reader = Task::Process(request.pid());
        let text = match kind {
            AccountFile::Stat => carried(subject).and_then(|own| {
                proc_text::stat(&real, own, usage(Subject::Children(process)), may_trace(request, file, pid))
            }),
            AccountFile::Status => {
                let map = |name| Proc::own().read_text(reader, name).unwrap_or_default();
                let maps = (!has_our_users(reader)).then(|| ["uid_map", "gid_map"].map(map));
                let peak_resident_kb = usage(Subject::Process(process)).peak_resident_kb;
                Some(proc_text::status(&real, ResourceUsage { peak_resident_kb, ..thread }, maps.as_ref()))
            }
            AccountFile::Schedstat => proc_text::schedstat(&real, thread),
            AccountFile::Io if !may_trace(request, file, pid) => return Err(Errno::EACCES),
            AccountFile::Io if matches!(subject, Subject::Thread(_)) => Some(proc_text::io(&real, thread.io())),
            AccountFile::Io => Some(proc_text::io(&real, self.ledger.carried_io(process, 0))),
        };
        text.ok_or(Errno::EIO)
    }
}

/// Whether the reader of a file may trace its process, by the rules of ptrace(2).
fn may_trace(request: &Request, file: &File, process: Pid) -> bool {
    let (reader, process) = (Task::Process(request.pid()), process.as_raw().unsigned_abs());
    let by_credentials = || {
        let status = Proc::own().status(reader).ok()?;
        if status.process == process || status.effective & CAP_SYS_PTRACE != 0 && has_our_users(reader) {
            return Some(true);
        }
        // The files of a process that isn't dumpable belong to root.
        let (owner, theirs) = (file.metadata().ok()?, Proc::own().status(Task::Process(process)).ok()?);
        let has_ids = theirs.uids[..3].iter().chain([&owner.uid()]).all(|uid| *uid == status.uids[3])
            && theirs.gids[..3].iter().all(|gid| *gid == status.gids[3]);
        Some(has_ids && theirs.permitted & !status.effective == 0)
    };
    request.pid() == process || by_credentials().unwrap_or(false)
}

/// Whether a task is in the shim's user namespace.
fn has_our_users(task: Task) -> bool {
    let namespace = |task| Proc::own().namespace(task, "user").ok();
    namespace(task) == namespace(Task::Process(std::process::id()))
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
        match self.files.get(inode).and_then(|original| Ok(File::open(original.path())?)) {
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
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // Only sendfile(2) and splice(2) read through the page cache, which names no owner. The real files refuse them too.
        if owner.is_none() {
            return reply.error(Errno::EINVAL);
        }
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
