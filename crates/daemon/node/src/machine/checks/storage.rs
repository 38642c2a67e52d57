//! Checks of the state directory and of free memory.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use api::{Finding, Prevented};
use host::text::ShellWord;
use volumes::DiskUsage;

use super::Machine;

/// A job's log takes up to two files of 16 MB, and the embedded store grows.
const LITTLE_SPACE: u64 = 256 << 20;
/// Available memory below this is reported.
const LITTLE_MEMORY: u64 = 128 << 20;
/// Available memory below the total divided by this is reported too.
const MEMORY_PART: u64 = 50;

/// The state directory must be writable, have free space, and survive a reboot.
pub(super) fn state(machine: &Machine) -> Vec<Finding> {
    let Some(path) = &machine.state else { return Vec::new() };
    // Before the first start, only an ancestor exists.
    let Some(present) = path.ancestors().find(|path| path.is_dir()) else { return Vec::new() };
    let shown = ShellWord(path);
    if let Err(error) = try_to_write(present) {
        let remedy =
            format!("df -h {shown}; mount | grep ' / '; touch {shown}/try: free some space, or use another --state");
        let why = "jobs can't be started or received";
        let what = format!("the state directory {shown} can't be written ({error})");
        let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        let prevented = if is_full { Prevented::Run } else { Prevented::Daemon };
        return vec![Finding::new(what, why, remedy).preventing(prevented)];
    }
    let mut findings = Vec::new();
    if let Ok(disk) = DiskUsage::of(present) {
        let free = disk.available_bytes;
        if free < LITTLE_SPACE || disk.is_low() {
            findings.push(Finding::new(
                format!("the state directory {shown} has only {} MB of free space", free >> 20),
                "when it is full, jobs can't be started or received, their writes fail, and their output is lost",
                format!(
                    "free some space: du -xh --max-depth=2 {shown} | sort -h | tail; `migd rm JOB` removes \
                     an exited job's log"
                ),
            ));
        }
    }
    if is_lost_at_boot(machine, path) {
        findings.push(Finding::new(
            format!("the state directory {shown} is in memory"),
            "after a reboot the node no longer knows its cluster, and if it served the cluster store, the \
             cluster is lost",
            "stop the daemon, copy the directory to a disk, and start the daemon with it: cp -a /run/migd /var/lib/migd; \
             migd daemon --state /var/lib/migd ...",
        ));
    }
    findings
}

/// Write access to the state directory gives control of all jobs, and read access reveals the cluster's data.
pub(super) fn access(machine: &Machine) -> Vec<Finding> {
    let Some(path) = &machine.state else { return Vec::new() };
    let Ok(found) = path.metadata() else { return Vec::new() };
    let shown = path.display();
    let remedy = format!("chown root: {shown} && chmod 700 {shown}");
    let is_ours = found.uid() == 0 || found.uid() == rustix::process::geteuid().as_raw();
    if !is_ours || found.mode() & 0o022 != 0 {
        let why = "they could plant files that the daemon trusts";
        let what = format!("users other than root can write to the state directory {shown}");
        return vec![Finding::new(what, why, remedy).preventing(Prevented::Daemon)];
    }
    if found.mode() & 0o055 != 0 {
        let why = "they can read the cluster store and the logs of jobs";
        return vec![Finding::new(format!("users other than root can read the state directory {shown}"), why, remedy)];
    }
    Vec::new()
}

fn try_to_write(directory: &Path) -> std::io::Result<()> {
    let path = directory.join(format!(".migd-doctor-{}", std::process::id()));
    let written = std::fs::write(&path, [0; 4096]);
    let _ = std::fs::remove_file(&path);
    written
}

/// Whether a directory is on tmpfs or ramfs. Lab nodes are exempt, because they don't survive a reboot anyway.
fn is_lost_at_boot(machine: &Machine, path: &Path) -> bool {
    if host::lab_paths::lab_root_of(path).is_some() {
        return false;
    }
    let mounts = machine.proc("self/mounts").unwrap_or_default();
    // Fields: device, mount point, type, options. The longest matching mount point wins, and among equals the last.
    let places = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((Path::new(fields.next()?), fields.next()?))
    });
    let around = places.filter(|(place, _)| path.starts_with(place));
    around.max_by_key(|(place, _)| place.as_os_str().len()).is_some_and(|(_, kind)| kind == "tmpfs" || kind == "ramfs")
}

pub(super) fn memory(machine: &Machine) -> Vec<Finding> {
    let text = machine.proc("meminfo").unwrap_or_default();
    let bytes = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
    };
    let (Some(free), Some(all)) = (bytes("MemAvailable"), bytes("MemTotal")) else { return Vec::new() };
    if free >= LITTLE_MEMORY.max(all / MEMORY_PART) {
        return Vec::new();
    }
    vec![Finding::new(
        format!("only {} of {} MB of memory are free", free >> 20, all >> 20),
        "jobs can't migrate to this node, and the OOM killer may kill running ones",
        "move jobs to another node: migd move JOB NODE; `ps aux --sort=-rss | head` shows the largest processes",
    )]
}
