//! Access to the files of a job. Its containers may plant symbolic links there, which must not lead to the node's files.

use std::io;

use nix::sched::{CloneFlags, unshare};
use tokio::sync::oneshot;

/// Runs `work` on a thread whose root is that of the process with this PID.
pub async fn visit<T: Send + 'static>(
    pid: i32,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let confined = move || {
        unshare(CloneFlags::CLONE_FS)?;
        std::env::set_current_dir(format!("/proc/{pid}/root"))?;
        std::os::unix::fs::chroot(".")?;
        work()
    };
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().spawn(move || drop(sender.send(confined())))?;
    result.await.map_err(io::Error::other)?
}
