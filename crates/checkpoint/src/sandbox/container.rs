//! The sandbox of a [container](crate::container).

use std::path::Path;
use std::sync::atomic::Ordering;

use sys::namespaces;
use sys::process::PidNamespace;

use super::mount::Mount;
use super::{Control, Sandbox, SandboxSpec, SandboxView};
use crate::container::files::{self, StartFiles};
use crate::container::processes::Placement;
use crate::container::root::{self, ContainerRoot, Layers};
use crate::container::system::PROC;
use crate::error::{Error, Result};
use crate::init::protocol::Request;
use crate::terminals::external::ExternalTerminal;

impl Sandbox {
    /// [`Sandbox::create_with_mounts`] for a container. The mounts' targets are resolved in its image.
    ///
    /// Before starting its program, call [`Sandbox::mount_root`] and [`Sandbox::replace_root`]. A [`crate::Target`] does
    /// that itself, once the writable layer is final.
    ///
    /// # Errors
    /// As [`Sandbox::create_with_mounts`], or if the layers can't be mounted.
    pub fn create_container(spec: SandboxSpec, mounts: &[Mount], layers: Layers) -> Result<Sandbox> {
        // Init is to generate no /etc/hosts.
        let spec = SandboxSpec { addresses: Vec::new(), ..spec };
        let chooses_timer_ids = sys::process::can_choose_timer_ids();
        let sandbox = Sandbox::create_with(spec, mounts, None, Some(layers), PidNamespace::of, chooses_timer_ids)?;
        // Init's /proc is writable and shows init, so no process of the container may ever reach it.
        sandbox
            .in_mounts(|| namespaces::detach(Path::new(PROC)))
            .map_err(|error| Error::system("unmounting init's /proc", error))?;
        Ok(sandbox)
    }

    /// Mounts a root for this container, and writes its files and mount points.
    ///
    /// # Errors
    /// If the layers can't be mounted, or the image has a file in the way.
    pub fn mount_root(&self, layers: &Layers, start_files: &StartFiles) -> Result<ContainerRoot> {
        let prepare = |root: &ContainerRoot| {
            let mut places = root::mount_points(self.init, Path::new("/"))?;
            places.retain(|place| !files::is_in_skeleton(place));
            let are_directories = self.in_mounts(|| Ok(Vec::from_iter(places.iter().map(|place| place.is_dir()))))?;
            root.visit(|| {
                files::create_skeleton()?;
                places
                    .iter()
                    .zip(are_directories)
                    .try_for_each(|(it, is_dir)| files::create_mount_point(it, is_dir))?;
                start_files.write()
            })
        };
        layers.mount(prepare).map_err(|error| Error::system("preparing the container's root", error))
    }

    /// Switches a container without processes to `root`, and returns the former one. All other mounts stay.
    ///
    /// # Errors
    /// As pivot_root(2). The sandbox is unusable then.
    pub fn replace_root(&self, root: ContainerRoot) -> Result<ContainerRoot> {
        root.replace_in(self.init).map_err(|error| Error::system("switching to the container's root", error))
    }

    /// Creates a container's working directory where a volume or a tmpfs covers the one in its root.
    ///
    /// # Errors
    /// As mkdir(2).
    pub fn create_working_directory(&self, path: &Path) -> Result<()> {
        self.in_mounts(|| files::create_working_directory(path))
            .map_err(|error| Error::system("creating the working directory", error))
    }

    /// Makes a container's `/dev/console` lead to this terminal.
    ///
    /// # Errors
    /// As symlink(2).
    pub fn link_console(&self, terminal: &ExternalTerminal) -> Result<()> {
        self.in_mounts(|| files::link_console(terminal.number()))
            .map_err(|error| Error::system("creating the console", error))
    }

    /// Shows a container the cgroup that its init is in now, as the root of a read-only `/sys/fs/cgroup`. Call it before
    /// any process starts or is restored.
    ///
    /// # Errors
    /// [`Error::Init`], if the kernel lacks cgroup v2.
    pub fn mount_cgroup(&self) -> Result<()> {
        self.control.configure(&Request::MountCgroup)
    }
}

impl Control {
    /// Where a main process starts.
    pub(super) fn main_placement(&self) -> Placement {
        if self.inside.layers.is_some() { Placement::NewContainer } else { Placement::Job }
    }

    /// Where an auxiliary process starts: beside the latest main process.
    pub(super) fn auxiliary_placement(&self) -> Placement {
        self.inside.container().map_or(Placement::Job, |first| Placement::Container(first.cast_signed()))
    }
}

impl SandboxView {
    /// The job's PID of the container's PID 1; `None` for another job.
    pub fn container(&self) -> Option<u32> {
        self.layers.as_ref().map(|_| self.latest_main.load(Ordering::Relaxed).cast_unsigned())
    }
}
