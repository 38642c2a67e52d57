//! Creates the mounts that a job is configured with.
//!
//! There are two steps. [`Detached::open`] turns every source into a detached mount while init still has the node's
//! view of the file system. [`Detached::attach`] then uses only those descriptors and the job's view. Sources may
//! therefore be hidden or covered in between, which is also the point at which to switch to another root file system.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};

use sys::namespaces::mounts::{self, Attributes, Propagation};
use sys::{fd, libc, namespaces};

use crate::failure::{Failure, during};
use crate::mounts::{DEV, Mount, MountSource, TMPFS_RESERVED_INODES, TMPFS_SOURCE, TmpfsSettings, mount_ext4, tmpfs};
use crate::name_server::RESOLV_CONF;

/// Mounts of the sandbox itself, which a job's mount may not cover.
const RESERVED: [&str; 3] = ["/proc", tmpfs::PLACE, "/dev/pts"];
/// Files through which programs reach services of the node. They often are symbolic links into /run.
const NODE_SERVICES: [&str; 3] = [RESOLV_CONF, "/dev/log", "/run/systemd/journal/socket"];
/// As the kernel's MAXSYMLINKS.
const LINKS_MAX: usize = 40;

/// Owner, group and mode of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Access {
    owner: (u32, u32),
    mode: u32,
}

impl Access {
    const PLAIN: Access = Access { owner: (0, 0), mode: 0o755 };
    const TEMPORARY: Access = Access { owner: (0, 0), mode: 0o1777 };
    /// Marks a directory that was created only as a tmpfs mount point. It remains on the node, and must count as
    /// missing for the next job.
    const MOUNT_POINT: Access = Access { owner: (0, 0), mode: 0o1755 };

    fn of(path: &Path) -> Option<Access> {
        let found = fs::metadata(path).ok().filter(fs::Metadata::is_dir)?;
        let access = Access { owner: (found.uid(), found.gid()), mode: found.mode() & 0o7777 };
        (access != Access::MOUNT_POINT).then_some(access)
    }

    fn overridden(self, settings: TmpfsSettings) -> Access {
        let owner = (settings.uid.unwrap_or(self.owner.0), settings.gid.unwrap_or(self.owner.1));
        Access { owner, mode: settings.mode.unwrap_or(self.mode) }
    }

    fn apply(self, path: &Path) -> io::Result<()> {
        chown(path, Some(self.owner.0), Some(self.owner.1))?;
        fs::set_permissions(path, Permissions::from_mode(self.mode))
    }
}

/// A mount that isn't attached yet.
struct Pending {
    mount: Mount,
    tree: OwnedFd,
    is_directory: bool,
    /// Hidden directories that a bind would show, relative to its root.
    hidden: Vec<PathBuf>,
}

/// A job's detached mounts, and the other information needed from the node's view of the file system.
pub(crate) struct Detached {
    pending: Vec<Pending>,
    /// Binds that would keep [`NODE_SERVICES`] visible in a tmpfs.
    services: Vec<Pending>,
    /// The node's directories at and above the targets.
    covered: HashMap<PathBuf, Access>,
    /// Device and root of each tmpfs that is attached.
    tmpfs: Vec<(u64, OwnedFd)>,
}

impl Detached {
    /// Opens the sources. The hidden directories are hidden from the job even within a bind.
    pub fn open(mounts: &[Mount], hidden: &[PathBuf], has_name_server: bool) -> Result<Detached, Failure> {
        let open = |mount: &Mount| Pending::open(mount.clone(), hidden).map_err(during(&describe(mount)));
        let pending = mounts.iter().map(open).collect::<Result<_, _>>()?;
        let has_tmpfs = mounts.iter().any(|mount| mount.source == MountSource::Tmpfs);
        let is_used = |path: &&&str| has_tmpfs && (**path != RESOLV_CONF || !has_name_server);
        let names = NODE_SERVICES.iter().filter(is_used).flat_map(|path| link_chain(Path::new(path)));
        let names: Vec<PathBuf> = names.collect();
        // Directories are preferred: they also expose the service's other sockets, and files that it recreates.
        let shown = names.iter().filter_map(|name| name.parent()).chain(names.iter().map(PathBuf::as_path));
        let services =
            shown.filter_map(|path| Pending::open(Mount::bind(path, path).read_only(), hidden).ok()).collect();
        Ok(Detached { pending, services, covered: covered(mounts), tmpfs: Vec::new() })
    }

    /// Adds a directory whose source the caller has opened.
    pub fn add(&mut self, mount: Mount, tree: OwnedFd) {
        self.pending.push(Pending { mount, tree, is_directory: true, hidden: Vec::new() });
    }

