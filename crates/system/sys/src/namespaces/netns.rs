//! Named network namespaces, stored as files under `/run/netns` like those of `ip netns`.
//!
//! A namespace lives as long as its file, a descriptor or a process refers to it. Threads of one process may be in
//! different namespaces, so work inside a namespace is done on a thread of its own ([`NetNamespace::run`]).

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use crate::{helper_thread, namespaces};

/// Where the files of named namespaces live.
pub(crate) const NETNS_DIRECTORY: &str = "/run/netns";

/// A network namespace, held open.
#[derive(Debug)]
pub struct NetNamespace {
    file: File,
}

/// Identifies a namespace on this machine: device and inode of its file in nsfs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NamespaceId {
    device: u64,
    inode: u64,
}

/// The path of the namespace file called `name`.
#[must_use]
pub fn named_path(name: &str) -> PathBuf {
    Path::new(NETNS_DIRECTORY).join(name)
}

/// Makes [`NETNS_DIRECTORY`] a shared mount, under the same lock as `ip netns add`. Otherwise that command would mount
/// over the directory later, and the namespaces beneath could no longer be removed.
fn prepare_directory() -> io::Result<()> {
    const NOTHING: Option<&str> = None;
    fs::create_dir_all(NETNS_DIRECTORY)?;
    let directory = File::open(NETNS_DIRECTORY)?;
    directory.lock()?;
    let share = || mount(NOTHING, NETNS_DIRECTORY, NOTHING, MsFlags::MS_SHARED | MsFlags::MS_REC, NOTHING);
    let shared = match share() {
        // It is not a mount point yet.
        Err(nix::errno::Errno::EINVAL) => {
            mount(Some(NETNS_DIRECTORY), NETNS_DIRECTORY, NOTHING, MsFlags::MS_BIND | MsFlags::MS_REC, NOTHING)
                .and_then(|()| share())
        }
        shared => shared,
    };
    // Closing would not release the lock if another thread has forked meanwhile.
    directory.unlock()?;
    Ok(shared?)
}

impl NetNamespace {
    /// Creates a namespace with the file `/run/netns/NAME`.
    ///
    /// # Errors
    /// `AlreadyExists` when the name is taken; otherwise the kernel's error (this needs `CAP_SYS_ADMIN`).
    pub fn create_named(name: &str) -> io::Result<NetNamespace> {
        prepare_directory()?;
        let path = named_path(name);
        fs::OpenOptions::new().write(true).create_new(true).open(&path)?;
        let bound = helper_thread::run("netns", || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            mount(Some("/proc/thread-self/ns/net"), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            Ok(())
        });
        let opened = bound.and_then(|()| NetNamespace::open(&path));
        if opened.is_err() {
            // A file that is left over would make the next attempt fail. The first error is the one to report.
            let _ = remove_named(name);
        }
        opened
    }

    /// Opens the namespace whose file is `/run/netns/NAME`.
    ///
    /// # Errors
    /// `NotFound` when there is none.
    pub fn open_named(name: &str) -> io::Result<NetNamespace> {
        NetNamespace::open(&named_path(name))
    }

    /// Opens a namespace by the path of its file, for example `/proc/PID/ns/net`.
    ///
    /// # Errors
    /// As open(2).
    pub fn open(path: &Path) -> io::Result<NetNamespace> {
        Ok(NetNamespace { file: File::open(path)? })
    }

    /// The namespace of the calling thread.
    ///
    /// # Errors
    /// When `/proc` isn't mounted.
    pub fn current() -> io::Result<NetNamespace> {
        NetNamespace::open(Path::new("/proc/thread-self/ns/net"))
    }

    /// Identifies this namespace on the machine.
    ///
    /// # Errors
    /// As fstat(2).
    pub fn id(&self) -> io::Result<NamespaceId> {
        let metadata = self.file.metadata()?;
        Ok(NamespaceId { device: metadata.dev(), inode: metadata.ino() })
    }

    /// Moves the calling thread into the namespace. Threads and processes that it starts later inherit it.
    ///
    /// # Errors
    /// As setns(2).
    pub fn enter(&self) -> io::Result<()> {
        enter(self.as_fd())
    }

    /// Runs `work` inside the namespace on a helper thread. The caller's namespace doesn't change.
    ///
    /// # Errors
    /// The error of setns(2) or of `work`.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        helper_thread::run("netns", || {
            self.enter()?;
            work()
        })
    }
}

impl From<OwnedFd> for NetNamespace {
    fn from(fd: OwnedFd) -> NetNamespace {
        NetNamespace { file: fd.into() }
    }
}

impl AsFd for NetNamespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// The network namespace a process is in.
///
/// # Errors
/// `NotFound` if the process doesn't exist or is a zombie.
pub fn of_process(pid: u32) -> io::Result<NamespaceId> {
    let metadata = fs::metadata(format!("/proc/{pid}/ns/net"))?;
    Ok(NamespaceId { device: metadata.dev(), inode: metadata.ino() })
}

/// Moves the calling thread into a network namespace. Sockets, threads and processes that it creates later belong to
/// that namespace.
///
/// # Errors
/// As setns(2).
pub fn enter(namespace: BorrowedFd<'_>) -> io::Result<()> {
    namespaces::enter_namespaces(namespace, libc::CLONE_NEWNET)
}

/// Removes a namespace's name; a missing name is not an error. The namespace lives until its last user is gone.
///
/// # Errors
/// As umount(2) and unlink(2).
pub fn remove_named(name: &str) -> io::Result<()> {
    let path = named_path(name);
    // The file may have stacked mounts; EINVAL means that none is left.
    loop {
        match umount2(&path, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOENT) => break,
            Err(error) => return Err(error.into()),
        }
    }
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The names under `/run/netns` that start with `prefix`, sorted.
///
/// # Errors
/// The error of reading the directory; a missing directory holds no names.
pub fn named_with_prefix(prefix: &str) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(NETNS_DIRECTORY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        if let Ok(name) = entry?.file_name().into_string()
            && name.starts_with(prefix)
        {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_namespace_is_created_and_removed() {
        let name = format!("migd-unit-{}", std::process::id());
        let namespace = match NetNamespace::create_named(&name) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return,
            namespace => namespace.expect("a namespace can be made"),
        };
        let here = NetNamespace::current().and_then(|namespace| namespace.id()).expect("the current namespace");
        let there = namespace.run(|| NetNamespace::current()?.id());
        let again = NetNamespace::create_named(&name).map_err(|error| error.kind());
        let listed = named_with_prefix(&name);
        remove_named(&name).expect("the name goes away");
        remove_named(&name).expect("and again is no error");
        assert_eq!(there.expect("runs inside"), namespace.id().expect("has an id"));
        assert_ne!(here, namespace.id().expect("has an id"));
        assert_eq!(again.map(|_| ()), Err(io::ErrorKind::AlreadyExists));
        assert_eq!(listed.expect("can be listed"), std::slice::from_ref(&name));
        assert!(!named_path(&name).exists());
    }

    #[test]
    fn a_namespace_is_removed_after_the_first_ip_netns_add() {
        let removed = helper_thread::run("fresh /run", || {
            unshare(CloneFlags::CLONE_NEWNS)?;
            namespaces::make_mounts_slave()?;
            namespaces::mount_virtual("tmpfs", Path::new("/run"), "")?;
            NetNamespace::create_named("first")?;
            assert!(std::process::Command::new("ip").args(["netns", "add", "second"]).status()?.success());
            remove_named("first")?;
            named_with_prefix("")
        });
        assert_eq!(removed.expect("this test needs root"), ["second"]);
    }
}
