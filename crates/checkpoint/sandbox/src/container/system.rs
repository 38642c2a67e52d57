//! A container's `/dev`, `/sys` and `/proc`. The masked and read-only paths are Docker's.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use checkpoint_model::cpus::CpuSet;
use sys::namespaces::mounts::{self, Attributes};
use sys::namespaces::{self, Namespaces, helper_process};
use sys::{Pid, libc};

use super::CGROUPS;
use super::files::{self, DEVICES};
use super::root::ContainerRoot;
use crate::hardware;

pub(crate) const PROC: &str = "/proc";
const MASKED_IN_SYS: [&str; 2] = ["/sys/firmware", "/sys/devices/virtual/powercap"];
const MASKED_IN_PROC: [&str; 10] = [
    "acpi",
    "asound",
    "interrupts",
    "kcore",
    "keys",
    "latency_stats",
    "sched_debug",
    "scsi",
    "timer_list",
    "timer_stats",
];
const READ_ONLY_IN_PROC: [&str; 5] = ["bus", "fs", "irq", "sys", "sysrq-trigger"];

/// Has init leave the node's file systems for the provisional root. `/proc` is init's own afterwards. `entered`
/// runs before anything is mounted in that root.
pub(crate) fn enter(root: ContainerRoot, cpus: &CpuSet, entered: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    // The binds are read-only, so that the container can use the node's devices but not change their modes.
    let shown = DEVICES.into_iter().filter(|path| Path::new(path).exists());
    let shown = shown.map(|path| Ok((path, bind_read_only(Path::new(path))?))).collect::<io::Result<Vec<_>>>()?;
    root.enter(&[])?;
    entered()?;
    files::create_skeleton()?;
    namespaces::mount_virtual("proc", Path::new(PROC), "")?;
    namespaces::mount_virtual("sysfs", Path::new("/sys"), "")?;
    mounts::add_attributes(File::open("/sys")?.as_fd(), Attributes::READ_ONLY)?;
    MASKED_IN_SYS.iter().try_for_each(|path| namespaces::hide(Path::new(path)))?;
    hardware::cover_sys(cpus)?;
    let top = File::open("/")?;
    for (path, mount) in shown {
        // Otherwise the node's later mounts would appear in it, and be writable.
        mounts::set_propagation(mount.as_fd(), mounts::Propagation::Private, true)?;
        mounts::attach(mount.as_fd(), top.as_fd(), path.as_bytes())?;
    }
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
}

/// Makes init's present cgroup the root of the hierarchy that the container sees.
pub(crate) fn mount_cgroup() -> io::Result<()> {
    namespaces::unshare(Namespaces::CGROUP)?;
    let mount = mounts::make("cgroup2", b"cgroup", b"")?;
    let attributes = Attributes::READ_ONLY | Attributes::NO_SUID | Attributes::NO_DEVICES | Attributes::NO_EXEC;
    mounts::add_attributes(mount.as_fd(), attributes)?;
    mounts::attach(mount.as_fd(), File::open(CGROUPS)?.as_fd(), b"")
}

/// Mounts the `/proc` of the caller's PID namespace in the container at `root`, in place of that of an earlier run.
/// The caller's root is that container's afterwards.
pub(crate) fn mount_proc(root: &Path) -> io::Result<()> {
    namespaces::change_root(File::open(root)?.as_fd())?;
    let proc = Path::new(PROC);
    // This fails if nothing is mounted there.
    let _ = namespaces::detach(proc);
    namespaces::mount_virtual("proc", proc, "")?;
    let top = File::open(proc)?;
    for name in READ_ONLY_IN_PROC.iter().filter(|name| proc.join(name).exists()) {
        mounts::attach(bind_read_only(&proc.join(name))?.as_fd(), top.as_fd(), name.as_bytes())?;
    }
    for path in MASKED_IN_PROC.map(|name| proc.join(name)) {
        match path.metadata() {
            Ok(found) if found.is_dir() => namespaces::hide(&path)?,
            Ok(_) => namespaces::bind_mount(Path::new("/dev/null"), &path)?,
            Err(_) => {}
        }
    }
    hardware::cover_proc()
}

/// [`mount_proc`] from outside, for a PID namespace that has its first process.
pub fn mount_proc_of(init: Pid, root: &Path, processes: BorrowedFd<'_>) -> io::Result<()> {
    let init = sys::process::pidfd_open(init)?;
    helper_process::run_in_pid_namespace(processes, || {
        namespaces::enter_namespaces(init.as_fd(), libc::CLONE_NEWNS)?;
        mount_proc(root)
    })
}

fn bind_read_only(path: &Path) -> io::Result<OwnedFd> {
    let mount = mounts::copy(sys::fd::open_at(None, path.as_os_str(), libc::O_PATH, 0)?.as_fd(), b"", true)?;
    mounts::add_attributes(mount.as_fd(), Attributes::READ_ONLY)?;
    Ok(mount)
}
