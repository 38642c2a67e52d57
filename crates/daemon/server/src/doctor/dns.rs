//! Checks each step of a job's name resolution: its configuration files, the jobs' names and the node's name servers.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use api::Finding;
use daemon_node::node::Node;
use dns::{RESOLV_CONF, ResolvConf, ZoneFile};
use host::text::ShellWord;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

const NSSWITCH_CONF: &str = "/etc/nsswitch.conf";
/// How long a name server may take to respond, and how often it is asked.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBES: usize = 2;
/// How long a new job's name may take to be published, and the interval between looks.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(1);
const PUBLISH_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Reports why the node's jobs can't resolve names. Must run on a blocking thread of the runtime.
pub(super) fn check(node: &Node) -> Vec<Finding> {
    let mut findings = Vec::from_iter(unpublished(node));
    findings.extend(without_dns_source(&node.name, &fs::read_to_string(NSSWITCH_CONF).unwrap_or_default()));
    if fs::symlink_metadata(RESOLV_CONF).is_err() {
        findings.push(Finding::new(
            format!("node {} has no {RESOLV_CONF}", node.name),
            "its jobs can't resolve any name, because migd mounts their own file there",
            format!("touch {RESOLV_CONF}; it applies to jobs that start on the node or move to it afterwards"),
        ));
    } else if !has_servers_of_lab_host(node) {
        let servers = ResolvConf::read(Path::new(RESOLV_CONF)).servers;
        findings.extend(Handle::current().block_on(name_servers(&node.name, servers)));
    }
    findings
}

/// A lab's node inherits the `resolv.conf` of the machine, whose name servers it isn't meant to reach. The file counts
/// as the node's own if it was written after the daemon started.
fn has_servers_of_lab_host(node: &Node) -> bool {
    let modified = |path: &Path| fs::metadata(path).and_then(|found| found.modified()).ok();
    host::lab_paths::lab_root_of(node.paths.root()).is_some()
        && modified(Path::new(RESOLV_CONF)) < modified(&node.paths.lock())
}

/// Reports a job that is missing from the file of names.
fn unpublished(node: &Node) -> Option<Finding> {
    let (file, began) = (ZoneFile::new(node.paths.names()), std::time::Instant::now());
    let mut missing = node.job_cache.all();
    // DNS has no empty labels.
    missing.retain(|record| !record.name.split('.').any(str::is_empty));
    loop {
        let zone = file.current();
        missing.retain(|record| !zone.contains(record.address.into()) && node.job_cache.get(record.id).is_some());
        let name = &missing.first()?.name;
        if began.elapsed() > PUBLISH_TIMEOUT {
            return Some(Finding::new(
                format!("job {name} is missing from {} on node {}", node.paths.names().display(), node.name),
                "the jobs on that node can't resolve its name",
                format!(
                    "df -h {}; free some space if it is full, then: systemctl restart migd",
                    ShellWord(node.paths.root())
                ),
            ));
        }
        std::thread::sleep(PUBLISH_POLL_INTERVAL);
    }
}

/// Reports an nsswitch.conf(5) with which glibc sends no DNS query. Jobs can't use the source `resolve`.
fn without_dns_source(node: &str, text: &str) -> Option<Finding> {
    let mut lines = text.lines().filter_map(|line| line.split('#').next()?.trim_start().strip_prefix("hosts:"));
    let sources = lines.next_back()?;
    (!sources.split([' ', '\t', '[', ']']).any(|source| source == "dns")).then(|| {
        Finding::new(
            format!("the hosts line in {NSSWITCH_CONF} on node {node} lacks the source dns"),
            "programs in its jobs resolve only the names in /etc/hosts",
            format!("sed -i -E 's/^(\\s*hosts:[^#]*)/\\1 dns /' {NSSWITCH_CONF}"),
        )
    })
}

/// Reports that none of the name servers responds. Those to which the node has no route don't count: queries then fail
/// at once, as is normal on an isolated network.
async fn name_servers(node: &str, servers: Vec<SocketAddr>) -> Option<Finding> {
    let probes: JoinSet<_> =
        servers.into_iter().map(|server| async move { (server.ip(), probe(server).await) }).collect();
    let mut failures = Vec::new();
    for (address, outcome) in probes.join_all().await {
        match outcome.err()? {
            error if error.kind() == ErrorKind::NetworkUnreachable => {}
            error => failures.push((address, error.kind())),
        }
    }
    failures.sort();
    let remedy = match failures.first()?.0.to_string().as_str() {
        "127.0.0.53" => "systemctl restart systemd-resolved".to_owned(),
        _ => format!("start that name server, or list one that works in {RESOLV_CONF}; running jobs use it at once"),
    };
    let failures: Vec<_> = failures.iter().map(|(address, why)| format!("{address}: {why}")).collect();
    Some(Finding::new(
        format!("no name server of node {node} responds ({})", failures.join(", ")),
        "its jobs resolve only the names of other jobs",
        remedy,
    ))
}

async fn probe(server: SocketAddr) -> io::Result<()> {
    for _ in 1..PROBES {
        if dns::probe(server, PROBE_TIMEOUT).await.is_ok() {
            return Ok(());
        }
    }
    dns::probe(server, PROBE_TIMEOUT).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hosts_line_without_dns_is_reported_and_the_remedy_repairs_it() {
        for fine in ["", "# hosts: files", "hosts: files resolve [!UNAVAIL=return] dns"] {
            assert_eq!(without_dns_source("a", fine), None, "{fine}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "passwd: files\nhosts:\tfiles resolve # dns\n").unwrap();
        let finding = || without_dns_source("a", &fs::read_to_string(&file).unwrap());
        let remedy = finding().unwrap().remedy.replace(NSSWITCH_CONF, file.path().to_str().unwrap());
        assert!(std::process::Command::new("sh").args(["-c", &remedy]).status().unwrap().success());
        assert_eq!(finding(), None);
    }
}
