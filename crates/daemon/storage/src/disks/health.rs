//! Keeps the node working when a disk fills up, and records the state of its disks and of its jobs' volumes.
//!
//! Listings read only the recorded state, so they never wait for a disk. Each loop has a thread of its own, because a
//! directory on a file server that hangs must not delay the guard of the managed volumes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use api::{JobStorage, StorageHealth};
use daemon_node::node::Node;
use daemon_node::state_dir;
use host::paths::StatePaths;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use volumes::{DiskUsage, SpaceGuard, VolumeState};

use super::guard::{Guard, States};

const PERIOD: Duration = Duration::from_secs(1);
/// A directory with less free space than this counts as full.
const FULL_BYTES: u64 = 2 << 20;

/// A disk that the daemon writes to.
pub struct Disk {
    /// `state` or `volumes`. One disk may have both roles.
    pub role: &'static str,
    pub path: PathBuf,
    pub usage: DiskUsage,
}

/// The disks of those of the daemon's directories that exist.
pub fn disks(paths: &StatePaths) -> Vec<Disk> {
    let directories = [("state", paths.root().to_owned()), ("volumes", paths.volumes())];
    directories
        .into_iter()
        .filter_map(|(role, path)| Some(Disk { role, usage: DiskUsage::of(&path).ok()?, path }))
        .collect()
}

/// Starts the tasks.
pub fn start(node: &Arc<Node>) {
    let (paths, states) = (node.paths.clone(), Arc::<Mutex<States>>::default());
    let (latest, mut guard, mut last_error) = (Arc::clone(&states), None::<Guard>, None::<io::ErrorKind>);
    let mut tick = move || match &mut guard {
        Some(guard) => guard.tick(),
        None => guard.insert(Guard::take_over(&paths)?).tick(),
    };
    let adapt = move || match tick() {
        Ok(Some(found)) => *latest.lock() = found,
        Err(error) if last_error.replace(error.kind()) != Some(error.kind()) => {
            tracing::warn!(%error, "can't limit the managed volumes to the disk's free space");
        }
        _ => {}
    };
    node.tasks.spawn_loop("volume space", repeat(SpaceGuard::PERIOD, Box::new(adapt)));
    let owner = Arc::downgrade(node);
    let examine = move || {
        // The thread outlasts the daemon's tasks, and must not keep the store open.
        let Some(owner) = owner.upgrade() else { return };
        state_dir::reserve_space(&owner.paths);
        volumes::Image::remove_idle_devices();
        let states = states.lock().clone();
        examine_jobs(&owner, &states);
    };
    node.tasks.spawn_loop("storage health", repeat(PERIOD, Box::new(examine)));
}

/// Repeats `step` in a thread until this future is dropped, and passes on its panic.
async fn repeat(period: Duration, mut step: Box<dyn FnMut() + Send>) -> ! {
    let ((_wanted, dropped), (alive, died)) = (mpsc::channel::<()>(), oneshot::channel::<()>());
    let thread = std::thread::spawn(move || {
        let _alive = alive;
        while dropped.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
            step();
        }
    });
    let _ = died.await;
    std::panic::resume_unwind(thread.join().expect_err("it repeats while this future exists"))
}

fn examine_jobs(node: &Node, states: &States) {
    let (disks, mut of_node) = (disks(&node.paths), StorageHealth::default());
    of_node.disk_full = disks.iter().any(|disk| disk.usage.is_full());
    of_node.disk_low = disks.iter().any(|disk| disk.usage.is_low());
    for job in node.jobs.all().into_iter().filter(|job| job.ended().is_none()) {
        let health = with_volumes(of_node.clone(), &job.storage(), states);
        if !health.failed_volumes.is_empty() && health.failed_volumes != job.storage_health().failed_volumes {
            tracing::error!(job = job.label(), volumes = ?health.failed_volumes, "a volume has failed; restart the job");
        }
        *job.storage_health.lock() = health;
    }
}

fn with_volumes(mut health: StorageHealth, storage: &JobStorage, states: &States) -> StorageHealth {
    let is_full = |path: &str| DiskUsage::of(Path::new(path)).is_ok_and(|disk| disk.lacks(FULL_BYTES));
    for mount in &storage.mounts {
        let api::Source::Volume(volume) = &mount.source else { continue };
        let state = states.get(&volume.id);
        if state == Some(&VolumeState::Failed) {
            health.failed_volumes.push(volume.name().to_owned());
        } else if !mount.read_only && (state == Some(&VolumeState::Full) || volume.directory().is_some_and(is_full)) {
            health.full_volumes.push(volume.name().to_owned());
        }
    }
    health
}
