//! The causes that prevent a migration, with their data.
//!
//! A new cause needs a variant here and an arm in [`advice`]. Its message states the cause alone: callers add the job,
//! the node and the remedy.

mod advice;

use std::fmt;
use std::path::PathBuf;

/// Why a job can't be migrated.
///
/// A `host_pid` is the PID, on the job's node, of a process in the namespace concerned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    // Processes and threads.
    #[error("its parent process is outside the job")]
    ParentOutside,
    #[error("its session or process group is outside the job")]
    SessionOutside,
    #[error(
        "it is in session {session}, which can't be recreated: the session's leader is no longer a descendant of its parent"
    )]
    SessionUnreachable { session: u32 },
    #[error("its main thread has exited while other threads run, which requires Linux 6.9 or later to migrate")]
    MainThreadExited,
    #[error("it is being traced by process {tracer} (a debugger or strace)")]
    Traced { tracer: u32 },
    #[error("it is in strict seccomp mode, which can't be migrated")]
    StrictSeccomp,
    #[error("it uses Linear Address Masking (LAM), which can't be migrated")]
    AddressMasking,
    #[error("it uses the CPU feature {features}, which can't be migrated")]
    ThreadFeatures { features: String },
    #[error("it is a 32-bit program; only 64-bit programs can be migrated")]
    Program32Bit,
    #[error("it uses deadline scheduling (SCHED_DEADLINE), which can't be migrated")]
    DeadlineScheduling,
    #[error("it is confined by Landlock, and the kernel doesn't expose the rules")]
    Landlock,
    #[error("it has keys in its process or thread keyring, which can't be migrated")]
    PrivateKeys,
    #[error("it has keys in its session keyring, which can't be migrated")]
    SessionKeys,
    #[error("the job uses kernel keys, and those in the keyrings of user {user} can't be migrated")]
    UserKeys { user: u32 },
    #[error("it is in the AppArmor hat {label}, and the kernel doesn't expose the token for leaving it")]
    ApparmorHat { label: String },
    #[error("it is about to execute a program under the AppArmor profile {label}")]
    ApparmorTransition { label: String },
    #[error("it has the SELinux context {context}, which a restored process can't enter")]
    SelinuxContext { context: String },
    #[error("one of its threads has its own descriptor table (unshare with CLONE_FILES)")]
    ThreadDescriptorTable,
    #[error("it shares its {resource} with process {with}")]
    SharedWithProcess { resource: SharedResource, with: u32 },
    #[error("its path is longer than the 4,096 bytes that the kernel reports")]
    WorkingDirectoryTooLong,
    #[error("{path} was removed")]
    RootRemoved { path: PathBuf },
    #[error("it has a controlling terminal from outside the job")]
    ForeignControllingTerminal,
    #[error("thread {thread} can't be stopped: it is blocked in the kernel in {function}")]
    ThreadBlocked { thread: u32, function: String },
    #[error("it has a request of native asynchronous I/O that doesn't complete, such as IOCB_CMD_POLL")]
    AioRequests,
    #[error("its {attribute} changed during pre-copy")]
    ChangedDuringCopy { attribute: ProcessAttribute },
    #[error("it was stopped in the middle of a vDSO function")]
    InsideVdso,

    // Namespaces and mounts.
    #[error("it is in a nested time namespace, which can't be migrated")]
    TimeNamespace,
    #[error("one of its threads is in a different {kind} namespace from its main thread")]
    ThreadNamespace { kind: &'static str },
    #[error("it is multithreaded and has unshared the PID namespace for its children")]
    ThreadsWithPidNamespace,
    #[error("it has System V shared memory attached in a nested IPC namespace")]
    SegmentInOwnNamespace,
    #[error("the job has added the network interface {name}, which can't be migrated")]
    NetworkInterface { name: String, host_pid: i32 },
    #[error("the job has added firewall rules (table {table}), which can't be migrated")]
    FirewallRules { table: String, host_pid: i32 },
    #[error("the job has added {command} rules (table {table}), which can't be migrated")]
    LegacyFirewallRules { command: &'static str, table: String, host_pid: i32 },
    #[error("the job has added tc rules to {device}, which can't be migrated")]
    TrafficControl { device: String, qdisc: String, host_pid: i32 },
    #[error("the job has an IPsec policy, which can't be migrated; its packets would be sent unencrypted")]
    IpsecPolicy,
    #[error("the job has mounted this file system, which can't be migrated")]
    MountedByJob { path: PathBuf, host_pid: i32 },
    #[error("the job was started with this mount, but it was unmounted or its mount point was removed")]
    MountLost,
    #[error("the {kind} file system ({device}) is mounted only in the process's own mount namespace")]
    PrivateMount { kind: String, device: String },
    #[error(
        "it names a {kind} namespace that can't be recreated; only network, UTS and IPC namespaces with a process can"
    )]
    NamedNamespace { kind: String },
    #[error("its private tmpfs mounts hold {} MB in files that aren't memory-mapped; the limit is {} MB", .bytes >> 20, .limit_bytes >> 20)]
    PrivateTmpfsTooLarge { bytes: u64, limit_bytes: u64 },

    // Memory.
    #[error("{}", .0.message())]
    Memory(UnsupportedMemory),
    #[error("it has {count} memory mappings, too close to the node's limit of {limit}")]
    TooManyMappings { count: usize, limit: usize },
    #[error("no process has it attached, and an unattached segment of this size can't be migrated")]
    UnattachedSegment { id: i32, host_pid: i32 },
    #[error("a device node in /dev/shm can't be migrated")]
    ShmDeviceNode,
    #[error("more than {} MB are in small files (up to {} MB each) that aren't memory-mapped", .limit_bytes >> 20, .file_bytes >> 20)]
    ShmTooLarge { limit_bytes: u64, file_bytes: u64 },
    #[error("more than {} MB are in small files (up to {} MB each) that aren't memory-mapped", .limit_bytes >> 20, .file_bytes >> 20)]
    TmpfsTooLarge { limit_bytes: u64, file_bytes: u64 },

    // Files.
    #[error("the file is on a tmpfs and has a write lease (F_SETLEASE), which copying it would break")]
    TmpfsWriteLease,
    #[error("the program is in the middle of reading the directory {path}")]
    TmpfsDirectoryHalfRead { path: PathBuf },
    #[error("{path} no longer exists under this path")]
    PathGone { path: PathBuf },
    #[error("its path {path} now refers to a different file")]
    PathReplaced { path: PathBuf },
    #[error("{path} was unlinked but has another hard link, and a temporary link can't be created: {error}")]
    LinkFailed { path: PathBuf, error: String },
    #[error("it was unlinked from {directory}, which isn't shared storage, and its remaining hard link wasn't found")]
    NameNotFound { directory: PathBuf },
    #[error("{path} was deleted or has grown since the migration began")]
    DeletedDuringCopy { path: PathBuf },
    #[error("device {path} belongs to the node and can't be migrated")]
    Device { path: PathBuf },
    #[error("disk {path} belongs to the node and can't be migrated")]
    Disk { path: PathBuf },
    #[error("FIFO {path} has a file lock, which can't be migrated")]
    LockedFifo { path: PathBuf },
    #[error("{name} whose reading end is outside the job")]
    PipeReaderOutside { name: String },
    #[error("{name} whose writing end is outside the job")]
    PipeWriterOutside { name: String },

    // Other descriptors.
    #[error("io_uring instance, whose state the kernel doesn't expose")]
    IoUring,
    #[error("{kind}, which can't be migrated")]
    UnsupportedDescriptor { kind: String },
    #[error("it may have {state}, which migd can't read from this kernel ({error})")]
    KernelStateUnreadable { state: &'static str, error: String },
    #[error("the descriptor changed while it was being examined")]
    DescriptorChanged,
    #[error("pidfd of process {host_pid}, which is outside the job")]
    PidfdOutside { host_pid: i32 },
    #[error("namespace {name}, which no process of the job is in")]
    UnusedNamespace { name: String },
    #[error("inotify instance with {bytes} bytes of unread events")]
    InotifyEventsUnread { bytes: usize },
    #[error("inotify watch on a file that no longer has a path")]
    InotifyWatchWithoutPath,

    #[error("the lease on {path} is being broken")]
    LeaseBreaking { path: PathBuf },
    #[error("{name} is in flight over a Unix socket, and can be migrated only after a process has received it")]
    DescriptorInFlight { name: String },
    #[error("pidfd of a single thread that an epoll instance watches")]
    ThreadPidfdWatched,
    #[error("inotify watch on a file system ({file_system}) that doesn't support open_by_handle_at")]
    InotifyWatchUnresolvable { file_system: String },
    #[error("message queue {name} has a notification that starts a thread (mq_notify with SIGEV_THREAD)")]
    QueueThreadNotification { name: String },
    #[error("message queue {name} has both unread messages and a notification request (mq_notify)")]
    QueueNotificationPending { name: String },

    // Terminals.
    #[error("terminal {path}, which is outside the job")]
    ForeignTerminal { path: PathBuf },
    #[error("terminal {path}, whose master is open only for reading or only for writing")]
    TerminalMasterOneWay { path: PathBuf },
    #[error("terminal {number}, whose slave hasn't been opened yet")]
    TerminalUnopened { number: u32 },
    #[error("terminal {number}, which has an unread status change (TIOCPKT)")]
    TerminalStatusUnread { number: u32 },
    #[error("terminal {number}, which holds more unread data than a new one can")]
    TerminalOverfull { number: u32 },
    #[error("terminal {number}, whose line discipline isn't N_TTY")]
    TerminalLineDiscipline { number: u32 },

    // Sockets.
    #[error("unix socket connected to {server} outside the job")]
    UnixServerOutside { server: UnixAddress },
    #[error("unix socket {listener} connected to a client outside the job")]
    UnixClientOutside { listener: UnixAddress },
    #[error("unix socket {listener} with a pending connection from outside the job")]
    UnixClientConnecting { listener: UnixAddress },
    /// `client` is the inode of the client's socket. With it, two scans agree only if the same connection is pending.
    #[error("unix socket {listener} with a pending connection that has sent descriptors (socket {client})")]
    UnixDescriptorsUnaccepted { listener: UnixAddress, client: u64 },
    #[error("unix socket with a connection that its server hasn't accepted yet")]
    UnixConnectionUnaccepted,
    #[error("unix socket with an unread urgent byte, whose position migd can't read from this kernel")]
    UrgentByteUnread,
    #[error("socket with an unread empty message that was already peeked at, which the kernel doesn't show again")]
    EmptyMessageUnread,
    #[error("stream to journald whose header journald hasn't read yet")]
    JournalStreamStarting,
    #[error("unix socket that was created outside the job")]
    UnixSocketInherited,
    #[error("kernel TCP socket, which was created outside the job")]
    KernelTcpSocket,
    #[error("socket in a network namespace that no process of the job is in")]
    SocketInUnusedNetwork,
    #[error("socket with an eBPF filter, which belongs to the node's kernel")]
    EbpfSocketFilter,
    #[error("netlink socket with an unread response")]
    NetlinkResponseUnread,
    #[error("UDP socket with a partial datagram (MSG_MORE, UDP_CORK) that can't be read (bpf: {error})")]
    CorkedDatagram { error: String },
    #[error("packet socket with a ring buffer, which can't be inspected without the kernel module af_packet_diag")]
    PacketDiagMissing,
    #[error("packet socket with a transmit ring (PACKET_TX_RING), whose position the kernel doesn't expose")]
    PacketTransmitRing,
    #[error("packet socket with a ring that is only partly mapped")]
    PacketRingPartlyMapped,
    #[error("packet socket whose ring is being written to")]
    PacketRingBusy,

    // The target.
    #[error("the target's CPU doesn't have registers that the job uses (XSAVE component {component})")]
    RegistersMissing { component: u32 },
    #[error("the target's kernel lays out the vDSO differently")]
    VdsoLayout,
    #[error("it can't enter its AppArmor profile {label} on the target")]
    ApparmorProfileMissing { label: String },
    #[error("its address space has no free range for the temporary pages that the restore needs")]
    AddressSpaceFull,
    #[error("the target's kernel ({kernel}) can't recreate the job's POSIX timer with ID {id}")]
    TimerId { id: u32, kernel: String },
    #[error("terminal {number} already exists in the job's /dev/pts on the target")]
    TerminalNumberTaken { number: u32 },
    #[error("the path {path} of the job's unix socket is taken on the target by another program's file or socket")]
    SocketPathTaken { path: PathBuf },
    #[error("the job has a tmpfs at this path, but not on the target, where the path may lead through a symbolic link")]
    TmpfsMissing,
}

