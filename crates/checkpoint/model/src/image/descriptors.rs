//! The image format of fd tables and open files.
//!
//! The image has the kernel's three levels: a *table* maps fds to *open files* (open file descriptions, with offset and
//! status flags), and several open files may refer to one *object*, such as a pipe or a deleted file. Each level refers
//! to the next by index, so anything shared on the source is also shared on the target.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::RawFd;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::libc;

use crate::external::ExternalKey;
use crate::image::terminals::{TerminalEnd, TerminalImage};
use crate::sparse::Pieces;

/// All open files of a process tree.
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
    /// POSIX record locks.
    pub process_locks: Vec<ProcessLock>,
    /// Pseudo-terminals.
    pub terminals: Vec<TerminalImage>,
    /// Directories and special files that were unlinked while the job has them open.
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
    /// Set if the tables omit the external sockets that are as they were during pre-copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline: Option<BaselineDifference>,
    /// Set in the checking mode, in which the target searches for lost wake-ups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readiness: Option<UnannouncedReadiness>,
    /// `F_NOTIFY` requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directory_notifications: Vec<DirectoryNotification>,
    /// The `struct epoll_params` of the epoll instances that busy poll, by index in `files`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub busy_polling: BTreeMap<u32, u64>,
}

/// A request for signals about changes in a directory (`F_NOTIFY`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryNotification {
    /// The job PID of the process that has made it.
    pub process: u32,
    /// The directory's fd in that process.
    pub number: RawFd,
    /// DN_*.
    pub flags: u32,
}

/// How an image relates to the *baseline*, the list of external sockets that was sent during pre-copy. Both lists hold
/// ascending indexes into it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaselineDifference {
    /// The entries that are no longer valid. The image omits all others.
    pub changed: Vec<u32>,
    /// The edge-triggered watches that have an event pending; `None` if that is unknown.
    pub pending: Option<Vec<u32>>,
}

/// The poll events of sockets that no pending epoll event announces, by job PID, the epoll instance's fd and the
/// socket's fd.
pub type UnannouncedReadiness = BTreeMap<(u32, RawFd, RawFd), i16>;

/// A descriptor table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Table {
    /// The job PIDs of the processes that share the table (CLONE_FILES).
    pub processes: Vec<u32>,
    /// Its descriptors, ascending by number.
    pub slots: Vec<Slot>,
}

/// One fd. Serialized as a tuple, because there may be tens of thousands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(i32, u32, bool)", into = "(i32, u32, bool)")]
pub struct Slot {
    /// The fd number.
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

/// An open file description. Serialized as a tuple.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "(i32, Kind, Option<SignalTarget>)", into = "(i32, Kind, Option<SignalTarget>)")]
pub struct OpenFile {
    /// Access mode and status flags, as returned by F_GETFL.
    pub flags: i32,
    /// The object that the file refers to.
    pub kind: Kind,
    /// The recipient of I/O signals.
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
    /// The signal; 0 means SIGIO without siginfo.
    pub signal: i32,
}

/// The kind of ID in a [`SignalTarget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TargetKind {
    /// A thread.
    Thread,
    /// A process.
    Process,
    /// A process group.
    Group,
}

/// The object that an open file refers to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Kind {
    /// An external file, which the caller recreates from this key.
    External(ExternalKey),
    /// A file, directory or device with a path.
    Path(PathImage),
    /// A memfd or a deleted file.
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
        /// The interest list.
        watches: Vec<EpollWatch>,
    },
    /// inotify.
    Inotify {
        /// The watches.
        watches: Vec<InotifyWatch>,
    },
    /// pidfd of a process of the job.
    Process {
        /// The PID in the job's namespace.
        process: u32,
    },
    /// A Unix socket: index in [`TreeDescriptors::sockets`].
    Unix(u32),
    /// A socket of another family in the job's own network namespace.
    Socket(SocketImage),
    /// An end of a pseudo-terminal.
    Terminal(TerminalFile),
    /// An unlinked directory or special file.
    Removed(RemovedFile),
    /// A pidfd of a process that has been reaped, in a checkpoint file without [`Kind::ExitedPidfd`].
    EndedProcess,
    /// A POSIX message queue: index in [`TreeDescriptors::queues`].
    Queue(u32),
    /// A namespace.
    Namespace(NamespaceFile),
    /// pidfd of a single thread.
    Thread {
        /// The thread ID in the job's namespace.
        thread: u32,
    },
    /// A pidfd of a process that has been reaped. It replaces [`Kind::EndedProcess`], which doesn't tell such processes
    /// apart.
    ExitedPidfd(ExitedPidfd),
    /// A file in `/proc` of a process or thread that has exited.
    ExitedProcFile(ExitedProcFile),
}

