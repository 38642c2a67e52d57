//! Mounts the `/proc` and the root of each [container](checkpoint_sandbox::container) that is being restored, and fills its cgroup.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::layout::Layout;
use checkpoint_model::image::namespaces::{Level, Member, MountOrigin, Namespaces};
use checkpoint_sandbox::container::root::{self, ContainerRoot, Layers};
use checkpoint_sandbox::container::table::Containers;
use checkpoint_sandbox::container::work_directory::WorkDirectory;
use checkpoint_sandbox::container::{hub, system};

use super::Target;
use crate::process::stubs::NAMESPACE_INIT;

/// The state of the containers' mounts.
#[derive(Debug, Default)]
pub(super) struct Mounted {
    /// The PID namespaces whose `/proc` is mounted.
    with_proc: HashSet<u64>,
    /// Unmounted with the target, after the pause.
    provisional_roots: Vec<ContainerRoot>,
    /// The real roots with their places, until the containers are switched to them.
    roots: Vec<(PathBuf, Layers, ContainerRoot)>,
    work: Vec<WorkDirectory>,
    /// The mount points in each of those places, if they are known. Listing them takes about a millisecond.
    points: HashMap<PathBuf, Vec<PathBuf>>,
    /// See [`Target::container_time`].
    time: Duration,
}

impl Mounted {
    /// Mounts the real roots before the pause, because getting their device numbers takes long.
    pub fn new(containers: &Containers) -> Result<Mounted> {
        let mut mounted = Mounted::default();
        for (place, layers) in containers.all().into_iter().filter_map(|(place, entry)| Some((place, entry.layers?))) {
            let (root, work) =
                layers.mount_unused().map_err(|error| Error::system("mounting the container's root", error))?;
            let has_it = |device| sys::fd::status(root.as_fd()).is_ok_and(|status| status.device == device);
            if layers.needs_root_device && !layers.root_device.is_none_or(has_it) {
                let cause = "another file system has just taken the device number of the container's root";
                return Err(Error::Refused(format!("{cause}; try again, or use another node")));
            }
            mounted.roots.push((place, layers, root));
            mounted.work.push(work);
        }
        Ok(mounted)
    }

    /// Whether a mount namespace that is created now would keep a provisional root.
    pub fn is_provisional(&self) -> bool {
        !self.roots.is_empty()
    }

    /// Removes what the source's mounts have left in the writable layers, once the job runs.
    pub fn clean_up(&self) {
        self.work.iter().for_each(WorkDirectory::remove_others);
    }
}

impl Target {
    /// The job's PID of the PID 1 of a process's container; `None` for another job.
    pub(super) fn container_main(&self, namespaces: &Namespaces, process: u32) -> Option<u32> {
        let namespace = namespaces.member(process)?.levels.first()?.namespace;
        self.mains(namespaces).find(|(_, own)| *own == namespace).map(|(main, _)| main)
    }

