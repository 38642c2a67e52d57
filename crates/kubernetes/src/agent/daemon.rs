//! Runs migd's daemon as a service of the node, so that jobs outlive the agent's pod. All of this runs
//! [on the node](super::machine::enter).
//!
//! With systemd, the units are those of the Debian package. Without it, the agent starts the daemon whenever it is missing.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::machine;
use crate::paths::{HOME, RUN, STATE};

const UNITS: [(&str, &str); 2] = [
    ("migd.service", include_str!("../../../../packaging/migd.service")),
    ("migd-jobs.service", include_str!("../../../../packaging/migd-jobs.service")),
];
const UNIT_DIRECTORY: &str = "/etc/systemd/system";
/// The log on a node without systemd.
const LOG: &str = "/var/log/migd.log";

/// An installed program.
pub fn program(name: &str) -> PathBuf {
    Path::new(HOME).join("bin").join(name)
}

/// The configuration file.
pub fn configuration() -> String {
    format!("{HOME}/migd.toml")
}

/// The daemon finds etcd in this `PATH`.
fn search_path() -> String {
    format!("{HOME}/bin:{}", machine::PATH)
}

/// The unit files with their content, if the node has systemd.
pub fn units() -> anyhow::Result<Vec<(PathBuf, String)>> {
    ensure!(!Path::new("/usr/bin/migd").exists(), "migd's package is installed; remove it: apt remove migd");
    let adapt = |(name, unit): (&str, &str)| {
        let unit = unit
            .replace("/usr/bin/migd", &program("migd").to_string_lossy())
            .replace("/etc/migd/migd.toml", &configuration())
            .replace("[Service]\n", &format!("[Service]\nEnvironment=PATH={}\n", search_path()));
        (Path::new(UNIT_DIRECTORY).join(name), unit)
    };
    Ok(if machine::has_systemd() { UNITS.map(adapt).into() } else { Vec::new() })
}

/// Where the daemon's errors are.
pub fn log() -> &'static str {
    if machine::has_systemd() { "`journalctl -u migd`" } else { LOG }
}

/// The file that exists until the daemon has been enabled, and started from the installed files.
fn outdated_mark() -> PathBuf {
    Path::new(HOME).join("daemon-is-outdated")
}

/// Makes the next [`start`] a restart. Call this before changing one of the daemon's files.
pub fn mark_outdated() -> anyhow::Result<()> {
    machine::write(outdated_mark(), b"", 0o644)
}

/// Starts the daemon unless it runs, or restarts it if it is outdated. Jobs keep running.
pub fn start() -> anyhow::Result<()> {
    let is_current = !outdated_mark().exists();
    match (machine::has_systemd(), is_current) {
        (true, true) => systemctl(&["start", "--no-block", "migd"])?,
        (true, false) => {
            systemctl(&["daemon-reload"])?;
            systemctl(&["enable", "migd"])?;
            systemctl(&["stop", "migd"])?;
            systemctl(&["start", "--no-block", "migd"])?;
        }
        (false, true) if running()?.is_some() => {}
        (false, _) => {
            terminate()?;
            spawn()?;
        }
    }
    machine::remove(outdated_mark())
}

/// Stops the daemon until the next [`start`], and removes its routes.
pub fn stop() -> anyhow::Result<()> {
    mark_outdated()?;
    if !machine::has_systemd() {
        terminate()?;
    } else if Path::new(UNIT_DIRECTORY).join(UNITS[0].0).exists() {
        systemctl(&["disable", "--now", "migd"])?;
        systemctl(&["stop", "migd-jobs"])?;
    }
    if Path::new(&configuration()).exists() {
        machine::run(program("migd"), &["cluster", "retire", "--config", &configuration()])?;
    }
    // The tmpfs with the copies of Secrets, if there is one, would prevent the deletion of the state.
    let _ = nix::mount::umount2(&Path::new(STATE).join("volumes/memory"), nix::mount::MntFlags::MNT_DETACH);
    Ok(())
}

/// Stops the daemon, and removes its units.
pub fn remove() -> anyhow::Result<()> {
    stop()?;
    if machine::has_systemd() {
        UNITS.iter().try_for_each(|(name, _)| machine::remove(Path::new(UNIT_DIRECTORY).join(name)))?;
        // A pattern, because this unit exists only before systemd 254.
        systemctl(&["stop", "migd-cgroup.servic[e]"])?;
        systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

/// Terminates all jobs and sets the state directory aside, so that the machine can join as a new node.
pub fn reset() -> anyhow::Result<()> {
    machine::run(program("migd"), &["cluster", "stop-jobs"])?;
    stop()?;
    let former = format!("{STATE}.former-{}", api::unix_ms() / 1000);
    fs::rename(STATE, &former).with_context(|| format!("can't rename {STATE}; move its content elsewhere"))?;
    tracing::warn!("the cluster has forgotten this node, which joins again; its volumes remain in {former}");
    Ok(())
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    machine::run("systemctl", arguments).map(drop)
}

fn pid_file() -> PathBuf {
    Path::new(RUN).join("daemon.pid")
}

/// The daemon that [`spawn`] has started, if it still runs.
fn running() -> anyhow::Result<Option<Pid>> {
    let pid = machine::read(pid_file())?.and_then(|text| String::from_utf8(text).ok()?.trim().parse().ok());
    let is_daemon = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(&configuration()))
    };
    Ok(pid.filter(is_daemon).map(Pid::from_raw))
}

fn terminate() -> anyhow::Result<()> {
    running()?.map_or(Ok(()), |pid| kill(pid, Signal::SIGTERM))?;
    machine::wait_for(|| {
        ensure!(running()?.is_none(), "the daemon has not exited");
        Ok(())
    })
}

/// Starts the daemon outside the pod's cgroups, whose processes are killed with the pod.
fn spawn() -> anyhow::Result<()> {
    const SCRIPT: &str = r#"
        for group; do echo $$ >"$group/cgroup.procs"; done
        echo 0 >/proc/self/oom_score_adj || true
        setsid "$PROGRAM" daemon --config "$CONFIGURATION" &
        echo $! >"$PID_FILE""#;
    let log = File::options().create(true).append(true).open(LOG)?;
    let mut shell = machine::command("sh");
    shell.args(["-ec", SCRIPT, "sh"]).args(cgroups()?).stdout(log.try_clone()?).stderr(log);
    shell.env("PATH", search_path()).env("PROGRAM", program("migd")).env("CONFIGURATION", configuration());
    ensure!(shell.env("PID_FILE", pid_file()).status()?.success(), "can't start the daemon; see {LOG}");
    Ok(())
}

/// The cgroups for the daemon: those of init in version 1, and a delegated one, as systemd makes it, in version 2.
fn cgroups() -> anyhow::Result<Vec<PathBuf>> {
    let root = Path::new("/sys/fs/cgroup");
    let mut groups = Vec::new();
    for line in fs::read_to_string("/proc/1/cgroup")?.lines() {
        let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        if !controllers.is_empty() {
            groups.push(root.join(controllers.trim_start_matches("name=")).join(path.trim_start_matches('/')));
        } else if let Some(top) = [root.join("unified"), root.into()].iter().find(|it| it.join("cgroup.procs").exists())
        {
            fs::create_dir_all(top.join("migd/daemon"))?;
            rustix::fs::setxattr(top.join("migd"), "trusted.delegate", b"1", rustix::fs::XattrFlags::empty())?;
            groups.push(top.join("migd/daemon"));
        }
    }
    Ok(groups)
}
