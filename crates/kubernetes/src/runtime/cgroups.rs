//! Lends a pod's cgroup to its job, so that the kubelet weighs, limits and measures it like any other.
//!
//! | cgroup | contents |
//! | --- | --- |
//! | `POD/migd_UID` | the job; with the systemd driver, it is a delegated service |
//! | `POD/migd_UID/ID` | a container. cAdvisor recognizes containerd's ID |
//! | `QOS/migd_twin_UID` | in place of the first, a *twin* of the pod's cgroup |
//! | `QOS/migd_twin_UID/k8s_CONTAINER_POD_NAMESPACE` | a container in a twin |
//!
//! The kubelet kills the processes in the cgroup of a deleted pod, and Linux can't move their memory to another. So a
//! clone that will be replaced by a successor lends a twin, which has its weight and limits and outlasts it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, ensure};
use host::cgroups::{self, Loans};
use oci_spec::runtime::{LinuxResources, Spec};

use super::identity::Identity;

/// Where nodes have the unified hierarchy.
const ROOTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
/// The files that a twin copies, each with systemd's property. CPU limits are those of the containers.
const COPIED: [(&str, &str); 4] =
    [("cpu.weight", "CPUWeight"), ("cpu.shares", "CPUShares"), ("memory.max", "MemoryMax"), ("pids.max", "TasksMax")];

/// The cgroups of one pod.
#[derive(Debug)]
pub struct Cgroups {
    loans: Loans,
    /// The kubelet's cgroup of the pod.
    pod: PathBuf,
    /// The job's cgroup in the pod's, and beside it. The kubelet would remove one with `pod` in its name.
    inner: PathBuf,
    twin: PathBuf,
    has_systemd: bool,
    /// `POD_NAMESPACE` of the successor, if this pod lends a twin.
    successor: Option<String>,
    /// A shared lock on the parent that it has lent.
    claim: OnceLock<fs::File>,
}

/// The root of the unified hierarchy, if the node has one.
pub fn root() -> Option<&'static Path> {
    ROOTS.into_iter().map(Path::new).find(|root| root.join("cgroup.controllers").exists())
}

impl Cgroups {
    /// Returns `None` if the kubelet has no cgroup for the pod with this sandbox.
    pub fn find(sandbox: &Spec, identity: &Identity, job: &str, state: &Path) -> Option<Cgroups> {
        let path = sandbox.linux().as_ref()?.cgroups_path().as_ref()?.to_str()?;
        let (pod, has_systemd) = (root()?.join(parent_of(path)?), path.contains(':'));
        directories(&pod).any(|it| it.exists()).then_some(())?;
        let suffix = if has_systemd { ".service" } else { "" };
        let inner = pod.join(format!("migd_{}{suffix}", identity.uid));
        let twin = pod.with_file_name(format!("migd_twin_{}{suffix}", crate::binding::creator_of(job)?));
        let namespace = identity.name.split('/').next()?;
        let successor = identity.successor.as_ref().map(|name| format!("{name:.120}_{namespace}"));
        Some(Cgroups {
            loans: Loans::new(state, job),
            pod,
            inner,
            twin,
            has_systemd,
            successor,
            claim: OnceLock::new(),
        })
    }

    /// Lends the parent of the job's cgroups.
    pub fn lend(&self) -> anyhow::Result<()> {
        let parent = self.parent();
        if self.has_systemd {
            cgroups::start_unit(parent, &["OOMScoreAdjust=-998".to_owned()])?;
        }
        cgroups::create_everywhere(parent)?;
        let directory = fs::File::open(parent)?;
        self.claim.get_or_init(|| directory).lock_shared()?;
        let controllers = fs::read_to_string(parent.join("cgroup.controllers"))?;
        let enabled = String::from_iter(controllers.split_whitespace().map(|name| format!("+{name} ")));
        fs::write(parent.join("cgroup.subtree_control"), enabled)?;
        self.update_twin()?;
        Ok(self.loans.lend(None, parent)?)
    }

    /// Lends the cgroup of the container with this name and ID.
    pub fn lend_container(&self, name: &str, id: &str, resources: &LinuxResources) -> anyhow::Result<()> {
        self.lend()?;
        let own = self.successor.as_ref().map_or_else(|| id.to_owned(), |pod| format!("k8s_{name}_{pod}"));
        let own = self.parent().join(own);
        cgroups::create_everywhere(&own)?;
        self.loans.lend(Some(name), &own)?;
        self.configure(name, resources)
    }

