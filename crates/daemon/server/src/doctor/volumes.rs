//! Reports full and failed volumes, and a full disk under the managed ones.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use api::Finding;
use daemon_node::node::Node;
use daemon_storage::disks::health::{self, Disk};
use host::text::ShellWord;

/// The disk of the state directory is left to the `storage` module, which needs no daemon.
pub fn check(node: &Node) -> Vec<Finding> {
    let (mut findings, here) = (Vec::new(), &node.name);
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    for Disk { path, usage, .. } in health::disks(&node.paths) {
        if usage.is_low() && device(&path) != device(node.paths.root()) {
            let (how, megabytes) = (if usage.is_full() { "full" } else { "nearly full" }, usage.available_bytes >> 20);
            findings.push(Finding::new(
                format!("the disk of {} on node {here} is {how}, with {megabytes} MB of free space", path.display()),
                "when it is full, writes to managed volumes and in containers fail",
                "free some space, or delete the stale copies of volumes: migd volume prune",
            ));
        }
    }
    for job in node.jobs.all() {
        let (name, health) = (&job.file.spec.name, job.storage_health());
        findings.extend(health.failed_volumes.iter().map(|volume| {
            Finding::new(
                format!("volume {volume} of job {name} on node {here} has failed after an I/O error"),
                "writes that were not synced may be lost, and it may reject new ones; the kernel's log has details",
                format!("make sure that the node's disk has free space, and then: migd restart {name}"),
            )
        }));
        findings.extend(health.full_volumes.iter().map(|volume| {
            Finding::new(
                format!("volume {volume} of job {name} on node {here} is full"),
                "the job's writes to it fail with ENOSPC",
                match health.disk_full {
                    true => format!("free some space on node {here}, or move the job: migd move {name} NODE"),
                    false => format!(
                        "delete files in it, or grow it if it is managed: migd volume resize {} --size SIZE",
                        ShellWord(&volume)
                    ),
                },
            )
        }));
    }
    findings
}