/// A resource that two processes share although they aren't threads of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedResource {
    /// `CLONE_VM`
    Memory,
    /// `CLONE_FILES`
    Descriptors,
    /// `CLONE_FS`
    WorkingDirectory,
}

impl fmt::Display for SharedResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SharedResource::Memory => "memory (CLONE_VM)",
            SharedResource::Descriptors => "descriptors (CLONE_FILES)",
            SharedResource::WorkingDirectory => "working directory (CLONE_FS)",
        })
    }
}

/// An attribute that the target sets when it creates a process, and can't change afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessAttribute {
    /// Its parent.
    Parent,
    /// Its session.
    Session,
    /// Its process group.
    Group,
    /// Its controlling terminal.
    ControllingTerminal,
    /// The signal that its parent receives when it exits.
    ExitSignal,
    /// The IDs of its threads in nested PID namespaces.
    ThreadIds,
    /// Its oldest seccomp filter.
    Seccomp,
}

impl fmt::Display for ProcessAttribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProcessAttribute::Parent => "parent",
            ProcessAttribute::Session => "session",
            ProcessAttribute::Group => "process group",
            ProcessAttribute::ControllingTerminal => "controlling terminal",
            ProcessAttribute::ExitSignal => "exit signal",
            ProcessAttribute::ThreadIds => "thread IDs",
            ProcessAttribute::Seccomp => "seccomp profile",
        })
    }
}

