//! Runs the operator's `--entry-hook`, which makes the network route the cluster's prefixes to this node.

use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use daemon_node::node::Node;
use daemon_node::systemd;
use ipnet::IpNet;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Command;

/// How long the hook may run.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
/// The most characters of the hook's last line that a message quotes.
const QUOTED_MAX: usize = 300;

/// The cluster's prefixes, as last read from the store.
pub fn prefixes(node: &Node) -> Vec<IpNet> {
    let prefixes = node.store.cluster().map(|cluster| cluster.record().prefixes).unwrap_or_default();
    prefixes.into_iter().map(|prefix| prefix.net).collect()
}

/// The file with the output of the hook's last run.
pub fn log(node: &Node) -> PathBuf {
    node.paths.root().join("entry-hook.log")
}

fn environment(node: &Node, prefixes: &[IpNet]) -> [(&'static str, String); 3] {
    let prefixes: Vec<_> = prefixes.iter().map(ToString::to_string).collect();
    [
        ("MIGD_NODE", node.name.clone()),
        ("MIGD_NODE_ADDRESS", node.peer.ip().to_string()),
        ("MIGD_PREFIXES", prefixes.join(" ")),
    ]
}

/// A shell command that runs `hook` as the daemon does.
pub fn command_line(node: &Node, hook: &str) -> String {
    let variables = environment(node, &prefixes(node)).map(|(name, value)| format!("{name}='{value}'"));
    format!("{} sh -c '{}'", variables.join(" "), hook.replace('\'', r"'\''"))
}

/// Runs the hook to its end.
///
/// # Errors
/// How it failed, with the last line of its output.
pub(crate) async fn run(node: &Node, hook: &str, prefixes: &[IpNet]) -> Result<(), String> {
    let log = log(node);
    let start = || {
        // A file, because a process that the hook leaves behind would keep a pipe open.
        let output = File::create(&log)?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", hook]).envs(environment(node, prefixes)).env_remove(systemd::SOCKET).current_dir("/");
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).process_group(0).spawn()
    };
    let mut child = start().map_err(|error| format!("it can't be started: {error}"))?;
    let failure = match tokio::time::timeout(TIMEOUT, child.wait()).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => status.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => {
            if let Some(group) = child.id().and_then(|id| i32::try_from(id).ok()) {
                // This fails only if the hook has just exited.
                let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
            }
            let _ = child.wait().await;
            format!("killed after {} s", TIMEOUT.as_secs())
        }
    };
    let output = tokio::fs::read(&log).await.unwrap_or_default();
    Err(match String::from_utf8_lossy(&output).lines().rfind(|line| !line.trim().is_empty()) {
        Some(line) => {
            format!("{failure}: {}", line.chars().filter(|c| !c.is_control()).take(QUOTED_MAX).collect::<String>())
        }
        None => failure,
    })
}