/// See [`Kind::ExitedPidfd`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitedPidfd {
    /// Its inode at the source, which identifies the process since Linux 6.9.
    pub inode: u64,
    /// The wait status of the process, if the kernel reports it.
    pub status: Option<i32>,
}

/// See [`Kind::ExitedProcFile`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The file's name, such as `net`.
    pub name: String,
    /// The source inode of one of [`crate::image::TreeImage::namespaces`]; 0 for the job's own namespace.
    pub inode: u64,
}

/// A POSIX message queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageQueue {
    /// Device and inode at the source.
    pub identity: (u64, u64),
    /// Its name, without a slash.
    pub name: ByteBuf,
    /// Whether the queue has been unlinked.
    pub removed: bool,
    /// Permissions.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
    /// `mq_maxmsg`: the maximum number of messages.
    pub messages_max: i64,
    /// `mq_msgsize`: the maximum size of a message, in bytes.
    pub message_bytes: i64,
    /// The queued messages in delivery order: priority and content.
    pub messages: Vec<(u32, ByteBuf)>,
    /// The registered mq_notify(3) request.
    pub notification: Option<QueueNotification>,
}

/// mq_notify(3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueNotification {
    /// The PID in the job's namespace.
    pub process: u32,
    /// SIGEV_*.
    pub how: i32,
    /// The signal.
    pub signal: i32,
    /// `sigev_value`
    #[serde(default)]
    pub value: u64,
}

/// An end of a pseudo-terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalFile {
    /// Index in [`TreeDescriptors::terminals`].
    pub terminal: u32,
    /// The end of the terminal that is open.
    pub end: TerminalEnd,
}

/// An open file that refers to an unlinked directory or special file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedFile {
    /// Index in [`TreeDescriptors::removed`].
    pub removed: u32,
    /// Offset.
    pub offset: i64,
}

/// An unlinked directory or special file. An unlinked directory is empty, and no entry can be created in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedImage {
    /// Device and inode on the source, which identify the files that must share an inode on the target.
    pub identity: (u64, u64),
    /// Path that it had in the job's mount namespace.
    pub path: ByteBuf,
    /// The file type.
    pub what: RemovedKind,
    /// Permissions.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
}

/// The file type of a [`RemovedImage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemovedKind {
    /// A directory.
    Directory,
    /// A symbolic link with this target.
    Link(ByteBuf),
    /// A character device with this number.
    Device {
        /// Major number.
        major: u32,
        /// Minor number.
        minor: u32,
    },
    /// A FIFO, opened with O_PATH.
    Fifo,
    /// A socket file, opened with O_PATH.
    Socket,
}

/// A file that has a path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathImage {
    /// Path in the job's mount namespace. Throughout the image, a path that exists only in a nested mount namespace
    /// begins with `/proc/PROCESS/root`.
    pub path: ByteBuf,
    /// The file type expected at the path.
    pub what: PathKind,
    /// Offset.
    pub offset: i64,
    /// Locks that belong to the open file description.
    pub locks: Vec<LockImage>,
    /// Whether `path` is a temporary hard link, created because the original name was unlinked. The target removes it
    /// after opening the file.
    #[serde(default)]
    pub is_made_for_the_move: bool,
    /// For a file in the job's cgroup, its path relative to that cgroup, whose location differs between nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_own_group: Option<ByteBuf>,
    /// Whether this is a directory that has been read to its end. The end offset depends on the file system.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_at_end: bool,
    /// For a file of pressure stall information, the text that has set its trigger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pressure_trigger: Option<String>,
}

