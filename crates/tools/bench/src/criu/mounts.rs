//! A mount namespace with private propagation. CRIU refuses to dump a process whose shared mounts it can't resolve,
//! such as those of named network namespaces.

use std::fs::File;
use std::io;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use sys::namespaces::netns::NetNamespace;

/// The namespace, held open.
#[derive(Debug)]
pub(super) struct Mounts(File);

impl Mounts {
    /// Copies this process's mounts.
    pub(super) fn new() -> io::Result<Mounts> {
        on_own_thread(|| {
            unshare(CloneFlags::CLONE_NEWNS)?;
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
            File::open("/proc/thread-self/ns/mnt").map(Mounts)
        })
    }

    /// Runs `work` on a new thread in this mount namespace and the given network namespace.
    pub(super) fn run<T: Send>(
        &self,
        network: &NetNamespace,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        on_own_thread(|| {
            network.enter()?;
            // setns(2) into a mount namespace fails while the thread shares its `fs_struct`.
            unshare(CloneFlags::CLONE_FS)?;
            setns(&self.0, CloneFlags::CLONE_NEWNS)?;
            work()
        })
    }
}

fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| match scope.spawn(work).join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}