    /// The PID 1 of each container, with its PID namespace. That is the outermost one of all its processes.
    fn mains<'a>(&self, namespaces: &'a Namespaces) -> impl Iterator<Item = (u32, u64)> + use<'a> {
        let members = if self.stubs.inside.containers.have_images() { &namespaces.members[..] } else { &[] };
        members.iter().filter_map(|Member { process, levels, .. }| match levels[..] {
            [Level { namespace, number: NAMESPACE_INIT }] => Some((*process, namespace)),
            _ => None,
        })
    }

    /// The cgroup of a process's added container.
    fn container_cgroup(&self, namespaces: &Namespaces, process: u32) -> Option<PathBuf> {
        let containers = Some(&self.stubs.inside.containers).filter(|containers| containers.has_hub())?;
        if let Some((_, container)) = containers.added_with(self.container_main(namespaces, process)?) {
            return container.cgroup;
        }
        // Containers that share the first one's PID namespace differ in their roots.
        let mounts = namespaces.member(process)?.mounts;
        let root = namespaces.mounts.iter().find(|namespace| namespace.inode == mounts)?.mounts.first()?;
        let MountOrigin::Job { path, .. } = &root.shows else { return None };
        containers.get(&hub::split(Path::new(OsStr::from_bytes(path))).0)?.cgroup
    }

    /// Has the shared memory of each added container charged to it.
    pub(super) fn charge_containers(&mut self, layout: &Layout) {
        for next in &layout.processes {
            if let Some(cgroup) = self.container_cgroup(&layout.namespaces, next.process) {
                self.filler.charge_objects(next, &cgroup);
            }
        }
    }

    /// Moves a new process to its container's cgroup unless it has inherited that, before it gets memory or children.
    pub(super) fn enter_container_cgroup(&mut self, namespaces: &Namespaces, process: u32, parent: u32) -> Result<()> {
        let is_new = |own: &PathBuf| self.container_cgroup(namespaces, parent).as_ref() != Some(own);
        let Some(cgroup) = self.container_cgroup(namespaces, process).filter(is_new) else { return Ok(()) };
        sys::proc::enter_cgroup(&cgroup, self.stubs.get(process)?.pid)
            .map_err(|error| Error::process(process, "entering its container's cgroup", error))
    }

    /// Mounts the `/proc` of each container whose PID namespace is new.
    pub(super) fn mount_container_procs(&mut self, namespaces: &Namespaces) -> Result<()> {
        for (main, namespace) in self.mains(namespaces) {
            // A PID 1 that has exited has no stub.
            if !self.stubs.contains(main) || !self.container.with_proc.insert(namespace) {
                continue;
            }
            let containers = &self.stubs.inside.containers;
            let of_first = || {
                let all = containers.all().into_iter();
                all.filter(|(root, it)| root == Path::new("/") || it.shares_pids).map(|(root, _)| root).collect()
            };
            for root in containers.added_with(main).map_or_else(of_first, |(root, _)| vec![root]) {
                self.stubs
                    .pid_namespace(namespace)
                    .and_then(|processes| system::mount_proc_of(self.stubs.inside.init, &root, processes.as_fd()))
                    .and_then(|()| self.covers.as_mut().map_or(Ok(()), |covers| covers.add_proc(&root, namespace)))
                    .map_err(|error| Error::system("mounting the container's /proc", error))?;
                self.container.points.remove(&root);
            }
        }
        Ok(())
    }

    /// Lists the mounts that [`Target::mount_container_roots`] has to move.
    pub(super) fn list_container_mounts(&mut self) -> Result<()> {
        let Mounted { roots, points, .. } = &mut self.container;
        for (place, ..) in roots.iter() {
            if !points.contains_key(place) {
                let found = root::mount_points(self.stubs.inside.init, place);
                points.insert(place.clone(), found.map_err(|error| Error::system("listing the job's mounts", error))?);
            }
        }
        Ok(())
    }

    /// The time that [`Target::restore`] has spent on the containers' roots and mount namespaces.
    pub fn container_time(&self) -> Duration {
        self.container.time
    }

    /// Runs a step of the restore, whose time counts for the containers if the job has any.
    pub(super) fn for_containers(&mut self, step: impl FnOnce(&mut Target) -> Result<()>) -> Result<()> {
        let begun = Instant::now();
        step(self)?;
        if self.stubs.inside.containers.have_images() {
            self.container.time += begun.elapsed();
        }
        Ok(())
    }

    /// Switches init and the stubs to the real roots. The writable layers must be final.
    pub(super) fn mount_container_roots(&mut self) -> Result<()> {
        self.list_container_mounts()?;
        for (place, layers, root) in std::mem::take(&mut self.container.roots) {
            let kept = self.container.points.remove(&place).unwrap_or_default();
            let former = layers.finish(root).and_then(|root| root.replace_in(self.stubs.inside.init, &place, &kept));
            let former = former.map_err(|error| Error::system("mounting the container's root", error))?;
            self.container.provisional_roots.push(former);
        }
        Ok(())
    }
}
