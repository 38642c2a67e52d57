//! Open files as data.
//!
//! Three levels, as the kernel has them: a *table* maps numbers to *open files* (open file descriptions: offset, status
//! flags), and several open files may refer to one *object* (a pipe, a deleted file). Each level refers to the next by index,
//! so whatever was shared at the source is shared at the target.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::external::ExternalKey;
use crate::files::sparse::Pieces;
use crate::terminals::{TerminalEnd, TerminalImage};

/// All open files of a tree.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TreeDescriptors {
    /// Descriptor tables; a process has exactly one.
    pub tables: Vec<Table>,
    /// Open file descriptions.
    pub files: Vec<OpenFile>,
    /// Pipes that have an end in the job.
    pub pipes: Vec<PipeImage>,
    /// Files that have no name: deleted ones and memfds.
    pub contents: Vec<ContentImage>,
    /// Unix sockets whose peers are all in the job.
    pub sockets: Vec<UnixImage>,
    /// Locks on ranges that belong to a process.
    pub process_locks: Vec<ProcessLock>,
    /// Pseudo-terminals.
    pub terminals: Vec<TerminalImage>,
    /// Directories and other nodes that were removed from the file system while the job has them.
    #[serde(default)]
    pub removed: Vec<RemovedImage>,
    /// POSIX message queues, open or not.
    #[serde(default)]
    pub queues: Vec<MessageQueue>,
    /// The sockets that are connected to the node's syslog or journald.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loggers: Vec<LoggerConnection>,
    /// The files that the Unix sockets are bound to, by which a target on the same kernel recognizes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub socket_files: Vec<SocketFileIdentity>,
}

impl TreeDescriptors {
    /// Whether it has what images of version 5 can't say.
    pub(crate) fn needs_version_6(&self) -> bool {
        let is_new = |kind: &Kind| match kind {
            Kind::Removed(_) | Kind::EndedProcess | Kind::Queue(_) | Kind::Namespace(_) | Kind::Thread { .. } => true,
            Kind::ExitedPidfd(_) | Kind::ExitedProcFile(_) => true,
            Kind::Inotify { watches } => watches.iter().any(|watch| watch.file.is_some()),
            Kind::Socket(socket) => socket.ring.is_some(),
            Kind::Path(path) => path.is_made_for_the_move || path.locks.iter().any(|lock| lock.lease),
            _ => false,
        };
        !self.removed.is_empty()
            || !self.queues.is_empty()
            || self.files.iter().any(|file| is_new(&file.kind))
            || self.sockets.iter().flat_map(|socket| &socket.unaccepted).any(|waiting| !waiting.queue.is_empty())
            || self.pipes.iter().any(|pipe| pipe.removed)
            || self.sockets.iter().flat_map(|socket| &socket.queue).any(|message| !message.files.is_empty())
    }
}

/// A descriptor table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Table {
    /// The processes that share it (CLONE_FILES), as the job numbers them.
    pub processes: Vec<u32>,
    /// Its descriptors, ascending by number.
    pub slots: Vec<Slot>,
}

/// One descriptor. There may be tens of thousands, so it travels as a tuple.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(i32, u32, bool)", into = "(i32, u32, bool)")]
pub struct Slot {
    /// The number that the program knows.
    pub number: i32,
    /// Index in [`TreeDescriptors::files`].
    pub file: u32,
    /// FD_CLOEXEC.
    pub close_on_exec: bool,
}

impl From<(i32, u32, bool)> for Slot {
    fn from((number, file, close_on_exec): (i32, u32, bool)) -> Slot {
        Slot { number, file, close_on_exec }
    }
}

impl From<Slot> for (i32, u32, bool) {
    fn from(slot: Slot) -> (i32, u32, bool) {
        (slot.number, slot.file, slot.close_on_exec)
    }
}

/// An open file description. It travels as a tuple.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "(i32, Kind, Option<SignalTarget>)", into = "(i32, Kind, Option<SignalTarget>)")]
pub struct OpenFile {
    /// Access mode and status flags as F_GETFL gives them.
    pub flags: i32,
    /// What it refers to.
    pub kind: Kind,
    /// Who is signalled for I/O.
    pub owner: Option<SignalTarget>,
}

impl From<(i32, Kind, Option<SignalTarget>)> for OpenFile {
    fn from((flags, kind, owner): (i32, Kind, Option<SignalTarget>)) -> OpenFile {
        OpenFile { flags, kind, owner }
    }
}

