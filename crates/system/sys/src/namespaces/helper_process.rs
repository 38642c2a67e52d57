//! Namespace operations that run in a short-lived helper process, which shares the caller's memory and fd table.
//!
//! Only a single-threaded process can enter a user namespace, and only a new process can enter a PID namespace. A
//! helper costs about 50 us, because nothing is copied for it. The calling thread blocks until it exits.

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc;

use crate::errno::{check, owned};
use crate::namespaces::{enter_namespaces, unshare_kinds};
use crate::{Pid, helper_thread};

const STACK_BYTES: usize = 256 << 10;

struct Work<'a> {
    function: Option<&'a mut dyn FnMut()>,
}

extern "C" fn begin(work: *mut c_void) -> libc::c_int {
    // SAFETY: `run` passes a pointer to its `Work`, and doesn't touch that until this process has exited.
    let work = unsafe { &mut *work.cast::<Work<'_>>() };
    if let Some(function) = work.function.take() {
        function();
    }
    0
}

/// Runs `work` in a helper process. Descriptors that it opens belong to the caller too; its credentials, namespaces,
/// root and working directory are separate. It must change credentials with raw system calls, because the C library's
/// wrappers apply to all threads.
///
/// # Errors
/// The error of `work`, or of clone(2).
pub fn run<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let mut work = Some(work);
    let mut result = Err(io::Error::other("the helper process exited prematurely"));
    let mut function = || {
        if let Some(work) = work.take() {
            // A panic must not unwind out of the clone(2) entry point.
            let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            result = done.unwrap_or_else(|_| Err(io::Error::other("the helper process panicked")));
        }
    };
    let mut passed = Work { function: Some(&mut function) };
    let mut stack = vec![0u128; STACK_BYTES / size_of::<u128>()];
    let top = stack.as_mut_ptr_range().end.cast::<c_void>();
    let dumpable = is_dumpable();
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES;
    // SAFETY: CLONE_VFORK suspends the calling thread until the child exits, so the stack, the argument and the
    // thread-local storage that the child uses stay valid. It shares no signal handlers, and exits by returning.
    let process = check(unsafe { libc::clone(begin, top, flags, (&raw mut passed).cast()) })?;
    let process = libc::pid_t::try_from(process).map_err(io::Error::other)?;
    crate::process::reap(Pid::from_raw(process))?;
    // A credential change in the helper resets the dumpable flag of the shared address space.
    set_dumpable(dumpable)?;
    result
}

fn is_dumpable() -> libc::c_int {
    // SAFETY: this request has no argument.
    unsafe { libc::prctl(libc::PR_GET_DUMPABLE) }
}

fn set_dumpable(dumpable: libc::c_int) -> io::Result<()> {
    // The value 2 can't be set with prctl; only the kernel assigns it.
    if dumpable == is_dumpable() || dumpable > 1 {
        return Ok(());
    }
    // SAFETY: the argument is an integer.
    check(unsafe { libc::prctl(libc::PR_SET_DUMPABLE, libc::c_long::from(dumpable)) }).map(drop)
}

/// Like [`run`], with the helper process created in the PID namespace `processes`.
///
/// # Errors
/// As [`run`]; `ENOMEM` if the namespace's init has exited.
pub fn run_in_pid_namespace<T: Send>(
    processes: BorrowedFd<'_>,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    helper_thread::run("pid namespace", || {
        enter_namespaces(processes, libc::CLONE_NEWPID)?;
        run(work)
    })
}

/// Sets `ns_last_pid`, so that the next process in the PID namespace gets `last + 1` if that is free.
///
/// # Errors
/// As [`run_in_pid_namespace`].
pub fn set_last_pid(processes: BorrowedFd<'_>, last: u32) -> io::Result<()> {
    run_in_pid_namespace(processes, || std::fs::write("/proc/sys/kernel/ns_last_pid", last.to_string()))
}

