//! Adds the runtime to containerd's configuration, and removes it. All of this runs [on the node](super::machine::enter).
//!
//! containerd reads its configuration only when it starts. Containers keep running during a restart.

mod place;

use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::Pid;
use toml_edit::DocumentMut;

use self::place::{Form, Place, cri_plugin, without_runtime};
use super::machine;
use crate::paths;

/// That of k3s and RKE2 comes first, because their nodes may also have Docker's containerd.
const SOCKETS: [&str; 2] = ["/run/k3s/containerd/containerd.sock", "/run/containerd/containerd.sock"];
const DEFAULT_FILE: &str = "/etc/containerd/config.toml";
/// The files that k3s and RKE2 write at each start.
const GENERATED_FILES: [&str; 2] =
    ["/var/lib/rancher/k3s/agent/etc/containerd/config.toml", "/var/lib/rancher/rke2/agent/etc/containerd/config.toml"];

/// The running containerd.
pub struct Containerd {
    socket: &'static str,
    pid: Pid,
    file: PathBuf,
    /// The systemd service that runs it.
    unit: String,
}

impl Containerd {
    /// Finds it through its socket, because any pod could imitate its name.
    pub fn find() -> anyhow::Result<Containerd> {
        let socket = SOCKETS[usize::from(!Path::new(SOCKETS[0]).parent().is_some_and(Path::exists))];
        let stream = UnixStream::connect(socket).with_context(|| format!("no containerd listens at {socket}"))?;
        let pid = Pid::from_raw(getsockopt(&stream, PeerCredentials)?.pid());
        // k3s erases the command line.
        let generated = GENERATED_FILES.map(PathBuf::from).into_iter().find(|it| socket == SOCKETS[0] && it.exists());
        let named = configuration_file(&std::fs::read_to_string(format!("/proc/{pid}/cmdline"))?);
        let file = named.or(generated).unwrap_or(DEFAULT_FILE.into());
        let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let unit =
            cgroups.rsplit(['/', '\n']).find(|part| part.ends_with(".service")).unwrap_or("containerd").to_owned();
        Ok(Containerd { socket, pid, file: file.canonicalize().unwrap_or(file), unit })
    }

    /// The link through which containerd finds the CNI plug-in.
    pub fn cni_link(&self) -> anyhow::Result<PathBuf> {
        let dump = self.dump(&self.file)?;
        let cni = dump["plugins"].get(cri_plugin(&dump)?).and_then(|cri| cri.get("cni"));
        let listed = cni.and_then(|cni| cni.get("bin_dirs")?.as_array()?.iter().last()?.as_str());
        let directory = listed.or_else(|| cni?.get("bin_dir")?.as_str());
        Ok(Path::new(directory.context("containerd has no directory for CNI plug-ins")?).join(paths::CNI_PROGRAM))
    }

    /// Adds the runtime. If containerd doesn't start with it, the former configuration is restored.
    pub fn add_runtime(&self) -> anyhow::Result<()> {
        let (place, effective) = self.place()?;
        let before = place.read()?;
        let after = place.with_runtime(&before, &effective)?;
        if after == before && self.has_runtime()? {
            return Ok(());
        }
        let (file, rejected) = (place.file.display(), Path::new(paths::RUN).join("rejected-containerd.toml"));
        if machine::read(&rejected)?.is_some_and(|text| text == after.as_bytes()) {
            bail!("containerd did not start with {0}; see its log, and delete that file to retry", rejected.display());
        }
        if place.form == Form::Main {
            self.validate(&after).with_context(|| format!("can't add the runtime to {file}, which is unchanged"))?;
        }
        place.write(&after)?;
        let Err(error) = self.restart(true) else { return Ok(()) };
        place.write(&if after == before { place.without_runtime(&before)? } else { before })?;
        machine::write(rejected, after.as_bytes(), 0o600)?;
        self.restart(false).with_context(|| format!("containerd doesn't start although {file} was restored"))?;
        Err(error.context(format!("containerd did not start with the runtime, so {file} was restored")))
    }

    /// Removes the runtime, and keeps all other changes that were made since it was added.
    pub fn remove_runtime(&self) -> anyhow::Result<()> {
        let (place, _) = self.place()?;
        let before = place.read()?;
        let after = place.without_runtime(&before)?;
        if after != before {
            place.write(&after)?;
        }
        if self.has_runtime()? { self.restart(false) } else { Ok(()) }
    }

