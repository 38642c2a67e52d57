//! The [containers](crate::container) of a sandbox: adding and removing them, their roots and their files.

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::terminal::ExternalTerminal;
use sys::namespaces;
use sys::process::PidNamespace;

use super::{Sandbox, SandboxSpec};
use crate::container::files::{self, StartFiles};
use crate::container::root::{self, ContainerRoot, Layers};
use crate::container::system::PROC;
use crate::container::table::ContainerEntry;
use crate::container::{hub, tree};
use crate::init::protocol::Request;
use crate::mounts::{DEV, Mount};

/// One container of a sandbox. Paths are those that its programs see. A job without an image counts as one container.
#[derive(Clone, Debug)]
pub struct Container<'a> {
    pub(super) sandbox: &'a Sandbox,
    /// Its root in the job.
    pub(super) root: PathBuf,
}

impl Sandbox {
    /// [`Sandbox::new`] for a container. The mounts' targets are resolved in its image.
    ///
    /// Before starting its program, call [`Container::mount_root`] and [`Container::replace_root`]. A `Target`
    /// does that itself, once the writable layer is final.
    ///
    /// # Errors
    /// As [`Sandbox::new`], or if the layers can't be mounted.
    pub fn create_container(spec: SandboxSpec, mounts: &[Mount], layers: Layers) -> Result<Sandbox> {
        let root =
            layers.mount_provisional().map_err(|error| Error::system("mounting the image as an overlay", error))?;
        Sandbox::create_on(spec, mounts, (root, Some(layers)))
    }

    /// [`Sandbox::create_container`] for a job that has only added containers. `mounts` may configure `/dev/shm`.
    ///
    /// # Errors
    /// As [`Sandbox::new`].
    pub fn create_hub(spec: SandboxSpec, mounts: &[Mount]) -> Result<Sandbox> {
        let root = ContainerRoot::empty().map_err(|error| Error::system("mounting the job's root", error))?;
        Sandbox::create_on(spec, mounts, (root, None))
    }

    fn create_on(spec: SandboxSpec, mounts: &[Mount], root: (ContainerRoot, Option<Layers>)) -> Result<Sandbox> {
        // Init is to generate no /etc/hosts.
        let spec = SandboxSpec { addresses: Vec::new(), ..spec };
        let chooses_timer_ids = sys::process::can_choose_timer_ids();
        let sandbox = Sandbox::start(spec, mounts, None, Some(root), PidNamespace::of, chooses_timer_ids)?;
        // Init's /proc is writable and shows init, so no process of the container may ever reach it.
        sandbox
            .in_mounts(|| namespaces::detach(Path::new(PROC)))
            .map_err(|error| Error::system("unmounting init's /proc", error))?;
        Ok(sandbox)
    }

    /// The added container with this name, or the first one.
    pub fn container(&self, name: Option<&str>) -> Container<'_> {
        Container { sandbox: self, root: hub::root_of(name) }
    }

    /// Whether the sandbox is prepared for added containers. The target of its migration must be so too.
    pub fn has_hub(&self) -> bool {
        self.inside().containers.has_hub()
    }

    /// Prepares the sandbox of a container for further ones. Its programs may run meanwhile.
    ///
    /// # Errors
    /// [`Error::Init`], if the container has a file at [`crate::container::hub::DIRECTORY`].
    pub fn open_hub(&self) -> Result<()> {
        if !self.has_hub() {
            self.control.configure(&Request::OpenHub)?;
            self.inside().containers.note_hub();
        }
        Ok(())
    }

    /// Adds a container on a provisional root, as [`Sandbox::create_container`] does. Its programs run in the `cgroup`
    /// with this directory, or else in init's. `name` must be a file name that doesn't begin with a dot.
    ///
    /// # Errors
    /// If a mount fails.
    pub fn add_container(
        &self,
        name: &str,
        layers: Layers,
        mounts: &[Mount],
        cgroup: Option<&Path>,
    ) -> Result<Container<'_>> {
        let container = self.container(Some(name));
        if name.is_empty() || name.starts_with('.') || name.contains('/') || container.exists() {
            return Err(Error::Refused(format!("{name:?} can't be the name of a further container")));
        }
        self.open_hub()?;
        let (root, cpus) = (&container.root, &self.inside().cpus);
        let plan = tree::Plan { layers: &layers, mounts, hidden: &self.hidden, cgroup, cpus };
        let points = tree::build(self.init_pidfd.as_fd(), &plan)
            .and_then(|(tree, points)| self.in_mounts(|| hub::attach(&tree, root)).map(|()| points))
            .map_err(|error| Error::system(format!("mounting the files of container {name}"), error))?;
        self.inside().initial_mounts.set_points(root, points.iter().map(|point| hub::join(root, point)));
        let entry =
            ContainerEntry { layers: Some(layers), cgroup: cgroup.map(Path::to_owned), ..ContainerEntry::default() };
        self.inside().containers.insert(root.clone(), entry);
        Ok(container)
    }

    /// Unmounts the files of the added container with this name, or of the first one in a hub. It must have no
    /// processes. This does nothing if there is no such container.
    ///
    /// # Errors
    /// As umount(2).
    pub fn remove_container(&self, name: Option<&str>) -> Result<()> {
        let container = self.container(name);
        if container.exists() {
            name.map_or_else(|| self.empty_hub_root(), |_| self.in_mounts(|| hub::detach(&container.root)))
                .map_err(|error| Error::system("unmounting the container's files", error))?;
            self.inside().initial_mounts.set_points(&container.root, []);
            self.inside().containers.remove(&container.root);
        }
        Ok(())
    }

    /// Switches the hub to an empty root, with only the mounts that [`Sandbox::create_hub`] would give it.
    fn empty_hub_root(&self) -> io::Result<()> {
        let (top, dev, containers) = (Path::new("/"), Path::new(DEV), Path::new(hub::DIRECTORY));
        let mut kept = root::mount_points(self.init, top)?;
        if kept.iter().any(|place| place == dev) {
            kept.extend(root::mount_points(self.init, dev)?);
        }
        kept.retain(|place| place == containers || files::is_in_skeleton(place));
        kept.retain(|place| place != dev && place != Path::new(PROC));
        // These would move with the mounts around them.
        let mut nested = self.mount_points().iter().rev().filter(|it| kept.iter().any(|outer| it.starts_with(outer)));
        self.in_mounts(|| nested.try_for_each(|place| namespaces::detach(place)))?;
        let empty = ContainerRoot::empty()?;
        empty.visit(|| files::create_skeleton().and_then(|()| files::create_mount_point(containers, true)))?;
        empty.replace_in(self.init, top, &kept).map(drop)
    }

    /// Shows the first container the cgroup that init is in now, as the root of a read-only `/sys/fs/cgroup`. Call it
    /// before any process starts or is restored.
    ///
    /// # Errors
    /// [`Error::Init`], if the kernel lacks cgroup v2.
    pub fn mount_cgroup(&self) -> Result<()> {
        self.control.configure(&Request::MountCgroup)
    }
}

