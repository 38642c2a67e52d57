//! One handler for each kind of open file.
//!
//! A handler [recognises](Handler::recognises) its kind in a scan, reports [obstacles](Handler::obstacle) while the job
//! runs, without modifying the file, and [dumps](Handler::dump) the file once the job is frozen. The functions that
//! restore a kind from its image are in the same module.

mod corked;
mod datagrams;
pub(crate) mod directories;
pub(crate) mod dnotify;
pub(crate) mod epoll;
pub(crate) mod events;
pub(crate) mod hard_linked;
pub(crate) mod inotify;
pub(crate) mod locks;
pub(crate) mod message_queues;
mod multicast;
pub(crate) mod namespaces;
pub(crate) mod packet_ring;
pub(crate) mod paths;
pub(crate) mod pidfd;
pub(crate) mod pipes;
mod pressure;
mod raw_peer;
mod reuseport;
pub(crate) mod sockets;
mod stale_proc;
pub(crate) mod terminals;
pub(crate) mod unix;
pub mod unlinked;
pub(crate) mod unnamed_files;
mod unsupported;

use std::cell::OnceCell;
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::AsFd;

use checkpoint_model::external::{External, ExternalKey, FdKind};
use checkpoint_model::image::descriptors::{Kind, TreeDescriptors};
use checkpoint_model::image::layout::Layout;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::container::hub;
use checkpoint_sandbox::enter;
use checkpoint_sandbox::files::hard_links::LinkFinder;
use sys::libc;
use sys::socket::diag::{self, UnixSocket};

use crate::in_flight::Queues;
use crate::job::Job;
use crate::scan::{Scan, ScannedFile};

/// Why a file couldn't be dumped.
#[derive(Debug)]
pub(crate) enum DumpError {
    /// The file can't be migrated.
    Blocked(Cause),
    /// A system call failed.
    System(io::Error),
}

impl From<io::Error> for DumpError {
    fn from(error: io::Error) -> DumpError {
        DumpError::System(error)
    }
}

/// Converts an error of [`sys::file_internals`] about this state.
fn unreadable(state: &'static str) -> impl Fn(io::Error) -> Cause {
    move |error| Cause::KernelStateUnreadable { state, error: error.to_string() }
}

/// Checks and dumps one kind of open file.
pub(crate) trait Handler: Sync {
    /// Whether this handler is responsible for the file.
    fn recognises(&self, seen: &ScannedFile) -> bool;

