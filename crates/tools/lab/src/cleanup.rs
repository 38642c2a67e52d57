//! Removes a lab, even one that is incomplete or has crashed.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Context;
use nix::mount::{MntFlags, umount2};
use sys::namespaces::netns::{NetNamespace, named_with_prefix, remove_named};

use super::disks::{self, DiskSet};
use super::mount_table::mounts_below;
use super::processes::ProcessSelector;
use host::lab_paths::LabNames;

/// The parts of a lab that could not be removed.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Leftovers {
    /// Processes that did not exit.
    pub processes: Vec<u32>,
    /// Namespaces, mounts and files, with the reason.
    pub others: Vec<String>,
}

impl Leftovers {
    /// Whether nothing is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty() && self.others.is_empty()
    }
}

impl fmt::Display for Leftovers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("nothing is left");
        }
        f.write_str("left behind:")?;
        for pid in &self.processes {
            write!(f, " process {pid} did not exit;")?;
        }
        for other in &self.others {
            write!(f, " {other};")?;
        }
        Ok(())
    }
}

/// Kills the lab's processes and removes its namespaces (with their interfaces and routes), mounts, disks and files. A
/// missing or incomplete lab is not an error.
///
/// # Errors
/// When the parts of the lab can't be listed.
pub fn down(lab: &str) -> anyhow::Result<Leftovers> {
    let names = LabNames::new(lab)?;
    super::boot::require_outside(&names, "down")?;
    let lock = super::lock(&names)?;
    let namespaces = namespaces(&names)?;
    let mut ids = BTreeSet::new();
    for name in &namespaces {
        // If the namespace is unmounted already, the name is an empty file, and no process is in it.
        if let Ok(id) = NetNamespace::open_named(name).and_then(|namespace| namespace.id()) {
            ids.insert(id);
        }
    }
    let mut leftovers = Leftovers::default();
    let disk_set = DiskSet::load(&names).unwrap_or_else(|error| {
        leftovers.others.push(format!("disk images: {error:#}"));
        None
    });
    // A disk that is about to be deleted need not be synced. If this fails, the unmount only takes longer.
    let devices: Vec<u64> =
        super::layout::node_names().filter_map(|node| disks::cut_power(&names, &node).ok()?).collect();
    leftovers.processes.extend(ProcessSelector::for_lab(lab, ids).kill_all());
    disks::detach_loop_devices(&names.root(), &devices);
    for name in &namespaces {
        record_failure(&mut leftovers, remove_named(name), || format!("namespace {name}"));
    }
    for path in mounts_below(&names.root()).context("can't read the mounts of this process")? {
        let unmounted = umount2(&path, MntFlags::MNT_DETACH).map_err(io::Error::from);
        record_failure(&mut leftovers, unmounted, || format!("mount {}", path.display()));
    }
    if let Some(disk_set) = &disk_set {
        record_failure(&mut leftovers, disk_set.delete(), || "disk images".to_owned());
    }
    record_failure(&mut leftovers, super::cgroups::remove(&names), || "cgroups".to_owned());
    let removed = match fs::remove_dir_all(names.root()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };
    record_failure(&mut leftovers, removed, || format!("directory {}", names.root().display()));
    for device in disk_set.iter().flat_map(DiskSet::wait_for_release) {
        leftovers.others.push(format!("{}: a process outside the lab has a node's file open", device.display()));
    }
    // Remove the lock file while it is held. A process that has already opened it gets a lock on the unlinked file, but
    // then finds that the lab is gone.
    let _ = fs::remove_file(names.lock());
    drop(lock);
    Ok(leftovers)
}

/// Returns a unique name for a temporary lab of this process. It consists of `purpose`, the PID and a counter.
#[must_use]
pub fn unique_name(purpose: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{purpose}{}x{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Removes the labs named by [`unique_name`] whose process was killed before it could clean up.
pub fn remove_abandoned(purpose: &str) {
    let Ok(entries) = fs::read_dir("/run") else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let lab = name.to_str().and_then(|name| name.strip_prefix("migd-"));
        let Some(lab) = lab else { continue };
        if abandoned_by(lab, purpose).is_some_and(|pid| !Path::new("/proc").join(pid.to_string()).exists()) {
            // On failure, the next run tries again. This run uses a different name.
            let _ = down(lab);
        }
    }
}

/// The PID in a lab name that [`unique_name`] generated for this purpose.
fn abandoned_by(lab: &str, purpose: &str) -> Option<u32> {
    let (pid, number) = lab.strip_prefix(purpose)?.split_once('x')?;
    number.parse::<u32>().ok()?;
    pid.parse().ok()
}

/// The lab's namespaces, found by their names.
pub(super) fn namespaces(names: &LabNames) -> anyhow::Result<Vec<String>> {
    let mut found = named_with_prefix(&names.namespace("")).context("can't list the named namespaces")?;
    found.retain(|name| names.owns_namespace(name));
    Ok(found)
}

fn record_failure(leftovers: &mut Leftovers, result: io::Result<()>, what: impl FnOnce() -> String) {
    if let Err(error) = result {
        leftovers.others.push(format!("{}: {error}", what()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_names_yield_an_owner_pid() {
        assert_eq!(abandoned_by("demo12x3", "demo"), Some(12));
        for other in ["demo", "demo12", "demox3", "demo12x", "demo12x3y", "lab", "demolition1x1"] {
            assert_eq!(abandoned_by(other, "demo"), None, "{other}");
        }
        let name = unique_name("demo");
        assert_eq!(abandoned_by(&name, "demo"), Some(std::process::id()));
        assert_ne!(name, unique_name("demo"));
    }

    #[test]
    fn removing_a_missing_lab_succeeds() {
        let lab = format!("none{}", std::process::id());
        assert_eq!(down(&lab).expect("goes well"), Leftovers::default());
        assert!(!LabNames::new(&lab).expect("a name").lock().exists());
    }
}