impl From<OpenFile> for (i32, Kind, Option<SignalTarget>) {
    fn from(file: OpenFile) -> (i32, Kind, Option<SignalTarget>) {
        (file.flags, file.kind, file.owner)
    }
}

/// F_SETOWN_EX and F_SETSIG.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignalTarget {
    /// Thread, process or group; `None` when only the signal is set.
    pub to: Option<(TargetKind, u32)>,
    /// The signal; 0 is SIGIO without information.
    pub signal: i32,
}

/// What a [`SignalTarget`]'s number means.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TargetKind {
    /// A thread.
    Thread,
    /// A process.
    Process,
    /// A process group.
    Group,
}

/// What an open file refers to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Kind {
    /// The caller's.
    External(ExternalKey),
    /// A file, directory or device with a path.
    Path(PathImage),
    /// A file without a name.
    Content(ContentFile),
    /// One end of a pipe, or both (a pipe opened again for reading and writing).
    Pipe(PipeEnd),
    /// eventfd.
    Event {
        /// Its count.
        count: u64,
        /// EFD_SEMAPHORE.
        semaphore: bool,
    },
    /// timerfd.
    Timer(TimerImage),
    /// signalfd.
    Signal {
        /// Bit 0 is signal 1.
        mask: u64,
    },
    /// epoll.
    Epoll {
        /// What it watches.
        watches: Vec<EpollWatch>,
    },
    /// inotify.
    Inotify {
        /// What it watches.
        watches: Vec<InotifyWatch>,
    },
    /// pidfd of a process of the job.
    Process {
        /// Its number in the job.
        process: u32,
    },
    /// A Unix socket: index in [`TreeDescriptors::sockets`].
    Unix(u32),
    /// A socket of another family in the job's own network namespace.
    Socket(SocketImage),
    /// An end of a pseudo-terminal.
    Terminal(TerminalFile),
    /// A removed node.
    Removed(RemovedFile),
    /// A pidfd of a process that has ended and was collected.
    EndedProcess,
    /// A POSIX message queue: index in [`TreeDescriptors::queues`].
    Queue(u32),
    /// A namespace.
    Namespace(NamespaceFile),
    /// pidfd of a single thread.
    Thread {
        /// Its number in the job.
        thread: u32,
    },
    /// A pidfd of a process that has been reaped. It replaces [`Kind::EndedProcess`], which doesn't tell such processes apart.
    ExitedPidfd(ExitedPidfd),
    /// A file in `/proc` of a process or thread that has exited.
    ExitedProcFile(ExitedProcFile),
}

/// See [`Kind::ExitedPidfd`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExitedPidfd {
    /// Its inode at the source, which identifies the process since Linux 6.9.
    pub inode: u64,
    /// The wait status of the process, if the kernel reports it.
    pub status: Option<i32>,
}

/// See [`Kind::ExitedProcFile`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExitedProcFile {
    /// The PID in its path.
    pub process: u32,
    /// The thread ID in its path, if that is below `/proc/PID/task/TID`.
    pub thread: Option<u32>,
    /// The rest of its path: empty, or starting with a slash.
    pub path: ByteBuf,
}

/// A file of `/proc/PID/ns`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceFile {
    /// Its name there.
    pub name: String,
    /// Inode at the source of one of [`crate::TreeImage::namespaces`]; 0 for the job's.
    pub inode: u64,
}

/// A POSIX message queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageQueue {
    /// Device and inode at the source.
    pub identity: (u64, u64),
    /// Its name, without a slash.
    pub name: ByteBuf,
    /// It had that name, and has it no more.
    pub removed: bool,
    /// Permissions.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
    /// The most messages that it takes.
    pub messages_max: i64,
    /// The most bytes of a message.
    pub message_bytes: i64,
    /// What waits in it, in the order of their delivery: priority and content.
    pub messages: Vec<(u32, ByteBuf)>,
    /// Who is to be told of the next message.
    pub notification: Option<QueueNotification>,
}

/// mq_notify(3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueNotification {
    /// The process, as the job numbers it.
    pub process: u32,
    /// SIGEV_*.
    pub how: i32,
    /// The signal.
    pub signal: i32,
}

/// An end of a pseudo-terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalFile {
    /// Index in [`TreeDescriptors::terminals`].
    pub terminal: u32,
    /// Which.
    pub end: TerminalEnd,
}

/// An open directory or other node that was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedFile {
    /// Index in [`TreeDescriptors::removed`].
    pub removed: u32,
    /// Offset.
    pub offset: i64,
}