    /// Adapts the mounts to a container's root, which init has just entered. A tmpfs on `/dev` is attached now, because
    /// the container's devices go into it.
    pub fn confine(&mut self, mounts: &[Mount]) -> io::Result<()> {
        (self.services, self.covered) = (Vec::new(), covered(mounts));
        self.pending.iter().try_for_each(|it| mounts::add_attributes(it.tree.as_fd(), Attributes::NO_DEVICES))?;
        let is_dev = |it: &Pending| it.mount.source == MountSource::Tmpfs && it.mount.target == Path::new(DEV);
        let dev = self.pending.iter().position(is_dev).map(|index| self.pending.remove(index));
        dev.map_or(Ok(()), |dev| self.attach_one(&dev, Path::new(DEV)))
    }

    /// Attaches the mounts, outer targets first. Returns the mount points with symbolic links resolved.
    pub fn attach(mut self) -> Result<Vec<PathBuf>, Failure> {
        let mut attached: Vec<(PathBuf, MountSource)> = Vec::new();
        // Each mount may change how symbolic links in the remaining targets resolve.
        while let Some((index, place)) = self.outermost() {
            let next = self.pending.remove(index);
            let source = &next.mount.source;
            let other = attached.iter().find(|(taken, _)| *taken == place).map(|(_, source)| source);
            // The job already has a tmpfs at this path; /var/tmp may be a link to /tmp, for example.
            if *source == MountSource::Tmpfs && (other == Some(source) || place == Path::new(tmpfs::PLACE)) {
                if other.is_none() {
                    configure_shm(next.mount.tmpfs).map_err(during(&describe(&next.mount)))?;
                }
                continue;
            }
            let refused = if other.is_some() {
                Some(format!("the job has another mount on {}", place.display()))
            } else {
                let reserved = RESERVED.iter().find(|reserved| Path::new(reserved).starts_with(&place));
                reserved.map(|reserved| format!("it would cover the job's own {reserved}"))
            };
            refused
                .map_or_else(|| self.attach_one(&next, &place), |why| Err(io::Error::other(why)))
                .map_err(during(&describe(&next.mount)))?;
            attached.push((place, next.mount.source));
        }
        for service in std::mem::take(&mut self.services) {
            self.keep_visible(&service).map_err(during(&describe(&service.mount)))?;
        }
        for (_, root) in &self.tmpfs {
            let top = PathBuf::from(format!("/proc/self/fd/{}", root.as_raw_fd()));
            match tmpfs::provisional::skip_to(&top, TMPFS_RESERVED_INODES) {
                Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {}
                other => other.map_err(during("preparing a tmpfs"))?,
            }
        }
        Ok(attached.into_iter().map(|(place, _)| place).collect())
    }

    fn outermost(&self) -> Option<(usize, PathBuf)> {
        let places = self.pending.iter().map(|pending| resolve(&pending.mount.target));
        places.enumerate().min_by_key(|(_, place)| place.components().count())
    }

    fn attach_one(&mut self, pending: &Pending, place: &Path) -> io::Result<()> {
        let covered = Access::of(place).or_else(|| self.covered.get(place).copied());
        self.create_mount_point(pending, place)?;
        let point = fd::open_at(None, place.as_os_str(), libc::O_PATH, 0)?;
        // The kernel's answer is EINVAL.
        match (pending.is_directory, fd::status(point.as_fd())?.file_type() == libc::S_IFDIR) {
            (true, false) => {
                return Err(io::Error::other("the target is a file, but the source is a directory or was missing"));
            }
            (false, true) => return Err(io::Error::other("the target is a directory, but the source is a file")),
            _ => {}
        }
        mounts::attach(pending.tree.as_fd(), point.as_fd(), b"")?;
        // Otherwise the node's later mounts would propagate into it, and a migration target wouldn't have them.
        mounts::set_propagation(pending.tree.as_fd(), Propagation::Private, true)?;
        for hidden in &pending.hidden {
            namespaces::hide(&place.join(hidden))?;
        }
        if pending.mount.source == MountSource::Tmpfs {
            covered.unwrap_or(Access::TEMPORARY).overridden(pending.mount.tmpfs).apply(place)?;
            self.tmpfs.push((fs::metadata(place)?.dev(), pending.tree.try_clone()?));
        }
        if pending.mount.is_read_only {
            self.create_mount_points_in(place)?;
            mounts::add_attributes(pending.tree.as_fd(), Attributes::READ_ONLY)?;
        }
        Ok(())
    }

    /// Creates the mount points that lie directly in a mount, while it is still writable.
    fn create_mount_points_in(&self, outer: &Path) -> io::Result<()> {
        let places = self.pending.iter().map(|pending| (pending, resolve(&pending.mount.target)));
        let inner: Vec<_> = places.filter(|(_, place)| place.starts_with(outer)).collect();
        let is_nested = |place: &Path| inner.iter().any(|(_, other)| place != other && place.starts_with(other));
        let mut direct = inner.iter().filter(|(_, place)| !is_nested(place));
        direct.try_for_each(|(pending, place)| self.create_mount_point(pending, place))
    }