/// The file type expected at a path.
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
    /// Any type, opened with O_PATH.
    Name,
    /// A file in procfs, sysfs or a cgroup file system.
    Generated,
}

/// A lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockImage {
    /// Whether this is a flock(2) lock rather than a byte-range lock.
    pub whole: bool,
    /// Exclusive.
    pub write: bool,
    /// First byte.
    pub start: i64,
    /// Number of bytes; 0 means up to the end of the file.
    pub length: i64,
    /// The job PID that other processes see as the lock's owner; 0 if that process has exited.
    #[serde(default)]
    pub owner: u32,
    /// Whether this is a lease (F_SETLEASE).
    #[serde(default)]
    pub lease: bool,
}

/// A POSIX record lock (F_SETLK).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessLock {
    /// Index of the fd table, which is the lock's owner in the kernel.
    pub table: u32,
    /// A descriptor of the file.
    pub number: i32,
    /// The lock.
    pub lock: LockImage,
}

/// An open file that refers to a memfd or a deleted file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentFile {
    /// Index in [`TreeDescriptors::contents`].
    pub content: u32,
    /// Offset.
    pub offset: i64,
    /// Locks that belong to the open file description.
    pub locks: Vec<LockImage>,
}

/// A memfd or a deleted file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ContentImage {
    /// Device on the source (major, minor). With the inode, it matches the file to its memory mappings.
    pub device: (u32, u32),
    /// Inode at the source.
    pub inode: u64,
    /// How the file was created.
    pub origin: Origin,
    /// Permissions.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
    /// Size in bytes.
    pub size: u64,
    /// The file's data. Empty if `in_memory_image` is set.
    pub data: Pieces,
    /// Whether the data is transferred as a shared memory object of the layout.
    pub in_memory_image: bool,
    /// F_GET_SEALS.
    pub seals: u32,
    /// atime and mtime, in nanoseconds since 1970.
    #[serde(default)]
    pub times: Option<(i64, i64)>,
    /// Extended attributes.
    #[serde(default)]
    pub attributes: Vec<(ByteBuf, ByteBuf)>,
}

/// How a file without a name was created.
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
    /// The buffered data.
    pub data: Vec<ByteBuf>,
    /// Whether each element of `data` is one packet (O_DIRECT).
    pub packets: bool,
    /// Whether the FIFO has been unlinked from `path`.
    #[serde(default)]
    pub removed: bool,
    /// User, group and mode of a pipe without a path. They control access to `/dev/fd/N`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<(u32, u32, u32)>,
    /// Whether this FIFO has had no writer since its readers opened it, so that poll(2) reports no POLLHUP.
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
    /// The number of unread expirations.
    pub ticks: u64,
    /// Time left in nanoseconds; 0 if the timer is disarmed.
    pub left_ns: u64,
    /// The expiration time of an absolute timer on a settable clock, in nanoseconds since 1970.
    pub expires_at_ns: Option<u64>,
    /// Period in nanoseconds; 0 for a one-shot timer.
    pub interval_ns: u64,
    /// When the timer was dumped, on the job's CLOCK_MONOTONIC.
    #[serde(default)]
    pub read_at_ns: Option<i64>,
}

/// An entry of an epoll interest list. Serialized as a tuple.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(i32, u32, u32, u64)", into = "(i32, u32, u32, u64)")]
pub struct EpollWatch {
    /// The fd with which it was added.
    pub number: i32,
    /// Index in [`TreeDescriptors::files`].
    pub file: u32,
    /// EPOLL*.
    pub events: u32,
    /// The user data (`epoll_data_t`).
    pub data: u64,
}

