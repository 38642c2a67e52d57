//! The transfers of standby copies. The [`sender`] opens a [`link`] on the job's node, which the [`receiver`] serves on
//! the standby node. At a shutdown, the [`last_refresh`] needs no daemon.

pub mod last_refresh;
pub mod link;
pub mod receiver;
pub mod sender;

/// Returns freed memory to the kernel. A link's first round lists all files, and glibc keeps that memory for the arena
/// of the thread that ran it, so each new link would add to the daemon's size.
async fn release_memory() {
    let _ = tokio::task::spawn_blocking(sys::heap::trim).await;
}
