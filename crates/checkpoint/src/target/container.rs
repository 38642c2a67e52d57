//! Mounts the `/proc` and the root of a [container](crate::container) that is being restored.

use std::os::fd::AsFd;

use super::Target;
use crate::container::root::{ContainerRoot, Layers};
use crate::container::system;
use crate::container::work_directory::WorkDirectory;
use crate::error::{Error, Result};
use crate::namespaces::nested::{Level, Member, Namespaces};
use crate::process::stubs::NAMESPACE_INIT;

/// The state of a container's mounts.
#[derive(Debug, Default)]
pub(super) struct Mounted {
    has_proc: bool,
    /// Unmounted with the target, after the pause.
    _provisional_root: Option<ContainerRoot>,
    /// The real root, until the job is switched to it.
    root: Option<ContainerRoot>,
    work: Option<WorkDirectory>,
}

impl Mounted {
    /// Mounts the real root before the pause, because getting its device number takes long.
    pub fn new(layers: Option<&Layers>) -> Result<Mounted> {
        let mounted = layers.map(Layers::mount_unused).transpose();
        let (root, work) = mounted.map_err(|error| Error::system("mounting the container's root", error))?.unzip();
        Ok(Mounted { root, work, ..Mounted::default() })
    }

    /// Removes what the source's mount has left in the writable layer, once the job runs.
    pub fn clean_up(&self) {
        self.work.iter().for_each(WorkDirectory::remove_others);
    }
}

impl Target {
    /// The job's PID of the container's PID 1; `None` for another job.
    pub(super) fn container_init(&self, namespaces: &Namespaces) -> Option<u32> {
        let is_first = |member: &&Member| matches!(member.levels[..], [Level { number: NAMESPACE_INIT, .. }]);
        self.stubs.inside.layers.as_ref().and(namespaces.members.iter().find(is_first)).map(|member| member.process)
    }

    /// Mounts `/proc` once the container's PID namespace exists. That is the outermost one of every process.
    pub(super) fn mount_container_proc(&mut self, namespaces: &Namespaces) -> Result<()> {
        let level = namespaces.members.iter().find_map(|member| member.levels.first());
        let Some(level) = level.filter(|_| self.stubs.inside.layers.is_some() && !self.container.has_proc) else {
            return Ok(());
        };
        self.stubs
            .pid_namespace(level.namespace)
            .and_then(|processes| system::mount_proc_of(self.stubs.inside.init, processes.as_fd()))
            .map_err(|error| Error::system("mounting the container's /proc", error))?;
        self.container.has_proc = true;
        Ok(())
    }

    /// Switches init and the stubs to the real root. The writable layer must be final.
    pub(super) fn mount_container_root(&mut self) -> Result<()> {
        let (Some(layers), Some(root)) = (&self.stubs.inside.layers, self.container.root.take()) else { return Ok(()) };
        let former = layers.finish(root).and_then(|root| root.replace_in(self.stubs.inside.init));
        let former = former.map_err(|error| Error::system("mounting the container's root", error))?;
        self.container._provisional_root = Some(former);
        Ok(())
    }
}
