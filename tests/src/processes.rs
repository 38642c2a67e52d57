//! Finds and signals processes on the host.

use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use sys::namespaces::netns::NetNamespace;
use sys::{Pid, libc};

/// The PIDs of processes with a matching command-line argument.
///
/// # Panics
/// When /proc can't be read.
#[must_use]
pub fn with_argument(is_wanted: impl Fn(&[u8]) -> bool) -> Vec<u32> {
    with_entry("cmdline", is_wanted)
}

/// The PIDs of processes with a matching entry in their initial environment.
///
/// # Panics
/// When /proc can't be read.
#[must_use]
pub fn with_variable(is_wanted: impl Fn(&[u8]) -> bool) -> Vec<u32> {
    with_entry("environ", is_wanted)
}

fn with_entry(file: &str, is_wanted: impl Fn(&[u8]) -> bool) -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").expect("/proc").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let has = |pid: &u32| {
        let text = std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        text.split(|&byte| byte == 0).any(&is_wanted)
    };
    pids.filter(has).collect()
}

/// Kills all processes of a network namespace, as when a machine loses its power.
///
/// # Panics
/// When /proc can't be read.
pub fn kill_all_in(namespace: &NetNamespace) {
    let namespace = rustix::fs::fstat(namespace.as_fd()).expect("it is open");
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else { continue };
        let inside = std::fs::metadata(entry.path().join("ns/net"));
        if inside.is_ok_and(|it| (it.dev(), it.ino()) == (namespace.st_dev, namespace.st_ino)) {
            // It may have exited when the previous one was killed.
            let _ = sys::process::kill(Pid::from_raw(pid), libc::SIGKILL);
        }
    }
}

/// Kills a process.
///
/// # Panics
/// When it is gone already.
pub fn kill(pid: u32) {
    signal(pid, libc::SIGKILL);
}

/// Kills a process that may be exiting.
pub fn kill_if_alive(pid: u32) {
    let _ = sys::process::kill(Pid::from_raw(pid.cast_signed()), libc::SIGKILL);
}

/// Sends SIGINT to a process.
///
/// # Panics
/// When it is gone already.
pub fn interrupt(pid: u32) {
    signal(pid, libc::SIGINT);
}

/// Sends SIGSTOP to a process.
///
/// # Panics
/// When it is gone already.
pub fn stop(pid: u32) {
    signal(pid, libc::SIGSTOP);
}

/// Sends SIGCONT to a process.
///
/// # Panics
/// When it is gone already.
pub fn go_on(pid: u32) {
    signal(pid, libc::SIGCONT);
}

fn signal(pid: u32, signal: i32) {
    let pid = Pid::from_raw(pid.try_into().expect("pids are small"));
    sys::process::kill(pid, signal).expect("it is there");
}