/// A node that was removed from the file system. A directory is empty then, and nothing can be made in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedImage {
    /// Device and inode at the source: what is the same there is the same at the target.
    pub identity: (u64, u64),
    /// Path that it had in the job's mount namespace.
    pub path: ByteBuf,
    /// What it is.
    pub what: RemovedKind,
    /// Permissions.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
}

/// What a [`RemovedImage`] is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemovedKind {
    /// A directory.
    Directory,
    /// A symbolic link to this.
    Link(ByteBuf),
    /// A character device with this number.
    Device {
        /// Major number.
        major: u32,
        /// Minor number.
        minor: u32,
    },
    /// The name of a pipe (O_PATH).
    Fifo,
    /// The name of a Unix socket (O_PATH).
    Socket,
}

/// A file that has a path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathImage {
    /// Path in the job's mount namespace. What only the mounts of a process have is reached by its `/proc/PROCESS/root`, as everywhere here.
    pub path: ByteBuf,
    /// What there must be at the path.
    pub what: PathKind,
    /// Offset.
    pub offset: i64,
    /// Locks that belong to the open file description.
    pub locks: Vec<LockImage>,
    /// Its old path is gone, and this is one that it got for the move: whoever has opened the file removes it.
    #[serde(default)]
    pub is_made_for_the_move: bool,
    /// It is a file of the job's control group, with this path from there: each node has the group elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_own_group: Option<ByteBuf>,
    /// It is a directory that has been read to its end, whatever offset the target's file system has for that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_at_end: bool,
}

/// What there is at a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathKind {
    /// A regular file of this size.
    Regular {
        /// Size in bytes.
        size: u64,
    },
    /// A directory.
    Directory,
    /// A character device with this number.
    Device {
        /// Major number.
        major: u32,
        /// Minor number.
        minor: u32,
    },
    /// Anything; only the name is held (O_PATH).
    Name,
    /// A file that the kernel generates.
    Generated,
}

/// A lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockImage {
    /// flock(2) on the whole, as opposed to a range.
    pub whole: bool,
    /// Exclusive.
    pub write: bool,
    /// First byte.
    pub start: i64,
    /// Number of bytes; 0 reaches to the end.
    pub length: i64,
    /// The process that took it, as others see; 0 when it has ended.
    #[serde(default)]
    pub owner: u32,
    /// A lease (F_SETLEASE) on the whole.
    #[serde(default)]
    pub lease: bool,
}

/// A lock on a range that belongs to a process (fcntl F_SETLK).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessLock {
    /// Index of the table: the kernel's owner is the table.
    pub table: u32,
    /// A descriptor of the file.
    pub number: i32,
    /// The lock.
    pub lock: LockImage,
}

/// An open file without a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentFile {
    /// Index in [`TreeDescriptors::contents`].
    pub content: u32,
    /// Offset.
    pub offset: i64,
    /// Locks that belong to the open file description.
    pub locks: Vec<LockImage>,
}

/// A file without a name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ContentImage {
    /// Device at the source (major, minor): with the inode what ties it to a mapping.
    pub device: (u32, u32),
    /// Inode at the source.
    pub inode: u64,
    /// Where it comes from.
    pub origin: Origin,
    /// Permissions.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
    /// Size in bytes.
    pub size: u64,
    /// Its data. Empty when it travels as shared memory.
    pub data: Pieces,
    /// It travels as shared memory of the layout.
    pub in_memory_image: bool,
    /// F_GET_SEALS.
    pub seals: u32,
    /// Last read and last change, nanoseconds since 1970.
    #[serde(default)]
    pub times: Option<(i64, i64)>,
    /// Extended attributes.
    #[serde(default)]
    pub attributes: Vec<(ByteBuf, ByteBuf)>,
}

/// Where a file without a name comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// memfd_create(2) with this name.
    Memfd(ByteBuf),
    /// Deleted, or made with O_TMPFILE, in this directory.
    Deleted(ByteBuf),
}

/// An open end of a pipe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipeEnd {
    /// Index in [`TreeDescriptors::pipes`].
    pub pipe: u32,
}

/// A pipe.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PipeImage {
    /// Inode at the source.
    pub inode: u64,
    /// Path of a named one (FIFO).
    pub path: Option<ByteBuf>,
    /// Capacity in bytes.
    pub capacity: u64,
    /// What waits in it.
    pub data: Vec<ByteBuf>,
    /// `data` are packets (O_DIRECT), one each.
    pub packets: bool,
    /// The path is one that it had, and has no more.
    #[serde(default)]
    pub removed: bool,
    /// User, group and mode of one without a path. They decide who may open `/dev/fd/N`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<(u32, u32, u32)>,
    /// A FIFO that nobody has opened for writing since its readers came: poll(2) shows them no hang-up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_writer: bool,
}