/// A kind of memory that can't be migrated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsupportedMemory {
    /// A device's memory.
    Device,
    /// A range that the program has registered with userfaultfd(2).
    Userfaultfd,
    /// A shadow stack.
    ShadowStack,
    /// See memfd_secret(2).
    Secret,
    /// The ring of io_setup(2), on a kernel whose structures can't be read.
    Aio,
    /// A ring of io_uring(7).
    IoUring,
    /// The page in which the kernel executes instructions displaced by a uprobe.
    Uprobe,
    /// The memory of any other kernel object.
    KernelObject,
    /// A file on a mounted hugetlbfs, or a private mapping of a memfd in huge pages.
    HugetlbFile,
    /// A writable shared mapping of an unlinked file whose remaining hard link wasn't found.
    NameNotFound,
}

impl UnsupportedMemory {
    pub fn message(self) -> &'static str {
        match self {
            UnsupportedMemory::Device => "device memory belongs to the node",
            UnsupportedMemory::Userfaultfd => "the program handles its own page faults (userfaultfd)",
            UnsupportedMemory::ShadowStack => "shadow stacks can't be restored",
            UnsupportedMemory::Secret => "secret memory (memfd_secret) can't be read from outside the process",
            UnsupportedMemory::Aio => {
                "asynchronous I/O (io_setup) keeps requests in the kernel, which doesn't show them"
            }
            UnsupportedMemory::IoUring => "io_uring keeps requests in the kernel that can't be migrated",
            UnsupportedMemory::Uprobe => "a uprobe is set in the program",
            UnsupportedMemory::KernelObject => "memory of a kernel object that can't be restored",
            UnsupportedMemory::NameNotFound => "the mapped file was unlinked, and its remaining hard link wasn't found",
            UnsupportedMemory::HugetlbFile => "mappings of hugetlbfs files can't be migrated",
        }
    }
}

/// The address of a Unix socket; see unix(7).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnixAddress {
    /// The path that the socket was bound to.
    Path(PathBuf),
    /// An abstract name, without its leading null byte.
    Abstract(Vec<u8>),
    /// The socket isn't bound.
    Unnamed,
}

impl fmt::Display for UnixAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UnixAddress::Path(path) => path.display().fmt(f),
            UnixAddress::Abstract(name) => write!(f, "@{}", String::from_utf8_lossy(name)),
            UnixAddress::Unnamed => f.write_str("(unnamed)"),
        }
    }
}
