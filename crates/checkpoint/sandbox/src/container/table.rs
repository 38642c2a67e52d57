//! The containers of a sandbox, as its owner knows them. A job without an image counts as one without layers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sys::process::clone::ResourceLimits;
use sys::process::seccomp::Program;

use super::root::Layers;

/// One container.
#[derive(Clone, Debug, Default)]
pub struct ContainerEntry {
    /// The layers with which it was created.
    pub layers: Option<Layers>,
    /// The job's PID of the main process that was started or restored last.
    pub main: Option<u32>,
    /// The directory of its cgroup, unless that is init's.
    pub cgroup: Option<PathBuf>,
    /// Whether it runs in the PID namespace of the first container.
    pub shares_pids: bool,
    /// The limits with which its programs start.
    pub limits: ResourceLimits,
    /// Their `oom_score_adj`, unless that is init's.
    pub oom_score_adjust: Option<i32>,
    /// Their seccomp filter, in addition to init's own.
    pub filter: Option<Program>,
}

/// A shared handle of the containers, by their roots in the job.
#[derive(Clone, Debug)]
pub struct Containers(Arc<Mutex<Table>>);

#[derive(Debug)]
struct Table {
    entries: BTreeMap<PathBuf, ContainerEntry>,
    has_hub: bool,
}

impl Containers {
    /// A table with the first container.
    pub fn new(layers: Option<Layers>) -> Containers {
        let entries = BTreeMap::from([("/".into(), ContainerEntry { layers, ..ContainerEntry::default() })]);
        Containers(Arc::new(Mutex::new(Table { entries, has_hub: false })))
    }

    /// Whether the job runs from images.
    pub fn have_images(&self) -> bool {
        let table = self.lock();
        table.has_hub || table.entries.values().any(|entry| entry.layers.is_some())
    }

    /// Whether init's mount namespace is a [hub](super::hub).
    pub fn has_hub(&self) -> bool {
        self.lock().has_hub
    }

    pub(crate) fn note_hub(&self) {
        self.lock().has_hub = true;
    }

    /// All containers with their roots, the first one first.
    pub fn all(&self) -> Vec<(PathBuf, ContainerEntry)> {
        Vec::from_iter(self.lock().entries.clone())
    }

    pub fn get(&self, root: &Path) -> Option<ContainerEntry> {
        self.lock().entries.get(root).cloned()
    }

    /// The added container whose main process has this PID in the job.
    pub fn added_with(&self, main: u32) -> Option<(PathBuf, ContainerEntry)> {
        let table = self.lock();
        let found = table.entries.iter().skip(1).find(|(_, entry)| entry.main == Some(main));
        found.map(|(root, entry)| (root.clone(), entry.clone()))
    }

    pub fn insert(&self, root: PathBuf, entry: ContainerEntry) {
        self.lock().entries.insert(root, entry);
    }

    /// Forgets a container. The first one leaves an entry without layers, which stands for the hub.
    pub fn remove(&self, root: &Path) {
        let mut table = self.lock();
        table.entries.remove(root);
        table.entries.entry("/".into()).or_default();
    }

    /// Changes a container, if it exists.
    pub fn change(&self, root: &Path, change: impl FnOnce(&mut ContainerEntry)) {
        self.lock().entries.get_mut(root).map(change);
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        // Every change is a single assignment.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
