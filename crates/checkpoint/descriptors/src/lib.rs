//! Dumps and restores a job's file descriptors (fds).
//!
//! | module | contents |
//! | --- | --- |
//! | `scan`, `fd_query` | listing the fds, and finding those that share an open file description |
//! | `kinds` | one handler for each kind of file: obstacles, dump and restore |
//! | `epoll_info` | reading epoll fdinfo in parallel during the pause |
//! | `unix_queue`, `in_flight` | the queues of Unix sockets, and the fds in flight over them |
//! | `held_paths` | the paths that a restore requires |
//! | `unaccepted` | connections that a Unix server hasn't accepted |
//! | `dump` | running the handlers |
//! | `preview` | predicting the external sockets before the freeze |
//! | `baseline`, `incremental` | omitting the unchanged external sockets from the image |
//! | `readiness` | finding lost wake-ups in the checking mode |
//! | `stub_pair` | the socket pair over which a stub receives its fds |
//! | `restore` | recreating the files and installing them in the stubs |
//! | `socket_options` | the options of the sockets that the kernel keeps |
//! | [`job`] | the processes to which all this applies |
//!
//! An *external* fd is one whose other end the caller holds, such as a TCP socket or a standard stream; the caller
//! migrates it. A *job PID* is a PID in the job's namespace, and a *host PID* one in the caller's. A *stub* is the
//! process on the target into which a process is restored.
//!
//! Invariants:
//! - A dump has no effect that the job could notice: queues are peeked, and pipes are copied with tee(2). After an
//!   abort, `unaccepted` recreates the connections that it had to accept.
//! - Open files shared on the source (by dup, fork or CLONE_FILES) are shared on the target.
//! - Resources that only one node can hold (locks, and Unix socket paths on a shared file system) are taken in
//!   [`Restorer::finish`], after the commit.

pub mod baseline;
pub mod dump;
mod epoll_info;
mod fd_query;
pub mod held_paths;
mod in_flight;
mod incremental;
pub mod job;
pub mod kinds;
pub mod preview;
pub mod readiness;
mod restore;
mod scan;
mod socket_options;
mod stub_pair;
pub mod unaccepted;
mod unix_queue;

pub use epoll_info::EpollInfo;
pub use fd_query::table_size;

pub use dump::{Known, adjust_timer_clocks, blockers, dump};
pub use incremental::Incremental;
pub use kinds::events::advance;
pub use kinds::hard_linked::{names as names_for_the_move, remove_names};
pub use kinds::locks::{HeldLock, held as held_locks, of_fd as locks_of_fd};
pub use kinds::message_queues::{QueueDirectory, make as make_queues, named as named_queues};
pub use kinds::paths::open_flags;
pub use kinds::unix::{loggers::reconnect as reconnect_loggers, outside_peers::NodeConnections, scratch::Scratches};
pub use kinds::unlinked::{DELETED, add as add_removed};
pub use kinds::unnamed_files::program as program_content;
pub use preview::Early;
pub use preview::{Preview, preview};
pub use restore::hand_over;
pub use restore::{Prepared, Restorer};
pub use restore::{create_early_pair, place_early, take_baseline};
pub use restore::{make_programs, make_removed};
pub use scan::sharing;
