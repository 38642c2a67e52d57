//! Access to the node from the agent's pod, which is privileged and shares the node's PID and network namespaces.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::sched::{CloneFlags, setns, unshare};

/// Where the node's programs are.
pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Runs `work` on a thread in the namespaces of the node's init, so that paths and programs are the node's.
pub async fn enter<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    // Not a thread of tokio's pool, which would keep the namespaces.
    std::thread::spawn(move || {
        let entered = join_namespaces().context("can't enter the node's namespaces; the pod must be privileged");
        drop(sender.send(entered.and_then(|()| work())));
    });
    result.await?
}

fn join_namespaces() -> anyhow::Result<()> {
    // Threads that share their root directory can't change their mount namespace.
    unshare(CloneFlags::CLONE_FS)?;
    for kind in ["cgroup", "ipc", "uts", "mnt"] {
        setns(File::open(format!("/proc/1/ns/{kind}"))?, CloneFlags::empty())?;
    }
    Ok(())
}

/// Whether systemd is the node's init.
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// A command without the pod's environment.
pub fn command(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    command.env_clear().env("PATH", PATH).current_dir("/").stdin(Stdio::null());
    command
}

/// Runs a program, and returns its standard output.
pub fn run(program: impl AsRef<Path>, arguments: &[&str]) -> anyhow::Result<String> {
    let line = format!("{} {}", program.as_ref().display(), arguments.join(" "));
    let output = command(program).args(arguments).output().with_context(|| format!("can't run `{line}`"))?;
    ensure!(output.status.success(), "`{line}` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// The content of a file; `None` if there is none.
pub fn read(path: impl AsRef<Path>) -> anyhow::Result<Option<Vec<u8>>> {
    match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        content => content.map(Some).with_context(|| format!("can't read {}", path.as_ref().display())),
    }
}

/// Replaces a file atomically and durably. A program that runs from it is not affected.
pub fn write(path: impl AsRef<Path>, content: &[u8], mode: u32) -> anyhow::Result<()> {
    let path = path.as_ref();
    let write = || {
        let draft = path.with_added_extension("new");
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = File::create(&draft)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(draft, path)?;
        host::durable::sync_entry(path)
    };
    write().with_context(|| format!("can't write {}", path.display()))
}

/// Creates a symbolic link, unless it exists.
pub fn link(path: &Path, target: &Path) -> anyhow::Result<()> {
    if fs::read_link(path).is_ok_and(|present| present == target) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    std::os::unix::fs::symlink(target, path).with_context(|| format!("can't create {}", path.display()))
}

/// Removes a file or a directory tree, if it exists.
pub fn remove(path: impl AsRef<Path>) -> anyhow::Result<()> {
    let path = path.as_ref();
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("can't remove {}", path.display())),
    }
}

/// Repeats a check until it passes, for at most a minute.
pub fn wait_for(mut check: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(60);
    while let Err(error) = check() {
        if Instant::now() > deadline {
            bail!("after a minute, {error:#}");
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}
