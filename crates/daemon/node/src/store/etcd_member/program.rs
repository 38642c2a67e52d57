//! The `etcd` program: its version, the reason for its exit, and its processes that an earlier daemon left behind.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::machine;
use crate::peer::protocol::etcd::Version;

/// The etcd server, from the Debian package `etcd-server`.
pub(crate) const NAME: &str = "etcd";
/// The member's data directory.
pub(crate) const DATA: &str = "data";
/// How long the program may take to print its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a process may take to disappear after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// How much of the log's end is searched for the reason of an exit, and how much of that reason is kept.
const LOG_TAIL_BYTES: u64 = 16 << 10;
const REASON_CHARS: usize = 300;

/// The program in `PATH`.
pub(crate) fn find() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).map(|dir| dir.join(NAME)).find(|program| program.is_file())
}

/// Runs the program to get its version; `None` if that fails.
pub(crate) async fn version(program: &Path) -> Option<Version> {
    let mut command = tokio::process::Command::from(command(program));
    let output = command.arg("--version").kill_on_drop(true).output();
    Version::parse(&String::from_utf8_lossy(&tokio::time::timeout(VERSION_TIMEOUT, output).await.ok()?.ok()?.stdout))
}

/// A command for the program, without the environment variables that etcd would act on.
pub(crate) fn command(program: &Path) -> std::process::Command {
    let mut command = std::process::Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD_")) {
        command.env_remove(name);
    }
    command.env_remove(crate::systemd::SOCKET).stdin(Stdio::null());
    command
}

/// The line of a log that best explains why the program has exited.
pub(crate) fn exit_reason(log: &Path) -> Option<String> {
    let (mut file, mut tail) = (File::open(log).ok()?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata().ok()?.len().saturating_sub(LOG_TAIL_BYTES))).ok()?;
    file.take(LOG_TAIL_BYTES).read_to_end(&mut tail).ok()?;
    reason_in(&String::from_utf8_lossy(&tail))
}

fn reason_in(log: &str) -> Option<String> {
    // etcd 3.4 logs text with a letter for the level, and later versions log JSON.
    let is_fatal = |line: &&str| [" C | ", "\"fatal\"", "panic: "].iter().any(|mark| line.contains(mark));
    let line = log.lines().rfind(is_fatal).or_else(|| log.lines().rfind(|line| !line.trim().is_empty()))?;
    let reason = match serde_json::from_str::<serde_json::Value>(line) {
        Ok(entry) => ["msg", "error"].iter().filter_map(|key| entry[key].as_str()).collect::<Vec<_>>().join(": "),
        Err(_) => line.split_once(" | ").map_or(line, |(_, message)| message).to_owned(),
    };
    Some(reason.chars().filter(|c| !c.is_control()).take(REASON_CHARS).collect())
}

/// Kills a member that a previous daemon left running in `dir`, and waits until its files are unlocked.
///
/// The process is recognized by its arguments, because its program may have been replaced since.
pub fn kill_leftover(dir: &Path) {
    let Ok(dir) = dir.canonicalize() else { return };
    let arguments = format!("\0--data-dir\0{DATA}\0--initial-cluster\0");
    for process in sys::proc::Proc::own().processes().unwrap_or_default() {
        let is_ours = || {
            fs::read_link(format!("/proc/{process}/cwd")).is_ok_and(|at| at == dir)
                && fs::read(format!("/proc/{process}/cmdline"))
                    .is_ok_and(|line| String::from_utf8_lossy(&line).contains(&arguments))
        };
        let Some(pid) = i32::try_from(process).ok().filter(|_| is_ours()).map(sys::Pid::from_raw) else { continue };
        // Check again after opening the pidfd, because the PID may have been reused.
        if let Ok(handle) = sys::process::pidfd_open(pid)
            && is_ours()
        {
            let _ = sys::process::pidfd_send_signal(handle.as_fd(), nix::libc::SIGKILL);
            if !machine::wait_for_exit(handle.as_fd(), Instant::now() + KILL_TIMEOUT) {
                tracing::warn!(process, "can't kill the etcd member of a previous daemon");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_and_fatal_errors_are_parsed() {
        assert_eq!(Version::parse("etcd Version: 3.4.23\nGit SHA: none\n"), Some(Version::OLDEST));
        assert_eq!(Version::parse("etcd Version: 3"), None);
        let text = "2026-01-01 10:00:00 C | etcdmain: incompatible\n2026-01-01 10:00:01 I | embed: closed\n";
        assert_eq!(reason_in(text).as_deref(), Some("etcdmain: incompatible"));
        let json = r#"{"level":"fatal","msg":"discovery failed","error":"disk full","stacktrace":"main"}"#;
        assert_eq!(reason_in(json).as_deref(), Some("discovery failed: disk full"));
        assert_eq!(reason_in("\n"), None);
    }

    #[test]
    fn a_leftover_is_killed_whatever_its_program_is_called() {
        let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let start = |dir: &Path| {
            let mut command = std::process::Command::new("sh");
            command.args(["-c", "echo; read line", "--data-dir", DATA, "--initial-cluster", "a"]).current_dir(dir);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            child
        };
        let (mut leftover, mut other) = (start(dir.path()), start(elsewhere.path()));
        kill_leftover(dir.path());
        // `wait` closes standard input, at which a surviving shell exits with a status.
        assert_eq!((leftover.wait().unwrap().code(), other.wait().unwrap().code()), (None, Some(1)));
    }
}