/// timerfd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimerImage {
    /// CLOCK_*.
    pub clock: i32,
    /// TFD_TIMER_* of the last timerfd_settime.
    pub settime_flags: i32,
    /// Expiries that were not read.
    pub ticks: u64,
    /// Time left in nanoseconds; 0 is off.
    pub left_ns: u64,
    /// For absolute times on a settable clock: when, in nanoseconds since 1970.
    pub expires_at_ns: Option<u64>,
    /// Period in nanoseconds; 0 is once.
    pub interval_ns: u64,
    /// When this was so, by the job's CLOCK_MONOTONIC.
    #[serde(default)]
    pub read_at_ns: Option<i64>,
}

/// One thing an epoll watches. It travels as a tuple.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(i32, u32, u32, u64)", into = "(i32, u32, u32, u64)")]
pub struct EpollWatch {
    /// The number it was added with.
    pub number: i32,
    /// Index in [`TreeDescriptors::files`].
    pub file: u32,
    /// EPOLL*.
    pub events: u32,
    /// The program's word.
    pub data: u64,
}

impl From<(i32, u32, u32, u64)> for EpollWatch {
    fn from((number, file, events, data): (i32, u32, u32, u64)) -> EpollWatch {
        EpollWatch { number, file, events, data }
    }
}

impl From<EpollWatch> for (i32, u32, u32, u64) {
    fn from(watch: EpollWatch) -> (i32, u32, u32, u64) {
        (watch.number, watch.file, watch.events, watch.data)
    }
}

/// One thing an inotify watches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InotifyWatch {
    /// The program's number for it.
    pub number: i32,
    /// Path in the job's mount namespace.
    pub path: ByteBuf,
    /// IN_*.
    pub mask: u32,
    /// Index in [`TreeDescriptors::files`] of the watched file, when no path leads to it any more.
    #[serde(default)]
    pub file: Option<u32>,
}

/// One option of a socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketOption {
    /// SOL_*.
    pub level: i32,
    /// Its number.
    pub name: i32,
    /// Its bytes.
    pub value: ByteBuf,
}

/// A socket that is made anew.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketImage {
    /// AF_*.
    pub domain: i32,
    /// SOCK_*.
    pub kind: i32,
    /// Protocol.
    pub protocol: i32,
    /// Address it is bound to (`struct sockaddr`).
    pub local: Option<ByteBuf>,
    /// Address it is connected to.
    pub remote: Option<ByteBuf>,
    /// Options.
    pub options: Vec<SocketOption>,
    /// What waits to be received, oldest first; UDP only.
    pub queue: Vec<DatagramImage>,
    /// The datagram that was begun and waits for its rest; UDP only.
    #[serde(default)]
    pub corked: Option<CorkedImage>,
    /// RCV_SHUTDOWN (1) and SEND_SHUTDOWN (2).
    #[serde(default)]
    pub shutdown: u8,
    /// The interface that a packet socket is bound to.
    #[serde(default)]
    pub interface: Option<String>,
    /// The multicast groups that it is in.
    #[serde(default)]
    pub memberships: Vec<MembershipImage>,
    /// Its network: the inode at the source of one of [`crate::TreeImage::namespaces`]; 0 for the job's.
    #[serde(default)]
    pub network: u64,
    /// The ring of a packet socket.
    #[serde(default)]
    pub ring: Option<Box<PacketRing>>,
}

/// The ring through which a packet socket receives. Its slots are frames, or blocks with TPACKET_V3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PacketRing {
    /// `struct tpacket_req3`
    pub request: [u32; 7],
    /// The slot that the kernel fills next.
    pub next: u32,
    /// The slots that the program hasn't given back, by index.
    pub unread: Vec<(u32, ByteBuf)>,
    /// Where processes have it.
    pub mappings: Vec<RingMapping>,
}

/// A mapping of a whole [`PacketRing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingMapping {
    /// As the job numbers it.
    pub process: u32,
    /// First byte.
    pub start: u64,
    /// PROT_WRITE
    pub writable: bool,
}

/// A socket's membership in a multicast group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipImage {
    /// The interface that it is for.
    pub interface: String,
    /// The group.
    pub group: IpAddr,
    /// Packets are taken from all but `sources`, instead of from these alone.
    pub exclude: bool,
    /// Senders.
    pub sources: Vec<IpAddr>,
}