impl EpollWatch {
    /// Whether it is an EPOLLONESHOT watch that is disarmed.
    pub fn has_fired(&self) -> bool {
        /// The epoll flags that select a reporting mode rather than events.
        const MODES: u32 =
            (libc::EPOLLONESHOT | libc::EPOLLET | libc::EPOLLWAKEUP | libc::EPOLLEXCLUSIVE).cast_unsigned();
        self.events & libc::EPOLLONESHOT.cast_unsigned() != 0 && self.events & !MODES == 0
    }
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

/// An inotify watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InotifyWatch {
    /// The watch descriptor.
    pub number: i32,
    /// Path in the job's mount namespace.
    pub path: ByteBuf,
    /// IN_*.
    pub mask: u32,
    /// Index in [`TreeDescriptors::files`] of the watched file, if it has been unlinked.
    #[serde(default)]
    pub file: Option<u32>,
}

/// One option of a socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketOption {
    /// SOL_*.
    pub level: i32,
    /// The option name (`SO_*`, `IP_*`, ...).
    pub name: i32,
    /// The raw value.
    pub value: ByteBuf,
}

/// A netlink, UDP, ping, raw or packet socket.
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
    /// The receive queue, oldest first; UDP and ping sockets only.
    pub queue: Vec<DatagramImage>,
    /// A corked, partially written datagram; UDP only.
    #[serde(default)]
    pub corked: Option<CorkedImage>,
    /// RCV_SHUTDOWN (1) and SEND_SHUTDOWN (2).
    #[serde(default)]
    pub shutdown: u8,
    /// The interface that a packet socket is bound to.
    #[serde(default)]
    pub interface: Option<String>,
    /// Multicast group memberships.
    #[serde(default)]
    pub memberships: Vec<MembershipImage>,
    /// The network namespace: the source inode of one of [`crate::image::TreeImage::namespaces`]; 0 for the job's own.
    #[serde(default)]
    pub network: u64,
    /// The ring of a packet socket.
    #[serde(default)]
    pub ring: Option<Box<PacketRing>>,
    /// The place of a bound UDP socket in its SO_REUSEPORT group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Box<GroupMember>>,
}

/// A member of a SO_REUSEPORT group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMember {
    /// The number by which a program selects it.
    pub index: u16,
    /// The group's classic BPF program.
    pub program: Option<ByteBuf>,
    /// Its inode on the source.
    #[serde(default)]
    pub inode: u64,
}

impl TreeDescriptors {
    /// The inode on the source and the index of each member of a group.
    pub fn group_members(&self) -> impl Iterator<Item = (u64, u16)> {
        self.files.iter().filter_map(|file| match &file.kind {
            Kind::Socket(SocketImage { group: Some(member), .. }) => Some((member.inode, member.index)),
            _ => None,
        })
    }
}

/// The ring through which a packet socket receives. Its slots are frames, or blocks with TPACKET_V3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PacketRing {
    /// `struct tpacket_req3`
    pub request: [u32; 7],
    /// The slot that the kernel fills next.
    pub next: u32,
    /// The slots that the program hasn't returned to the kernel, by index.
    pub unread: Vec<(u32, ByteBuf)>,
    /// The ring's mappings in the job's processes.
    pub mappings: Vec<RingMapping>,
}

impl PacketRing {
    pub fn bytes(&self) -> usize {
        let [block_bytes, blocks, ..] = self.request;
        block_bytes as usize * blocks as usize
    }
}

/// A mapping of a whole [`PacketRing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingMapping {
    /// The PID in the job's namespace.
    pub process: u32,
    /// The start address.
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
    /// Whether the source filter excludes `sources` rather than including only them.
    pub exclude: bool,
    /// The addresses in the source filter.
    pub sources: Vec<IpAddr>,
}

/// A queued datagram with its ancillary data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatagramImage {
    /// Its data.
    pub data: ByteBuf,
    /// The sender's address.
    pub source: SocketAddr,
    /// The address it was sent to.
    pub destination: IpAddr,
    /// TTL or hop limit.
    pub hop_limit: u8,
    /// TOS or traffic class.
    pub traffic_class: u8,
    /// Whether it arrived on the loopback interface.
    pub looped: bool,
}

