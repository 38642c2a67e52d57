//! The public modules whose items are defined in the lower layers.

/// Containers: jobs with their own root file system, whose main process is PID 1.
pub mod container {}

/// Dumps and restores a job's file descriptors (fds).
pub mod descriptors {
    #[doc(hidden)]
    #[allow(deprecated)]
    pub use crate::compat::renamed::{Tapes, stay_reasons};
    pub use checkpoint_descriptors::job::{Job, Process, SyscallInjector};
    pub use checkpoint_descriptors::{
        EpollInfo, EpollPreview, Preview, Restorer, dump, obstacles, preview, required_files,
    };
    pub use checkpoint_model::image::descriptors::TreeDescriptors;

    /// The image format of fd tables and open files.
    pub mod image {
        pub use checkpoint_model::image::descriptors::{
            ContentFile, ContentImage, CorkedImage, DatagramImage, EpollWatch, ExitedPidfd, ExitedProcFile,
            InotifyWatch, Kind, LockImage, LoggerConnection, MembershipImage, MessageQueue, NamespaceFile, OpenFile,
            Origin, PacketRing, PathImage, PathKind, PipeEnd, PipeImage, ProcessLock, QueueNotification, RemovedFile,
            RemovedImage, RemovedKind, RingMapping, SignalTarget, Slot, SocketFile, SocketFileIdentity, SocketImage,
            SocketOption, Table, TargetKind, TerminalFile, TimerImage, TreeDescriptors, Unaccepted, UnixImage,
            UnixMessage, UnixName, UnixState,
        };
    }
}

/// The crate's error type.
pub mod error {
    pub use checkpoint_model::error::{Error, Obstacle, Result};
}

/// File descriptors whose peer the caller holds: bridged sockets and the job's standard streams.
pub mod external {
    pub use checkpoint_model::external::{External, ExternalKey, FdKind};
}

/// The serialized form of a process tree.
pub mod image {
    #[doc(hidden)]
    #[allow(deprecated)]
    pub use crate::compat::renamed::{ThreadPlaces, VERSION_FOURTH, VERSION_SECOND, VERSION_THIRD};
    pub use checkpoint_model::image::{
        Credentials, Filter, HostNames, InterruptedCall, IntervalTimer, LiveProcess, MemoryFields, MemoryFiles,
        NamespaceContent, OwnNamespace, PosixTimer, ProcessImage, ProcessState, Rseq, Scheduling, SignalAction,
        ThreadFsContext, ThreadImage, TreeImage, VERSION, VERSION_FIRST, VERSION_PLAIN, WorkingDirectory,
    };
}

/// PID 1 of a job.
pub mod init {
    pub use checkpoint_sandbox::init::main;
}

/// Transfers a job's memory: pre-copy with dirty page tracking on the source, and writing into stubs on the target.
pub mod memory {
    pub use checkpoint_memory::sink::{MemoryChunk, MemorySink, RoundStats, Sample, Untracked};
    pub use checkpoint_memory::{
        Argument, Batch, Budget, Call, Filler, Inject, MAX_CALLS, MAX_DATA, Next, Obstacle, Placement, Policy, Reason,
        StopProcess, Stubs, Tracker, UnreadBatch, obstacles,
    };
    pub use checkpoint_model::image::layout::{
        Area, AreaFlags, Backing, KernelArea, Layout, OBJECT_BASE, ObjectKind, ProcessLayout, Protection, SharedObject,
        Zombie,
    };
    pub use checkpoint_model::job::TrackedProcess;
    pub use checkpoint_model::ranges::{Span, SpanSet};
}

/// Namespaces that the job's programs created inside the [sandbox].
pub mod namespaces {

    /// Mount, PID and user namespaces that the job's programs created, as sandboxes, container runtimes and browsers do.
    pub mod nested {
        pub use checkpoint_model::image::namespaces::{
            FileSystem, Level, Member, Mount, MountNamespace, MountOrigin, Namespaces, OtherNamespace, Sharing,
            UserNamespace,
        };
    }
}

/// Post-copy: the job resumes on the target before all its memory is there, and the rest is fetched on demand.
pub mod postcopy {
    pub use checkpoint_memory::postcopy::{PageRequest, PageStore, Pager, Priority, Progress, is_supported};
}

/// The namespaces that a job runs in, and the caller's interface to their [init].
pub mod sandbox {
    pub use checkpoint_model::clocks::ClockOffsets;
    pub use checkpoint_model::exit_status::ExitStatus;
    pub use checkpoint_sandbox::sandbox::{Event, Sandbox, SandboxSpec};
}

/// System V IPC: shared memory, semaphores and message queues of the job's IPC namespace.
pub mod sysv {
    #[doc(hidden)]
    #[allow(deprecated)]
    pub use crate::compat::renamed::Rights;
    pub use checkpoint_model::image::sysv::{IpcPermissions, Queue, Segment, Semaphores, SystemV};
}

/// Pseudo-terminals and controlling terminals.
pub mod terminals {
    #[doc(hidden)]
    #[allow(deprecated)]
    pub use crate::compat::renamed::Waiting;
    pub use checkpoint_model::image::terminals::{
        Controlling, Line, LiveTerminal, QueuedData, Stop, TerminalEnd, TerminalImage,
    };
}