/// Creates a namespace of this kind (`CLONE_NEW*`), owned by the user namespace `owner`. A mount namespace starts as a
/// copy of `mounts`.
///
/// # Errors
/// As setns(2) and unshare(2).
pub fn make_namespace(kind: i32, owner: Option<BorrowedFd<'_>>, mounts: Option<BorrowedFd<'_>>) -> io::Result<OwnedFd> {
    let make = || {
        // Open this first: the other mount namespace may have a different /proc.
        let own = File::open("/proc/thread-self/ns")?;
        if let Some(mounts) = mounts {
            super::unshare_fs()?;
            enter_namespaces(mounts, libc::CLONE_NEWNS)?;
        }
        if let Some(owner) = owner {
            enter_namespaces(owner, libc::CLONE_NEWUSER)?;
        }
        unshare_kinds(kind)?;
        open_own(&own, kind)
    };
    // Only user namespaces need a process, and a fork would add milliseconds to a pause.
    if owner.is_none() && kind != libc::CLONE_NEWUSER {
        crate::helper_thread::run("namespace", make)
    } else {
        run(make)
    }
}

fn open_own(directory: &File, kind: i32) -> io::Result<OwnedFd> {
    let name = match kind {
        libc::CLONE_NEWNS => c"mnt",
        libc::CLONE_NEWUTS => c"uts",
        libc::CLONE_NEWIPC => c"ipc",
        libc::CLONE_NEWNET => c"net",
        libc::CLONE_NEWUSER => c"user",
        libc::CLONE_NEWCGROUP => c"cgroup",
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    // SAFETY: the name is NUL-terminated.
    owned(unsafe { libc::openat(directory.as_raw_fd(), name.as_ptr(), libc::O_RDONLY | libc::O_CLOEXEC) })
}

/// The ID mappings of a user namespace, in the format of `/proc/PID/uid_map`. Outside IDs refer to its parent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserMaps {
    /// `uid_map`.
    pub users: String,
    /// `gid_map`.
    pub groups: String,
    /// Whether `setgroups` contains "deny".
    pub denies_setgroups: bool,
}

/// Reads the maps of a user namespace.
///
/// # Errors
/// As setns(2) and read(2).
pub fn user_maps(namespace: BorrowedFd<'_>) -> io::Result<UserMaps> {
    run(|| {
        enter_namespaces(namespace, libc::CLONE_NEWUSER)?;
        let read = |name: &str| std::fs::read_to_string(Path::new("/proc/self").join(name));
        Ok(UserMaps {
            users: read("uid_map")?,
            groups: read("gid_map")?,
            denies_setgroups: read("setgroups")?.starts_with("deny"),
        })
    })
}

/// Creates a user namespace without maps below `parent`, or below the caller's. Its owner's UID and GID are IDs in the
/// parent.
///
/// # Errors
/// As setns(2) and unshare(2).
pub fn make_user_namespace(parent: Option<BorrowedFd<'_>>, (user, group): (u32, u32)) -> io::Result<OwnedFd> {
    run(move || {
        enter_users(parent)?;
        let own = File::open("/proc/self/ns")?;
        // SAFETY: setresgid takes three integers; the raw call changes this process only.
        check(unsafe { libc::syscall(libc::SYS_setresgid, group, group, group) })?;
        // SAFETY: setresuid takes three integers; the raw call changes this process only.
        check(unsafe { libc::syscall(libc::SYS_setresuid, user, user, user) })?;
        unshare_kinds(libc::CLONE_NEWUSER)?;
        open_own(&own, libc::CLONE_NEWUSER)
    })
}

/// Writes those of a user namespace's maps that aren't empty in `maps`. Each can be written once.
///
/// # Errors
/// As setns(2), and the errors of writing the maps (user_namespaces(7)).
pub fn add_user_maps(namespace: BorrowedFd<'_>, parent: Option<BorrowedFd<'_>>, maps: &UserMaps) -> io::Result<()> {
    let denial = if maps.denies_setgroups { "deny" } else { "" };
    let files = [("setgroups", denial), ("uid_map", &maps.users), ("gid_map", &maps.groups)];
    let (entered, has_entered) = mpsc::channel();
    let (written, is_written) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        // The maps can be written only while a process is in the namespace.
        let member = std::thread::Builder::new().name("user namespace".into()).spawn_scoped(scope, move || {
            run(move || {
                enter_users(Some(namespace))?;
                let _ = entered.send(std::process::id());
                let _ = is_written.recv();
                Ok(())
            })
        })?;
        let write = |process: u32| {
            // Only a process in the parent namespace may write arbitrary maps.
            enter_users(parent)?;
            let mut due = files.iter().filter(|(_, text)| !text.is_empty());
            due.try_for_each(|(name, text)| std::fs::write(format!("/proc/{process}/{name}"), text))
        };
        // If the member has failed, joining it returns the error.
        let result = has_entered.recv().map_or(Ok(()), |process| run(|| write(process)));
        drop(written);
        member.join().map_err(|_| io::Error::other("the thread in the user namespace panicked"))?.and(result)
    })
}