/// A partially written datagram (MSG_MORE, UDP_CORK), with the parameters that the program set for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorkedImage {
    /// Its data.
    pub data: ByteBuf,
    /// The address it is sent from.
    pub source: IpAddr,
    /// The destination address.
    pub destination: SocketAddr,
    /// TTL or hop limit.
    pub hop_limit: u8,
    /// TOS or traffic class.
    pub traffic_class: u8,
    /// The UDP_SEGMENT size in bytes; 0 for no segmentation.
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
    /// The receive queue.
    pub queue: Vec<UnixMessage>,
    /// SO_PEERCRED. A listener reports the process that has called listen(2).
    pub peer_credentials: Option<PeerCredentials>,
    /// Options.
    pub options: Vec<SocketOption>,
    /// A listener's unaccepted connections, oldest first. If they weren't dumped, [`UnixState::Listening`] lists the
    /// clients.
    #[serde(default)]
    pub unaccepted: Vec<Unaccepted>,
}

/// User, group, and the job PID if the process is in the job.
pub type PeerCredentials = (u32, u32, Option<u32>);

/// A connection to the node's syslog or journald. Its socket is [`UnixState::Orphaned`], unless the target has such a
/// logger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggerConnection {
    /// Index in [`TreeDescriptors::sockets`].
    pub socket: u32,
    /// The job PID of the process that reconnects the socket.
    pub process: u32,
    /// That process's effective user and group.
    pub user: (u32, u32),
    /// Paths in the job's mount namespace, to be tried in this order.
    pub paths: Vec<ByteBuf>,
    /// Data to send first on the new connection.
    pub header: ByteBuf,
}

/// A connection to a Unix socket that waits to be accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unaccepted {
    /// The client's socket (index), unless it is closed.
    pub client: Option<u32>,
    /// The client's user and group, as the server will see them.
    pub user: Option<(u32, u32)>,
    /// The data that the client has sent.
    pub queue: Vec<UnixMessage>,
    /// The job PID of the process that has connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<u32>,
    /// The `struct sockaddr_un` of a client that was bound, and is closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_name: Option<ByteBuf>,
}

impl Unaccepted {
    /// A connection whose credentials and data haven't been read.
    pub fn of(client: Option<u32>) -> Unaccepted {
        Unaccepted { client, user: None, queue: Vec::new(), process: None, closed_name: None }
    }

    /// The server's SO_PEERCRED.
    pub fn credentials(&self) -> Option<PeerCredentials> {
        self.user.map(|(uid, gid)| (uid, gid, self.process))
    }
}

/// The name of a Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixName {
    /// The `struct sockaddr_un` that was passed to bind(2).
    pub address: ByteBuf,
    /// The socket file, if it still has a path.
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
    /// The value of its attribute `system.posix_acl_access`; empty without an ACL.
    #[serde(default, skip_serializing_if = "<[u8]>::is_empty")]
    pub acl: ByteBuf,
}

/// Device, inode, and mtime in nanoseconds. Device and inode alone are equal on cloned disks.
pub type SocketFileIdentity = (u64, u64, i64);

/// The connection state of a Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnixState {
    /// Neither listening nor connected.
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
    /// Connected but not yet accepted. The listener's `waiting` list has this socket.
    Waiting,
    /// The peer has been closed.
    Orphaned,
}

/// A message queued on a Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixMessage {
    /// Its bytes.
    pub data: ByteBuf,
    /// Address of the sender, when it has one.
    pub sender: ByteBuf,
    /// The sender's job PID (if it is in the job), user and group. Present if the receiver requests credentials.
    pub credentials: Option<(Option<u32>, u32, u32)>,
    /// The attached fds (SCM_RIGHTS), as indexes into [`TreeDescriptors::files`].
    #[serde(default)]
    pub files: Vec<u32>,
    /// Whether this is an urgent byte (MSG_OOB). Without data, it is the mark of one that has been received.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_urgent: bool,
}
