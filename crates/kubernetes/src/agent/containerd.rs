//! Adds the runtime to containerd's configuration, and removes it. All of this runs [on the node](super::machine::enter).
//!
//! containerd reads its configuration only when it starts. Containers keep running during a restart.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::Pid;
use toml_edit::{Array, DocumentMut, Item, Table, value};

use super::machine;
use crate::{RUNTIME_CLASS, paths};

const SOCKET: &str = "/run/containerd/containerd.sock";
const DEFAULT_FILE: &str = "/etc/containerd/config.toml";
/// Stands for a missing file.
const NO_FILE: &str = "# Created by migd's agent.\nversion = 2\n";

/// The running containerd.
pub struct Containerd {
    pid: Pid,
    file: PathBuf,
}

impl Containerd {
    /// Finds it through its socket, because any pod could imitate its name.
    pub fn find() -> anyhow::Result<Containerd> {
        let socket = UnixStream::connect(SOCKET).with_context(|| format!("no containerd listens at {SOCKET}"))?;
        let pid = Pid::from_raw(getsockopt(&socket, PeerCredentials)?.pid());
        let file = configuration_file(&std::fs::read_to_string(format!("/proc/{pid}/cmdline"))?);
        Ok(Containerd { pid, file: file.canonicalize().unwrap_or(file) })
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
        let before = self.read()?;
        let after = with_runtime(&before)?;
        if after == before && has_runtime()? {
            return Ok(());
        }
        let (file, rejected) = (self.file.display(), Path::new(paths::RUN).join("rejected-containerd.toml"));
        if machine::read(&rejected)?.is_some_and(|text| text == after.as_bytes()) {
            bail!("containerd did not start with {0}; see its log, and delete that file to retry", rejected.display());
        }
        self.validate(&after).with_context(|| format!("can't add the runtime to {file}, which is unchanged"))?;
        self.write(&after)?;
        let Err(error) = restart(true) else { return Ok(()) };
        self.write(&if after == before { without_runtime(&before)? } else { before })?;
        machine::write(rejected, after.as_bytes(), 0o600)?;
        restart(false).with_context(|| format!("containerd doesn't start although {file} was restored"))?;
        Err(error.context(format!("containerd did not start with the runtime, so {file} was restored")))
    }

    /// Removes the runtime, and keeps all other changes that were made since it was added.
    pub fn remove_runtime(&self) -> anyhow::Result<()> {
        let before = self.read()?;
        let after = without_runtime(&before)?;
        if after != before {
            self.write(&after)?;
        }
        if has_runtime()? { restart(false) } else { Ok(()) }
    }

    fn read(&self) -> anyhow::Result<String> {
        Ok(machine::read(&self.file)?.map_or(Ok(NO_FILE.to_owned()), String::from_utf8)?)
    }

    fn write(&self, text: &str) -> anyhow::Result<()> {
        if text == NO_FILE {
            return machine::remove(&self.file);
        }
        // The file may contain the passwords of registries.
        let mode = self.file.metadata().map_or(0o644, |metadata| metadata.permissions().mode());
        machine::write(&self.file, text.as_bytes(), mode)
    }