    /// Returns the reason why the file can't be migrated, if any.
    fn obstacle(&self, seen: &ScannedFile, view: &ScanContext<'_>) -> io::Result<Option<Cause>>;

    /// Dumps the file. `index` is its position in both the scan's and the image's files.
    fn dump(&self, seen: &ScannedFile, index: usize, dump: &mut DumpContext<'_>) -> Result<Kind, DumpError>;
}

/// All handlers, in priority order: the first that recognises a file handles it.
static HANDLERS: &[&dyn Handler] = &[
    &message_queues::Queue,
    &unlinked::Removed,
    &paths::PathOnly,
    &events::Event,
    &events::Timer,
    &events::Signal,
    &epoll::Epoll,
    &pipes::Pipe,
    &unix::Unix,
    &sockets::Native,
    &hard_linked::HardLinked,
    &unnamed_files::UnnamedFile,
    &terminals::Terminal,
    &paths::Path,
    &inotify::Inotify,
    &pidfd::Process,
    &namespaces::Namespace,
    &unsupported::Other,
];

/// The handler for a file.
pub(crate) fn handler(seen: &ScannedFile, view: &ScanContext<'_>) -> &'static dyn Handler {
    if stale_proc::is_stale(seen, view) {
        return &stale_proc::StaleProcFile;
    }
    HANDLERS.iter().copied().find(|handler| handler.recognises(seen)).unwrap_or(&unsupported::Other)
}

/// Maximum number of sockets to query individually. Each sock_diag query scans all sockets, so beyond this a single
/// dump is faster.
const MAX_SINGLE_QUERIES: usize = 8;

/// The context for handlers, with lazily cached lookups.
pub(crate) struct ScanContext<'a> {
    /// The processes.
    pub job: &'a Job<'a>,
    /// Identifies external fds, which the caller migrates.
    pub external: &'a dyn External,
    /// All open files.
    pub scan: &'a Scan,
    /// Whether the job is frozen.
    pub is_frozen: bool,
    /// The remaining names of unlinked files.
    pub names: LinkFinder,
    /// How connections to servers outside the job are treated.
    pub connections: Option<&'a unix::outside_peers::NodeConnections>,
    unix: OnceCell<HashMap<u64, UnixSocket>>,
    sockets: OnceCell<HashSet<u64>>,
    terminals: OnceCell<Option<u64>>,
    /// Whether socket queues may hold fds that the scan couldn't see.
    pub has_more_in_flight: bool,
    shutdowns: OnceCell<HashMap<u64, u8>>,
    roots: OnceCell<Vec<(sys::Pid, Vec<u8>)>>,
    networks: OnceCell<Vec<(u64, sys::Pid)>>,
}

impl<'a> ScanContext<'a> {
    pub fn new(job: &'a Job<'a>, external: &'a dyn External, scan: &'a Scan, is_frozen: bool) -> ScanContext<'a> {
        ScanContext {
            job,
            external,
            scan,
            is_frozen,
            names: LinkFinder::of(job.init),
            connections: None,
            unix: OnceCell::new(),
            sockets: OnceCell::new(),
            terminals: OnceCell::new(),
            has_more_in_flight: false,
            shutdowns: OnceCell::new(),
            roots: OnceCell::new(),
            networks: OnceCell::new(),
        }
    }

    /// Whether a peer that seems to be outside the job may instead be in flight. Never true for a frozen job.
    pub fn may_be_in_flight(&self) -> bool {
        self.has_more_in_flight
    }

    /// The key of an open file, if it is external.
    pub fn key(&self, seen: &ScannedFile) -> Option<ExternalKey> {
        if seen.socket().is_some() {
            return seen.socket_key(self.external);
        }
        let status = seen.status?;
        let kind = match status.file_type() {
            libc::S_IFIFO => FdKind::Pipe,
            libc::S_IFCHR if paths::is_terminal(&status) => FdKind::Terminal,
            // Other inode numbers are only unique within their file system.
            _ => return None,
        };
        self.external.key(kind, status.inode)
    }

    /// Whether the job has a non-external socket with this inode.
    pub fn has_socket(&self, inode: u64) -> bool {
        self.own_sockets().contains(&inode)
    }

    fn own_sockets(&self) -> &HashSet<u64> {
        let own = self.scan.files.iter().filter(|seen| self.key(seen).is_none());
        self.sockets.get_or_init(|| own.filter_map(ScannedFile::socket).collect())
    }

    /// Returns Unix sockets by inode: at least the job's non-external ones, their peers, and the listeners that haven't
    /// accepted them yet.
    pub fn unix_sockets(&self) -> io::Result<&HashMap<u64, UnixSocket>> {
        if let Some(known) = self.unix.get() {
            return Ok(known);
        }
        let diag = enter::visit(self.job.init, libc::CLONE_NEWNET, diag::open)?;
        let own = self.own_sockets();
        let known = if own.len() > MAX_SINGLE_QUERIES {
            diag::unix_sockets(&diag)?
        } else {
            // Avoid a full dump: the namespace may have thousands of external sockets.
            let mut known = HashMap::new();
            for &inode in own {
                if known.contains_key(&inode) {
                    continue;
                }
                let Some(socket) = diag::unix_socket(&diag, inode)? else { continue };
                if let Some(peer) = socket.peer
                    && !known.contains_key(&peer)
                    && let Some(peer) = diag::unix_socket(&diag, peer)?
                {
                    known.insert(peer.inode, peer);
                }
                known.insert(inode, socket);
            }
            // A socket whose peer has no inode may be in a listener's accept queue.
            if known.values().any(|socket| socket.peer == Some(0)) {
                known.extend(diag::unix_listeners(&diag)?);
            }
            known
        };
        let mut known = known;
        for (_, process) in self.nested_networks() {
            let diag = enter::visit(*process, libc::CLONE_NEWNET, diag::open)?;
            known.extend(diag::unix_sockets(&diag)?);
        }
        Ok(self.unix.get_or_init(|| known))
    }

    /// Lists the nested network namespaces, each with a member process.
    pub fn nested_networks(&self) -> &[(u64, sys::Pid)] {
        self.networks.get_or_init(|| {
            let inode = |pid: sys::Pid| sys::proc::namespace(pid, "net").ok();
            let jobs = inode(self.job.init);
            let mut found: Vec<(u64, sys::Pid)> = Vec::new();
            for process in self.job.processes {
                if let Some(own) = inode(process.pid).filter(|own| Some(*own) != jobs)
                    && found.iter().all(|(known, _)| *known != own)
                {
                    found.push((own, process.pid));
                }
            }
            found
        })
    }

    /// The shutdown state of a UDP socket: RCV_SHUTDOWN (1) and SEND_SHUTDOWN (2).
    pub fn shutdown(&self, seen: &ScannedFile) -> io::Result<u8> {
        let known = match self.shutdowns.get() {
            Some(known) => known,
            None => {
                let mut known =
                    enter::visit(self.job.init, libc::CLONE_NEWNET, || diag::udp_shutdowns(&diag::open()?))?;
                for (_, process) in self.nested_networks() {
                    let query = || diag::udp_shutdowns(&diag::open()?);
                    known.extend(enter::visit(*process, libc::CLONE_NEWNET, query)?);
                }
                self.shutdowns.get_or_init(|| known)
            }
        };
        Ok(seen.socket().and_then(|inode| known.get(&inode)).copied().unwrap_or(0))
    }

    /// The device of the job's own `/dev/pts`.
    pub fn terminals(&self) -> Option<u64> {
        *self.terminals.get_or_init(|| checkpoint_sandbox::terminals::device(self.job.init))
    }

    /// Lists the job's mount namespaces, each with a member process and the path prefix that reaches its root. Init's
    /// is left out if it is a [hub].
    pub fn roots(&self) -> &[(sys::Pid, Vec<u8>)] {
        self.roots.get_or_init(|| {
            let inode = |pid: sys::Pid| sys::proc::namespace(pid, "mnt").ok();
            let mut seen = vec![inode(self.job.init)];
            let has_hub = self.status_of(format!("{}/1/task/1", hub::PROC).as_bytes()).is_ok();
            let (mut roots, proc) =
                if has_hub { (Vec::new(), hub::PROC) } else { (vec![(self.job.init, Vec::new())], "/proc") };
            for process in self.job.processes {
                let own = inode(process.pid);
                if own.is_some() && !seen.contains(&own) {
                    seen.push(own);
                    roots.push((process.pid, format!("{proc}/{}/root", process.process).into_bytes()));
                }
            }
            roots
        })
    }

    /// Finds the mount namespace in which `path` leads to the expected file, and returns the path with that namespace's
    /// prefix. Containers that share the file each keep it in their own.
    pub fn path_to(
        &self,
        seen: &ScannedFile,
        path: &[u8],
        matches: impl Fn(&sys::fd::Status) -> bool,
    ) -> Option<Vec<u8>> {
        let found = (self.container_root(seen).into_iter().chain(self.roots()))
            .find(|(process, _)| self.status_for(*process, path).is_ok_and(|found_status| matches(&found_status)));
        found.map(|(_, root)| [root.as_slice(), path].concat())
    }

    /// A path that the holder of a file sees, with the prefix of its namespace in a job with several containers.
    pub fn path_in_container(&self, seen: &ScannedFile, path: &[u8]) -> Vec<u8> {
        [self.container_root(seen).map_or(&[][..], |(_, root)| root), path].concat()
    }

    fn container_root(&self, seen: &ScannedFile) -> Option<&(sys::Pid, Vec<u8>)> {
        self.roots().first().filter(|(process, _)| *process != self.job.init).and_then(|_| self.nested_root(seen))
    }

    fn nested_root(&self, seen: &ScannedFile) -> Option<&(sys::Pid, Vec<u8>)> {
        let inode = |pid: sys::Pid| sys::proc::namespace(pid, "mnt").ok();
        let mut nested = self.roots().iter().filter(|(process, _)| *process != self.job.init);
        nested.find(|(process, _)| *process == seen.pid || inode(*process) == inode(seen.pid))
    }

    /// The path of a kernel-generated file, with the prefix of its process's mount namespace.
    pub fn path_for(&self, seen: &ScannedFile) -> Vec<u8> {
        self.nested_root(seen).map_or_else(|| seen.link.clone(), |(_, root)| [root.as_slice(), &seen.link].concat())
    }

    /// Looks up a path in the job's mount namespace.
    pub fn status_of(&self, path: &[u8]) -> io::Result<sys::fd::Status> {
        self.status_for(self.job.init, path)
    }

    /// Looks up a path relative to a process's root directory.
    pub fn status_for(&self, process: sys::Pid, path: &[u8]) -> io::Result<sys::fd::Status> {
        let relative = path.strip_prefix(b"/").unwrap_or(path);
        let root = format!("/proc/{process}/root");
        let root = sys::fd::open_at(None, root.as_ref(), libc::O_PATH | libc::O_DIRECTORY, 0)?;
        let name =
            std::ffi::CString::new(if relative.is_empty() { b"." } else { relative }).map_err(io::Error::other)?;
        sys::fd::status_at(root.as_fd(), &name, false)
    }
}

/// The state of a dump in progress.
pub(crate) struct DumpContext<'a> {
    /// The scan and its cached lookups.
    pub view: &'a ScanContext<'a>,
    /// The memory layout, which lists the files that are transferred as shared memory.
    pub layout: &'a Layout,
    /// The image so far.
    pub image: TreeDescriptors,
    /// Indexes of pipes by inode (and device, for named ones).
    pub pipes: HashMap<(u64, u64), u32>,
    /// Indexes of nameless files by device and inode.
    pub contents: HashMap<(u64, u64), u32>,
    /// Indexes of Unix sockets by inode.
    pub sockets: HashMap<u64, u32>,
    /// The queued messages of Unix sockets.
    pub queues: Queues,
}

/// Converts an index to the image's representation.
pub(crate) fn index32(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(u32::MAX)
}
