//! Room for jobs: the state directory and memory.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use api::{Finding, Prevented};
use nix::sys::statvfs::statvfs;

use super::Machine;

/// A job's output takes up to two files of 16 MB, and the directory's file grows.
const LITTLE_SPACE: u64 = 256 << 20;
/// Less memory than this is soon used up by any server.
const LITTLE_MEMORY: u64 = 128 << 20;
/// Less than one part in so many of the memory is little, too.
const MEMORY_PART: u64 = 50;

/// The directory must be there, writable, not full, and outlive a reboot.
pub(super) fn state(machine: &Machine) -> Vec<Finding> {
    let Some(path) = &machine.state else { return Vec::new() };
    // Before the first start only its parent is there.
    let Some(present) = path.ancestors().find(|path| path.is_dir()) else { return Vec::new() };
    let shown = path.display();
    if let Err(error) = try_to_write(present) {
        let remedy = format!("df -h {shown}; mount | grep ' / '; touch {shown}/try: make room, or use another --state");
        let why = "jobs can be neither started nor received there";
        let what = format!("the state directory {shown} can't be written ({error})");
        let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        let prevented = if is_full { Prevented::Run } else { Prevented::Daemon };
        return vec![Finding::new(what, why, remedy).preventing(prevented)];
    }
    let mut findings = Vec::new();
    if let Ok(system) = statvfs(present) {
        let free = system.blocks_available() * system.fragment_size();
        if free < LITTLE_SPACE {
            findings.push(Finding::new(
                format!("the state directory {shown} has only {} MB of free space", free >> 20),
                "when it is full, jobs can't be started or moved, and their output is lost",
                format!(
                    "make room: du -xh --max-depth=2 {shown} | sort -h | tail; `migd rm JOB` removes an ended job's log"
                ),
            ));
        }
    }
    if is_lost_at_boot(machine, path) {
        findings.push(Finding::new(
            format!("the state directory {shown} is in memory"),
            "after a reboot the node has forgotten its cluster, and if it served the directory, the cluster is lost",
            "stop the daemon, copy the directory to a disk, and start the daemon with it: cp -a /run/migd /var/lib/migd; \
             migd daemon --state /var/lib/migd ...",
        ));
    }
    findings
}

/// Whoever can write there commands all jobs, and the files tell what the cluster does.
pub(super) fn access(machine: &Machine) -> Vec<Finding> {
    let Some(path) = &machine.state else { return Vec::new() };
    let Ok(found) = path.metadata() else { return Vec::new() };
    let shown = path.display();
    let remedy = format!("chown root: {shown} && chmod 700 {shown}");
    let is_ours = found.uid() == 0 || found.uid() == rustix::process::geteuid().as_raw();
    if !is_ours || found.mode() & 0o022 != 0 {
        let why = "others could put in files that the daemon trusts";
        let what = format!("others than root can write to the state directory {shown}");
        return vec![Finding::new(what, why, remedy).preventing(Prevented::Daemon)];
    }
    if found.mode() & 0o055 != 0 {
        let why = "they see the cluster's directory and the logs of jobs";
        return vec![Finding::new(format!("others than root can read the state directory {shown}"), why, remedy)];
    }
    Vec::new()
}

fn try_to_write(directory: &Path) -> std::io::Result<()> {
    let path = directory.join(format!(".migd-doctor-{}", std::process::id()));
    let written = std::fs::write(&path, [0; 4096]);
    let _ = std::fs::remove_file(&path);
    written
}

/// Whether a directory is on a file system without a disk. Nodes of a lab live no longer than the machine anyway.
fn is_lost_at_boot(machine: &Machine, path: &Path) -> bool {
    if api::lab_paths::lab_around(path).is_some() {
        return false;
    }
    let mounts = machine.proc("self/mounts").unwrap_or_default();
    // Device, place, kind and options. The longest place counts, and of equal ones the last.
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
        "jobs can't move here, and the kernel may end running ones",
        "move jobs to another node: migd move JOB NODE; `ps aux --sort=-rss | head` shows what takes most",
    )]
}