/// A datagram that waits to be received, with what a program can learn of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatagramImage {
    /// Its data.
    pub data: ByteBuf,
    /// Who sent it.
    pub source: SocketAddr,
    /// The address it was sent to.
    pub destination: IpAddr,
    /// TTL or hop limit.
    pub hop_limit: u8,
    /// TOS or traffic class.
    pub traffic_class: u8,
    /// It came through the loopback device.
    pub looped: bool,
}

/// The first part of a datagram, whose rest is to be sent yet (MSG_MORE, UDP_CORK), with what the program said for the whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorkedImage {
    /// Its data.
    pub data: ByteBuf,
    /// The address it is sent from.
    pub source: IpAddr,
    /// Who is to get it.
    pub destination: SocketAddr,
    /// TTL or hop limit.
    pub hop_limit: u8,
    /// TOS or traffic class.
    pub traffic_class: u8,
    /// Data bytes of each datagram that it is to be cut into (UDP_SEGMENT); 0 for none.
    pub segment_size: u16,
}

/// A Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixImage {
    /// Inode at the source.
    pub inode: u64,
    /// SOCK_STREAM, SOCK_DGRAM or SOCK_SEQPACKET.
    pub kind: i32,
    /// Its name.
    pub name: Option<UnixName>,
    /// Its state.
    pub state: UnixState,
    /// RCV_SHUTDOWN (1) and SEND_SHUTDOWN (2).
    pub shutdown: u8,
    /// There is a pending ECONNRESET.
    pub reset: bool,
    /// What waits to be read.
    pub queue: Vec<UnixMessage>,
    /// User and group of SO_PEERCRED, and the process when it is one of the job.
    pub peer_credentials: Option<(u32, u32, Option<u32>)>,
    /// Options.
    pub options: Vec<SocketOption>,
    /// All connections that a listener hasn't accepted, oldest first. If they weren't read, [`UnixState::Listening`] has the clients.
    #[serde(default)]
    pub unaccepted: Vec<Unaccepted>,
}

/// A connection to the node's syslog or journald. Its socket is [`UnixState::Orphaned`], unless the target has such a logger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LoggerConnection {
    /// Index in [`TreeDescriptors::sockets`].
    pub socket: u32,
    /// The process that connects it.
    pub process: u32,
    /// That process's effective user and group.
    pub user: (u32, u32),
    /// Paths in the job's mount namespace, to be tried in this order.
    pub paths: Vec<ByteBuf>,
    /// What the logger must receive first.
    pub header: ByteBuf,
}

/// A connection to a Unix socket that waits to be accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unaccepted {
    /// The client's socket (index), unless it is closed.
    pub client: Option<u32>,
    /// The client's user and group, as the server will see them.
    pub user: Option<(u32, u32)>,
    /// What the client has sent.
    pub queue: Vec<UnixMessage>,
}

impl Unaccepted {
    /// One that hasn't been read.
    pub(super) fn of(client: Option<u32>) -> Unaccepted {
        Unaccepted { client, user: None, queue: Vec::new() }
    }
}

/// The name of a Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixName {
    /// `struct sockaddr_un` as it was given.
    pub address: ByteBuf,
    /// The file it is bound to, when it still has one under a path.
    pub file: Option<SocketFile>,
}

/// The file that a Unix socket is bound to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketFile {
    /// Path in the job's mount namespace.
    pub path: ByteBuf,
    /// Permissions.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
}

/// Device, inode, and the time of modification in nanoseconds: the first two alone are the same on cloned disks.
pub type SocketFileIdentity = (u64, u64, i64);

/// What a Unix socket is doing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnixState {
    /// Neither of the others.
    Idle,
    /// listen(2) was called.
    Listening {
        /// Backlog.
        backlog: u32,
        /// Sockets (indexes) that are connected to it and not yet accepted, oldest first.
        waiting: Vec<u32>,
    },
    /// Connected to this socket (index).
    Connected(u32),
    /// Connected to a listener (its `waiting` says which) and not yet accepted.
    Waiting,
    /// The peer is gone.
    Orphaned,
}

/// What waits in a Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixMessage {
    /// Its bytes.
    pub data: ByteBuf,
    /// Address of the sender, when it has one.
    pub sender: ByteBuf,
    /// The sender's process (when in the job), user, group; when the receiver asks for them.
    pub credentials: Option<(Option<u32>, u32, u32)>,
    /// What comes with it (SCM_RIGHTS): indexes in [`TreeDescriptors::files`].
    #[serde(default)]
    pub files: Vec<u32>,
}