/// Enters a user namespace; `None` is the caller's.
fn enter_users(namespace: Option<BorrowedFd<'_>>) -> io::Result<()> {
    namespace.map_or(Ok(()), |namespace| enter_namespaces(namespace, libc::CLONE_NEWUSER))
}

/// The user namespace that owns a namespace or, for a user namespace, its parent. `None` if that is outside the
/// caller's user namespace.
///
/// # Errors
/// As ioctl_nsfs(2).
pub fn owner(namespace: BorrowedFd<'_>, is_user: bool) -> io::Result<Option<OwnedFd>> {
    // linux/nsfs.h
    const NS_GET_USERNS: libc::c_ulong = 0xb701;
    const NS_GET_PARENT: libc::c_ulong = 0xb702;
    let request = if is_user { NS_GET_PARENT } else { NS_GET_USERNS };
    // SAFETY: these requests have no argument.
    match owned(unsafe { libc::ioctl(namespace.as_raw_fd(), request) }) {
        Ok(owner) => Ok(Some(owner)),
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The UID that owns a user namespace, as seen from the caller's user namespace.
///
/// # Errors
/// As ioctl_nsfs(2).
pub fn owner_uid(namespace: BorrowedFd<'_>) -> io::Result<u32> {
    // linux/nsfs.h
    const NS_GET_OWNER_UID: libc::c_ulong = 0xb704;
    let mut user: libc::uid_t = 0;
    // SAFETY: the request writes one uid_t to the address, which is ours.
    check(unsafe { libc::ioctl(namespace.as_raw_fd(), NS_GET_OWNER_UID, &raw mut user) })?;
    Ok(user)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn inode(file: &OwnedFd) -> u64 {
        File::from(file.try_clone().expect("a descriptor")).metadata().expect("it is there").ino()
    }

    #[test]
    fn the_helper_shares_descriptors_but_not_the_working_directory() {
        let before = std::env::current_dir().expect("there is one");
        let file = run(|| {
            // SAFETY: the path is a NUL-terminated literal.
            check(unsafe { libc::chdir(c"/proc".as_ptr()) })?;
            File::open("self/stat")
        });
        assert!(file.expect("it was opened").metadata().is_ok());
        assert_eq!(std::env::current_dir().expect("there is one"), before);
        let failed = run(|| File::open("/there/is/no/such/file"));
        assert_eq!(failed.expect_err("it isn't there").kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn user_namespaces_have_the_maps_that_were_added() {
        let maps =
            |users: &str, groups: &str| UserMaps { users: users.into(), groups: groups.into(), denies_setgroups: true };
        let numbers = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let outer = make_user_namespace(None, (1000, 1000)).expect("these tests need root");
        add_user_maps(outer.as_fd(), None, &maps("0 1000 1\n1 100000 500\n", "0 1000 2\n")).unwrap();
        let inner = make_user_namespace(Some(outer.as_fd()), (0, 0)).expect("it can be made");
        for part in [maps("5 0 1", ""), maps("", "6 1 1")] {
            add_user_maps(inner.as_fd(), Some(outer.as_fd()), &part).unwrap();
        }
        let found = user_maps(inner.as_fd()).expect("it can be entered");
        assert_eq!((numbers(&found.users), numbers(&found.groups)), (numbers("5 0 1"), numbers("6 1 1")));
        assert!(found.denies_setgroups);
        let parent = owner(inner.as_fd(), true).expect("it can be asked").expect("it is below ours");
        assert_eq!(inode(&parent), inode(&outer));
        assert_eq!((owner_uid(outer.as_fd()).unwrap(), owner_uid(inner.as_fd()).unwrap()), (1000, 1000));
        let network = make_namespace(libc::CLONE_NEWNET, Some(outer.as_fd()), None).expect("it can be made");
        let owners = owner(network.as_fd(), false).expect("it can be asked").expect("it is below ours");
        assert_eq!(inode(&owners), inode(&outer));
    }
}
