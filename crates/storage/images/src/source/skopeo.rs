//! skopeo's processes and temporary files, neither of which outlives the calling process.
//!
//! skopeo runs in the process group of a shell that waits for the end of a pipe. When the caller closes the pipe or
//! dies, the shell terminates the group, credential helpers included, and removes the temporary directory, into which
//! skopeo extracts whole archives. `PR_SET_PDEATHSIG` would do neither, and would tie skopeo to one thread.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::error::{Context, Error, Result};

const GUARD_SCRIPT: &str =
    r#"trap '' TERM HUP INT; read -r _; kill -TERM 0; rm -rf -- "$1" || { sleep 1; rm -rf -- "$1"; }"#;
const MAX_STDERR_BYTES: u64 = 16 << 10;

/// Starts skopeo commands with common options.
pub(super) struct Skopeo {
    guard: Child,
    directory: TempDir,
    tls_verify: bool,
    environment: Vec<(OsString, OsString)>,
}

/// A skopeo command, which is killed when dropped.
pub(super) struct Process {
    child: Child,
    stderr: File,
}

impl Skopeo {
    pub(super) fn new(tls_verify: bool, environment: &[(OsString, OsString)]) -> Result<Skopeo> {
        // /tmp may be too small for an archive.
        let parent = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        let directory = tempfile::Builder::new().prefix("migd-image-").tempdir_in(&parent).at(&parent)?;
        let guard = Command::new("/bin/sh")
            .args(["-c", GUARD_SCRIPT, "migd-skopeo-guard"])
            .arg(directory.path())
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("can't run /bin/sh")?;
        Ok(Skopeo { guard, directory, tls_verify, environment: environment.to_vec() })
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn start(&self, subcommand: &str, arguments: &[&str], stdin: Stdio, stdout: Stdio) -> Result<Process> {
        let stderr = tempfile::tempfile_in(self.directory()).at(self.directory())?;
        let spawned = Command::new("skopeo")
            .arg("--tmpdir")
            .arg(self.directory())
            .arg(subcommand)
            .args((!self.tls_verify).then_some("--tls-verify=false"))
            .args(arguments)
            .envs(self.environment.iter().cloned())
            .process_group(self.guard.id().cast_signed())
            .stdin(stdin)
            .stdout(stdout)
            .stderr(stderr.try_clone().at(self.directory())?)
            .spawn();
        match spawned {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(Error::other("skopeo, which reads images, isn't installed: run `apt install skopeo`"))
            }
            spawned => Ok(Process { child: spawned.context("can't run skopeo")?, stderr }),
        }
    }

    /// Runs a command and returns its output, of which it reads at most one byte more than `limit_bytes`.
    pub(super) fn output(&self, subcommand: &str, arguments: &[&str], limit_bytes: usize) -> Result<Vec<u8>> {
        let mut process = self.start(subcommand, arguments, Stdio::null(), Stdio::piped())?;
        let stdout = process.child.stdout.take().expect("the output is piped");
        let mut output = Vec::new();
        stdout.take(limit_bytes as u64 + 1).read_to_end(&mut output).context("can't read from skopeo")?;
        if output.len() <= limit_bytes && !process.child.wait().context("can't wait for skopeo")?.success() {
            return Err(process.failure());
        }
        Ok(output)
    }
}

impl Drop for Skopeo {
    fn drop(&mut self) {
        // `wait` closes the pipe first.
        let _ = self.guard.wait();
    }
}

impl Process {
    /// The error for a process that has failed or stopped responding.
    pub(super) fn failure(&mut self) -> Error {
        let _ = self.child.kill();
        let status = self.child.wait().map_or_else(|error| error.to_string(), |status| status.to_string());
        let mut text = Vec::new();
        let _ = self.stderr.rewind().and_then(|()| (&self.stderr).take(MAX_STDERR_BYTES).read_to_end(&mut text));
        let text = String::from_utf8_lossy(&text);
        let message = text.rsplit_once("level=fatal msg=").map_or(&*text, |(_, message)| message).trim();
        Error::other(format!("skopeo failed ({status}): {message}"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