    fn create_mount_point(&self, pending: &Pending, place: &Path) -> io::Result<()> {
        let missing: Vec<&Path> = place.ancestors().take_while(|path| !path.exists()).collect();
        for path in missing.into_iter().rev() {
            let created = if path == place && !pending.is_directory {
                File::create_new(path).map(drop)
            } else {
                let access = match pending.mount.source {
                    MountSource::Tmpfs if path == place => Access::MOUNT_POINT,
                    _ => self.covered.get(path).copied().unwrap_or(Access::PLAIN),
                };
                DirBuilder::new().mode(access.mode).create(path).and_then(|()| access.apply(path))
            };
            match created {
                // Another job has just created it.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.exists() => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Binds a service's directory or file into the tmpfs that covers it, if one does.
    fn keep_visible(&mut self, service: &Pending) -> io::Result<()> {
        let place = resolve(&service.mount.target);
        let around = place.ancestors().find_map(|path| fs::metadata(path).ok());
        let is_in_tmpfs = around.is_some_and(|around| self.tmpfs.iter().any(|(device, _)| *device == around.dev()));
        if is_in_tmpfs && place.symlink_metadata().is_err() { self.attach_one(service, &place) } else { Ok(()) }
    }
}

impl Pending {
    fn open(mount: Mount, hidden: &[PathBuf]) -> io::Result<Pending> {
        if !mount.target.is_absolute() {
            return Err(io::Error::other("the target isn't an absolute path"));
        }
        let mut hidden_inside = Vec::new();
        let tree = match &mount.source {
            MountSource::Tmpfs => {
                let tree = mounts::make("tmpfs", TMPFS_SOURCE.as_bytes(), b"")?;
                mounts::add_attributes(tree.as_fd(), attributes(mount.tmpfs))?;
                tree
            }
            MountSource::Hub(_) => return Err(io::Error::other("only an added container can share a tmpfs")),
            MountSource::Ext4(device) => mount_ext4(device, &mount.part)?,
            MountSource::Bind(source) => {
                let (opened, given) = (fd::open_at(None, source.as_os_str(), libc::O_PATH, 0)?, source);
                // Unlike a path, the descriptor can't be redirected after this check.
                if mount.refuses_links && Path::new(&fd::link_of(opened.as_fd())?) != given {
                    return Err(io::Error::other("its path leads through a symbolic link"));
                }
                let source = given.canonicalize()?;
                let inside = |hidden: PathBuf| hidden.strip_prefix(&source).map(Path::to_owned).ok();
                hidden_inside.extend(hidden.iter().filter_map(|hidden| inside(hidden.canonicalize().ok()?)));
                // A source that is a hidden directory itself was chosen on purpose.
                hidden_inside.retain(|hidden| !hidden.as_os_str().is_empty());
                mounts::copy(opened.as_fd(), b"", true)?
            }
        };
        let is_directory = fd::status(tree.as_fd())?.file_type() == libc::S_IFDIR;
        Ok(Pending { mount, tree, is_directory, hidden: hidden_inside })
    }
}

fn attributes(settings: TmpfsSettings) -> Attributes {
    let mut attributes = Attributes::NO_DEVICES;
    attributes.set(Attributes::NO_SUID, !settings.suid);
    attributes.set(Attributes::NO_EXEC, settings.no_exec);
    attributes
}

fn configure_shm(settings: TmpfsSettings) -> io::Result<()> {
    Access::TEMPORARY.overridden(settings).apply(Path::new(tmpfs::PLACE))?;
    mounts::set_attributes(File::open(tmpfs::PLACE)?.as_fd(), attributes(settings))
}

/// The directories at and above the targets.
fn covered(mounts: &[Mount]) -> HashMap<PathBuf, Access> {
    let directories = mounts.iter().flat_map(|mount| mount.target.ancestors()).map(resolve);
    directories.filter_map(|path| Access::of(&path).map(|access| (path, access))).collect()
}

/// A path, followed by each successive target if it is a symbolic link.
fn link_chain(path: &Path) -> Vec<PathBuf> {
    let next = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    std::iter::successors(Some(path.to_owned()), next).take(LINKS_MAX).collect()
}

/// Resolves symbolic links in a path whose last components may not exist yet.
fn resolve(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::from("/");
    let mut rest = path.to_owned();
    let mut links = 0;
    loop {
        let mut components = rest.components();
        let Some(first) = components.next() else { return resolved };
        let mut after = components.as_path().to_owned();
        match first {
            Component::RootDir => resolved = PathBuf::from("/"),
            Component::ParentDir => drop(resolved.pop()),
            Component::Normal(name) => match fs::read_link(resolved.join(name)) {
                Ok(link) if links < LINKS_MAX => {
                    links += 1;
                    after = link.join(after);
                }
                _ => resolved.push(name),
            },
            Component::CurDir | Component::Prefix(_) => {}
        }
        rest = after;
    }
}

fn describe(mount: &Mount) -> String {
    let target = mount.target.display();
    match &mount.source {
        MountSource::Tmpfs => format!("mounting a tmpfs on {target}"),
        MountSource::Bind(source) | MountSource::Ext4(source) | MountSource::Hub(source) => {
            format!("mounting {} on {target}", source.display())
        }
    }
}