impl Container<'_> {
    /// Whether the sandbox has this container.
    pub fn exists(&self) -> bool {
        let entry = self.sandbox.inside().containers.get(&self.root);
        entry.is_some_and(|entry| entry.layers.is_some() || !self.sandbox.has_hub())
    }

    /// The PID of its main process in the caller's namespace.
    pub fn main_pid(&self) -> Option<sys::Pid> {
        let inside = self.sandbox.inside();
        inside.pids.outside(inside.containers.get(&self.root)?.main?).ok()
    }

    /// Mounts a root for this container, and writes its files and mount points.
    ///
    /// # Errors
    /// If the layers can't be mounted, or the image has a file in the way.
    pub fn mount_root(&self, layers: &Layers, start_files: &StartFiles) -> Result<ContainerRoot> {
        let prepare = |root: &ContainerRoot| {
            let places = root::mount_points(self.sandbox.init, &self.root)?;
            let places = places.iter().map(|place| self.inner(place)).filter(|place| !files::is_in_skeleton(place));
            let places = Vec::from_iter(places);
            let are_directories = self.visit(|| Ok(Vec::from_iter(places.iter().map(|place| place.is_dir()))))?;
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
    /// As pivot_root(2). The container is unusable then.
    pub fn replace_root(&self, root: ContainerRoot) -> Result<ContainerRoot> {
        root::mount_points(self.sandbox.init, &self.root)
            .and_then(|kept| root.replace_in(self.sandbox.init, &self.root, &kept))
            .map_err(|error| Error::system("switching to the container's root", error))
    }

    /// Creates the working directory where a volume or a tmpfs covers the one in the root.
    ///
    /// # Errors
    /// As mkdir(2).
    pub fn create_working_directory(&self, path: &Path) -> Result<()> {
        self.visit(|| files::create_working_directory(path))
            .map_err(|error| Error::system("creating the working directory", error))
    }

    /// Makes `/dev/console` lead to this terminal.
    ///
    /// # Errors
    /// As symlink(2).
    pub fn link_console(&self, terminal: &ExternalTerminal) -> Result<()> {
        self.visit(|| files::link_console(terminal.number()))
            .map_err(|error| Error::system("creating the console", error))
    }

    /// Runs `work` in init's mount namespace, with this container's root as its own.
    pub(super) fn visit<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let root = &self.root;
        self.sandbox.in_mounts(|| namespaces::change_root(hub::pin(root)?.as_fd()).and_then(|()| work()))
    }

    /// The container's path for one of the job that lies in it.
    pub(super) fn inner(&self, path: &Path) -> PathBuf {
        Path::new("/").join(path.strip_prefix(&self.root).unwrap_or(path))
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut ContainerEntry)) {
        self.sandbox.inside().containers.change(&self.root, change);
    }
}
