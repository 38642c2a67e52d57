//! Compares a job's writable layers and emptyDirs with its pod's limits, because the kubelet doesn't see these files.
//! An excess is noted in the job's labels, and the controller evicts the pod.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use api::added_containers::ROOTS;
use api::{LifecycleRequest, Relabeling};

use super::own_files::OWN;
use super::pod::{Pod, View};
use crate::binding::EXCESS_LABEL;
use crate::job_root;
use crate::pod_settings::Sizes;

const INTERVAL: Duration = Duration::from_secs(10);

/// Never returns if the pod has limits.
pub async fn watch(pod: Arc<Pod>) {
    let limits = pod.identity.settings.as_ref().map(|settings| &settings.storage_limits);
    let Some(limits) = limits.filter(|limits| **limits != Sizes::default()) else { return };
    loop {
        let begun = Instant::now();
        if let Err(error) = check(&pod, limits).await {
            log::warn!("can't check the ephemeral storage of pod {}: {error:#}", pod.identity.name);
        }
        // A pod with millions of files must not keep a CPU of its node busy.
        tokio::time::sleep(INTERVAL.max(20 * begun.elapsed())).await;
    }
}

async fn check(pod: &Pod, limits: &Sizes) -> anyhow::Result<()> {
    let View { job: Some(job), is_holder: true } = pod.view().await? else { return Ok(()) };
    let Some(first) = pod.local_pid(&job) else { return Ok(()) };
    // Only the job's init sees all containers, and none of them can change its root.
    let status = fs::read_to_string(format!("/proc/{first}/status"))?;
    let init = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
    let used = job_root::visit(init.context("the job has no init")?, || Ok(measure())).await?;
    if let Some(excess) = excess(limits, &used) {
        let labels = [(EXCESS_LABEL.to_owned(), excess)].into();
        pod.request(LifecycleRequest::Relabel(Relabeling { expected: BTreeMap::new(), new: labels })).await?;
    }
    Ok(())
}

fn measure() -> Sizes {
    let each = |directory: &Path, bytes: fn(PathBuf) -> u64| {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), bytes(entry.path()))).collect()
    };
    // Each writable layer is a file system of its own.
    let layer = |root| rustix::fs::statvfs(root).map_or(0, |it| (it.f_blocks - it.f_bfree) * it.f_frsize);
    Sizes { containers: each(Path::new(ROOTS), layer), empty_dirs: each(&Path::new(OWN).join("volumes"), tree_bytes) }
}

fn tree_bytes(top: PathBuf) -> u64 {
    let (mut open, mut linked, mut blocks) = (vec![top], HashSet::new(), 0);
    while let Some(directory) = open.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(found) = entry.metadata() else { continue };
            open.extend(found.is_dir().then(|| entry.path()));
            if found.is_dir() || found.nlink() == 1 || linked.insert(found.ino()) {
                blocks += found.blocks();
            }
        }
    }
    blocks * 512
}

/// The kubelet's three rules, in its order.
fn excess(limits: &Sizes, used: &Sizes) -> Option<String> {
    let first = |limits: &BTreeMap<String, u64>, used: &BTreeMap<String, u64>| {
        limits.clone().into_iter().find(|(name, limit)| used.get(name) > Some(limit))
    };
    let total = limits.containers.values().copied().reduce(u64::saturating_add);
    if let Some((name, limit)) = first(&limits.empty_dirs, &used.empty_dirs) {
        Some(format!("Usage of EmptyDir volume {name} exceeds the limit of {limit} bytes"))
    } else if let Some(limit) = total.filter(|it| *it < used.containers.values().chain(used.empty_dirs.values()).sum())
    {
        Some(format!("Pod ephemeral local storage usage exceeds the total limit of containers, {limit} bytes"))
    } else {
        let (name, limit) = first(&limits.containers, &used.containers)?;
        Some(format!("Container {name} exceeded its local ephemeral storage limit of {limit} bytes"))
    }
}