    /// Applies those of a container's resources that aren't part of its job's definition.
    pub fn configure(&self, name: &str, resources: &LinuxResources) -> anyhow::Result<()> {
        let Some(own) = self.loans.find(Some(name)) else { return Ok(()) };
        let (cpu, memory) = (resources.cpu().clone().unwrap_or_default(), resources.memory().unwrap_or_default());
        let shares = cpu.shares().filter(|shares| *shares > 0);
        let swap = memory.swap().zip(memory.limit()).map(|(both, limit)| both - limit).filter(|swap| *swap >= 0);
        let settings = [
            ("cpu.shares", shares.map(|it| it.to_string())),
            ("cpu.weight", shares.map(|it| weight_of(it).to_string())),
            ("cpuset.cpus", cpu.cpus().clone().filter(|cpus| !cpus.is_empty())),
            ("memory.swap.max", swap.map(|it| it.to_string())),
        ];
        let unified = resources.unified().iter().flatten().map(|(file, value)| (file.as_str(), Some(value.clone())));
        for (file, value) in settings.into_iter().chain(unified) {
            value.map_or(Ok(()), |value| write(&own, file, &value)).with_context(|| format!("can't set {file}"))?;
        }
        Ok(())
    }

    /// Gives the job's twin the present weight and limits of this pod, if it has one.
    pub fn update_twin(&self) -> anyhow::Result<()> {
        let twin = &self.twin;
        if !twin.exists() {
            return Ok(());
        }
        let mut properties = Vec::new();
        for (file, property) in COPIED {
            let Some(value) = directories(&self.pod).find_map(|it| fs::read_to_string(it.join(file)).ok()) else {
                continue;
            };
            write(twin, file, &value)?;
            properties.push(format!("{property}={}", value.trim().replace("max", "infinity")));
        }
        if self.has_systemd && !properties.is_empty() {
            // Otherwise systemd resets the files when it reloads.
            systemctl(&["set-property", "--runtime"], twin, &properties)?;
        }
        Ok(())
    }

    /// Whether the kubelet would kill processes of the job with this pod.
    pub fn are_in_use(&self) -> bool {
        cgroups::has_jobs(&self.inner)
    }

    /// Whether the job has arrived in this pod's cgroup, or in its twin.
    pub fn have_job(&self) -> bool {
        self.are_in_use() || cgroups::has_jobs(&self.twin)
    }

    /// Removes the cgroup of a container that has exited or migrated.
    pub fn remove_container(&self, id: &str) {
        // Otherwise it goes with its parent.
        let _ = cgroups::remove_everywhere(&self.inner.join(id));
    }

    /// Removes the job's cgroups that are unused. A twin stays while a clone waits for the job.
    pub fn remove(&self) -> anyhow::Result<()> {
        self.claim.get().map_or(Ok(()), fs::File::unlock)?;
        let is_free = fs::File::open(&self.twin).is_ok_and(|twin| twin.try_lock().is_ok());
        let all = [&self.inner].into_iter().chain(is_free.then_some(&self.twin));
        for parent in all.filter(|parent| parent.exists() && !cgroups::has_jobs(parent)) {
            if self.has_systemd {
                systemctl(&["stop"], parent, &[])?;
            }
            cgroups::remove_everywhere(parent)?;
        }
        Ok(())
    }

    fn parent(&self) -> &Path {
        if self.successor.is_some() { &self.twin } else { &self.inner }
    }
}

/// The parent of the cgroup with this path of an OCI specification. With systemd that is `SLICE:PREFIX:ID`.
fn parent_of(path: &str) -> Option<PathBuf> {
    let Some((slice, _)) = path.split_once(':') else {
        return Some(Path::new(path.strip_prefix('/')?).parent()?.to_owned());
    };
    Some(slice.match_indices('-').map(|(at, _)| format!("{}.slice", &slice[..at])).chain([slice.to_owned()]).collect())
}

/// The conversion that the kubelet uses for pods.
fn weight_of(shares: u64) -> u64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9999 / 262_142
}

fn directories(cgroup: &Path) -> impl Iterator<Item = PathBuf> {
    std::iter::once(cgroup.to_owned()).chain(sys::proc::cgroup_namesakes(cgroup))
}

/// Writes a file in the hierarchy that has it, if any has.
fn write(cgroup: &Path, file: &str, value: &str) -> io::Result<()> {
    directories(cgroup).map(|it| it.join(file)).find(|it| it.exists()).map_or(Ok(()), |file| fs::write(file, value))
}

fn systemctl(command: &[&str], unit: &Path, more: &[String]) -> anyhow::Result<()> {
    let output = Command::new("systemctl").args(command).args(unit.file_name()).args(more).output()?;
    ensure!(output.status.success(), "systemctl: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pods_cgroup_is_found_with_both_drivers() {
        assert_eq!(parent_of("/kubepods/pod1/abc").unwrap(), Path::new("kubepods/pod1"));
        let slices = "kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod1_2.slice";
        assert_eq!(parent_of("kubepods-burstable-pod1_2.slice:cri-containerd:abc").unwrap(), Path::new(slices));
    }
}