    /// The effective configuration, with defaults and imports.
    fn dump(&self, file: &Path) -> anyhow::Result<DocumentMut> {
        let file = if file.exists() { file.to_string_lossy() } else { DEFAULT_FILE.into() };
        let mut dump: DocumentMut =
            machine::run(format!("/proc/{}/exe", self.pid), &["--config", &file, "config", "dump"])?.parse()?;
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
}

/// The configuration file that a command line from /proc names.
fn configuration_file(command_line: &str) -> PathBuf {
    let mut words = command_line.split('\0').flat_map(|word| word.splitn(2, '='));
    words.find(|word| ["--config", "-config", "-c"].contains(word));
    words.next().unwrap_or(DEFAULT_FILE).into()
}

/// Restarts containerd, and waits until it serves the kubelet with or without the runtime.
fn restart(with_runtime: bool) -> anyhow::Result<()> {
    tracing::info!(with_runtime, "restarting containerd");
    if machine::has_systemd() {
        // Failed starts count towards the unit's start limit.
        machine::run("systemctl", &["reset-failed", "containerd"])?;
        machine::run("systemctl", &["restart", "containerd"])?;
    } else if let Ok(running) = Containerd::find() {
        // Its supervisor starts it again.
        kill(running.pid, Signal::SIGTERM)?;
        machine::wait_for(|| match Containerd::find() {
            Ok(found) if found.pid == running.pid => bail!("containerd has not exited"),
            found => found.map(drop),
        })?;
    }
    machine::wait_for(|| {
        ensure!(has_runtime()? == with_runtime, "containerd has not applied its configuration");
        Ok(())
    })
}

/// Whether the running containerd has the runtime. Fails if it doesn't serve the CRI, which is all that an invalid
/// setting may cause.
fn has_runtime() -> anyhow::Result<bool> {
    /// A gRPC frame with `StatusRequest { verbose: true }`. The response contains the configuration in JSON.
    const REQUEST: &[u8] = &[0, 0, 0, 0, 2, 0x08, 1];
    let status = async {
        let socket = TokioIo::new(tokio::net::UnixStream::connect(SOCKET).await?);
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

fn cri_plugin(configuration: &DocumentMut) -> anyhow::Result<&'static str> {
    match configuration.get("version").and_then(Item::as_integer) {
        Some(2) => Ok("io.containerd.grpc.v1.cri"),
        Some(3..) => Ok("io.containerd.cri.v1.runtime"),
        _ => bail!("containerd's configuration has version 1; convert it with `containerd config migrate`"),
    }
}

/// The table of the runtimes. Tables that this creates stay invisible while they have no values.
fn runtimes(configuration: &mut DocumentMut) -> anyhow::Result<&mut Table> {
    let path = ["plugins", cri_plugin(configuration)?, "containerd", "runtimes"];
    path.into_iter().try_fold(configuration.as_table_mut(), |table, key| {
        let mut implicit = Table::new();
        implicit.set_implicit(true);
        let child = table.entry(key).or_insert(Item::Table(implicit)).as_table_mut();
        child.with_context(|| format!("`{key}` in containerd's configuration must be a table with a [header]"))
    })
}

fn with_runtime(text: &str) -> anyhow::Result<String> {
    let mut configuration = text.parse()?;
    let settings = [
        ("runtime_type", value("io.containerd.migd.v2")),
        ("runtime_path", value(format!("{}/{}", paths::HOME, paths::SHIM_PROGRAM))),
        ("pod_annotations", value(Array::from_iter(["migd.internal/*"]))),
        ("cni_conf_dir", value(format!("{}/cni", paths::HOME))),
    ];
    let runtime = runtimes(&mut configuration)?.entry(RUNTIME_CLASS).or_insert(toml_edit::table());
    for (key, setting) in settings {
        runtime[key] = setting;
    }
    Ok(configuration.to_string())
}

fn without_runtime(text: &str) -> anyhow::Result<String> {
    let mut configuration = text.parse()?;
    let removed = runtimes(&mut configuration).ok().and_then(|runtimes| runtimes.remove(RUNTIME_CLASS));
    Ok(removed.map_or_else(|| text.to_owned(), |_| configuration.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_2: &str = r#"# Ours.
version = 2

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
  SystemdCgroup = true # As the kubelet.

[metrics]
  address = ""
"#;
    const VERSION_3: &str =
        "version = 3\n[plugins]\n  [plugins.'io.containerd.cri.v1.runtime']\n    enable_cdi = true\n";

    #[test]
    fn the_runtime_is_added_once_and_removed_without_a_trace() {
        let (old, new) = ("io.containerd.grpc.v1.cri", "io.containerd.cri.v1.runtime");
        for (original, plugin) in [(VERSION_2, old), (VERSION_3, new), (NO_FILE, old)] {
            let added = with_runtime(original).unwrap();
            let parsed: DocumentMut = added.parse().unwrap();
            let runtime = &parsed["plugins"][plugin]["containerd"]["runtimes"]["migd"];
            assert_eq!(runtime["runtime_type"].as_str(), Some("io.containerd.migd.v2"));
            assert_eq!(with_runtime(&added).unwrap(), added);
            assert_eq!(without_runtime(&added).unwrap(), original);
        }
    }

    #[test]
    fn later_changes_survive_the_removal() {
        let change = "\n[debug]\nlevel = \"info\"\n";
        let changed = with_runtime(VERSION_2).unwrap() + change;
        assert_eq!(without_runtime(&changed).unwrap(), VERSION_2.to_owned() + change);
    }

    #[test]
    fn other_formats_are_refused_and_left_alone() {
        for text in ["[plugins.cri]\n", "version = 2\nplugins = {}\n"] {
            assert!(with_runtime(text).is_err());
            assert_eq!(without_runtime(text).unwrap(), text);
        }
    }

    #[test]
    fn the_file_is_taken_from_the_command_line() {
        for (line, file) in
            [("containerd\0", DEFAULT_FILE), ("x\0-c\0/a\0", "/a"), ("x\0--config=/b\0-l\0info\0", "/b")]
        {
            assert_eq!(configuration_file(line), Path::new(file));
        }
    }
}