    /// The file for the runtime's entry, and the effective configuration.
    fn place(&self) -> anyhow::Result<(Place, DocumentMut)> {
        let effective = self.dump(&self.file)?;
        Ok((Place::choose(&self.file, &effective, self.socket == SOCKETS[0])?, effective))
    }

    /// The effective configuration, with defaults and imports.
    fn dump(&self, file: &Path) -> anyhow::Result<DocumentMut> {
        let file = if file.exists() { file.to_string_lossy() } else { DEFAULT_FILE.into() };
        // k3s has one binary for all its programs.
        let mut command = machine::command(format!("/proc/{}/exe", self.pid));
        let output = command.arg0("containerd").args(["--config", &file, "config", "dump"]).output()?;
        ensure!(
            output.status.success(),
            "containerd rejects {file}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        let mut dump: DocumentMut = String::from_utf8(output.stdout)?.parse()?;
        dump.remove("imports");
        ensure!(dump.contains_key("plugins"), "containerd has no plug-ins");
        Ok(dump)
    }

    /// Checks that containerd accepts the text, and that the runtime is its only effect.
    fn validate(&self, text: &str) -> anyhow::Result<()> {
        // Imports are relative to the file.
        let draft = self.file.with_added_extension("migd");
        machine::write(&draft, text.as_bytes(), 0o600)?;
        let after = self.dump(&draft);
        machine::remove(draft)?;
        let (before, after) = (self.dump(&self.file)?.to_string(), after?.to_string());
        ensure!(after.contains(paths::SHIM_PROGRAM), "a file that it imports overrides the runtimes");
        ensure!(
            without_runtime(&before)?.split_whitespace().eq(without_runtime(&after)?.split_whitespace()),
            "containerd would lose other settings; before version 2, the file must list the default runtime"
        );
        Ok(())
    }

    /// Restarts containerd, and waits until it serves the kubelet with or without the runtime.
    fn restart(&self, with_runtime: bool) -> anyhow::Result<()> {
        tracing::info!(with_runtime, "restarting containerd");
        if machine::has_systemd() {
            // Failed starts count towards the unit's start limit.
            machine::run("systemctl", &["reset-failed", &self.unit])?;
            machine::run("systemctl", &["restart", &self.unit])?;
        } else if let Ok(running) = Containerd::find() {
            // Its supervisor starts it again.
            kill(running.pid, Signal::SIGTERM)?;
            machine::wait_for(|| match Containerd::find() {
                Ok(found) if found.pid == running.pid => bail!("containerd has not exited"),
                found => found.map(drop),
            })?;
        }
        machine::wait_for(|| {
            ensure!(self.has_runtime()? == with_runtime, "containerd has not applied its configuration");
            Ok(())
        })
    }

    /// Whether the running containerd has the runtime. Fails if it doesn't serve the CRI, which is all that an invalid
    /// setting may cause.
    fn has_runtime(&self) -> anyhow::Result<bool> {
        /// A gRPC frame with `StatusRequest { verbose: true }`. The response contains the configuration in JSON.
        const REQUEST: &[u8] = &[0, 0, 0, 0, 2, 0x08, 1];
        let status = async {
            let socket = TokioIo::new(tokio::net::UnixStream::connect(self.socket).await?);
            let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), socket).await?;
            tokio::spawn(connection);
            let request = hyper::Request::post("http://localhost/runtime.v1.RuntimeService/Status")
                .header("content-type", "application/grpc")
                .body(Full::new(Bytes::from_static(REQUEST)))?;
            let response = sender.send_request(request).await?;
            if let Some(message) = response.headers().get("grpc-message") {
                bail!("{message:?}");
            }
            Ok(response.collect().await?.to_bytes())
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let status = runtime.block_on(async { tokio::time::timeout(Duration::from_secs(20), status).await? });
        Ok(String::from_utf8_lossy(&status.context("containerd doesn't serve the CRI")?).contains(paths::SHIM_PROGRAM))
    }
}

/// The configuration file that a command line from /proc names.
fn configuration_file(command_line: &str) -> Option<PathBuf> {
    let mut words = command_line.split('\0').flat_map(|word| word.splitn(2, '='));
    words.find(|word| ["--config", "-config", "-c"].contains(word));
    words.next().map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_taken_from_the_command_line() {
        for (line, file) in
            [("containerd\0", DEFAULT_FILE), ("x\0-c\0/a\0", "/a"), ("x\0--config=/b\0-l\0info\0", "/b")]
        {
            assert_eq!(configuration_file(line).unwrap_or(DEFAULT_FILE.into()), Path::new(file));
        }
    }
}
