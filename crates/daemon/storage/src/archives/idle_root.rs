//! The files of a job that doesn't run, mounted as the job would see them. All functions block.
//!
//! The mounts are attached nowhere, so that not even a crash leaves one behind. A private directory is empty and
//! read-only, since its files ended with the job.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api::{ApiError, Mount, NodeSource, Source};
use cluster_addr::StoredVolume;
use daemon_node::node::handle::Reservation;
use daemon_node::node::registry::LocalJob;
use lifecycle::{Operation, Request};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use sys::namespaces::mounts::{self, Attributes};
use sys::namespaces::{self, Namespaces};

use super::session::Session;
use crate::attach::mounts::{of_alias, of_bind};
use crate::bind_files::loan;
use crate::containers::distribution;
use crate::copies::{self, records};
use crate::upkeep::own_copy;

pub struct IdleRoot {
    tree: OwnedFd,
    /// The records of the job's volumes when they were mounted, or fenced.
    pub volumes: RefCell<Vec<StoredVolume>>,
    _image: Option<images::Image>,
    /// Keeps the job from starting. It is dropped last.
    _reservation: Option<Reservation>,
}

impl IdleRoot {
    /// `action` is for messages.
    pub fn mount(
        session: &Session,
        action: &str,
        job: &LocalJob,
        container: Option<&str>,
    ) -> Result<IdleRoot, ApiError> {
        let node = &session.node;
        let reservation = session.wait(job.handle.request(Request::Begin(Operation::Update), "used for a copy"))?;
        if !job.handle.status().has_exited || job.handle.status().restart_at_ms.is_some() {
            return Err(session.failed(action, "it is starting").hint("repeat the command when it runs"));
        }
        let start = format!("start the job first: migd start {}", job.file.spec.name);
        let failed = |cause: &dyn std::fmt::Display| session.failed(action, cause).hint(&start);
        let (storage, all) = (job.storage(), session.wait(records::list(&node.store))?);
        let (mut volumes, mut sources, mut open) = (Vec::new(), Vec::new(), Vec::new());
        for mount in &storage.mounts {
            let last = match &mount.source {
                Source::Volume(last) => last,
                Source::Alias(_) => continue,
                Source::Bind(bind) => {
                    // A writable file that was copied has returned to its origin.
                    let has_it = bind.copy.is_some() && !loan::is_writable(bind)
                        || bind.copy.is_none() && bind.is_on(&node.name);
                    let source = of_bind(&node.volumes, bind).ok().filter(|_| has_it);
                    sources.push(
                        mount.with(source.ok_or_else(|| failed(&format_args!("that node has no copy of {bind}")))?),
                    );
                    continue;
                }
                _ => {
                    sources.push(mount.with(NodeSource::Tmpfs));
                    continue;
                }
            };
            // As at a start, a volume that has replaced the job's takes its place.
            let find = |is_it: &dyn Fn(&StoredVolume) -> bool| all.iter().find(|stored| is_it(stored));
            let stored = find(&|it| it.record.id == last.id).or_else(|| find(&|it| it.record.key() == last.key()));
            let absent = || failed(&format_args!("that node lacks the current copy of its volume {}", last.name()));
            let stored = stored.ok_or_else(absent)?;
            session.wait(records::refuse_if_used(&node.store, &stored.record))?;
            let copy = own_copy::describe(node, &stored.record).map_err(|error| failed(&error))?;
            copy.filter(|copy| copy.state == api::CopyStatus::Current).ok_or_else(absent)?;
            let root = node.volumes.open(&copies::location(&stored.record)).map_err(|error| failed(&error))?;
            let root = root.ok_or_else(absent)?;
            let directory = || NodeSource::Bind(stored.record.name().into());
            sources.push(mount.with(root.image().map_or_else(directory, |image| NodeSource::Ext4(image.device()))));
            volumes.push(stored.clone());
            // This keeps the loop device attached until it is mounted.
            open.push(root);
        }
        for mount in &storage.mounts {
            let Source::Alias(alias) = &mount.source else { continue };
            let source = match sources.iter().find(|first| first.target == alias.of).map(|first| &first.source) {
                Some(NodeSource::Bind(directory)) => of_alias(&directory.to_string_lossy(), alias)?,
                Some(NodeSource::Ext4(device)) => NodeSource::Ext4Part(device.clone(), alias.path.clone()),
                other => other.cloned().unwrap_or(NodeSource::Tmpfs),
            };
            sources.push(mount.with(source));
        }
        sources.retain(|mount| mount.place().0 == container);
        sources.iter_mut().for_each(|mount| mount.target = mount.place().1.to_owned());
        let image =
            storage.image_of(container).map(|image| session.wait(distribution::ensure(node, image))).transpose()?;
        let layers = image.as_ref().map(images::Image::layers).unwrap_or_default();
        let tree = sys::helper_thread::run("idle root", || assemble(&sources, layers, node.paths.root()));
        Ok(IdleRoot {
            tree: tree.map_err(|error| failed(&error))?,
            volumes: volumes.into(),
            _image: image,
            _reservation: reservation,
        })
    }

    /// A path by which this process reaches the root.
    pub fn link(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.tree.as_raw_fd()).into()
    }
}

/// Mounts everything in a namespace that ends with the calling thread, and returns a detached copy. `layers` are those
/// of a container's image, and `spare` is any directory.
fn assemble(sources: &[Mount<NodeSource>], layers: Vec<PathBuf>, spare: &Path) -> io::Result<OwnedFd> {
    namespaces::unshare_fs()?;
    namespaces::unshare(Namespaces::MOUNT)?;
    namespaces::make_mounts_slave()?;
    let (spare, mut waiting) = (File::open(spare)?, Vec::new());
    let mut root = None;
    // A mount may cover the source of a later one.
    for mount in sources {
        let covers_another = sources.iter().any(|it| it != mount && Path::new(&it.target).starts_with(&mount.target));
        let detached = match &mount.source {
            NodeSource::Ext4(device) if mount.is_root() => {
                root = Some(checkpoint::Layers::new(layers.clone(), device.clone(), mount.read_only).open()?);
                continue;
            }
            NodeSource::Ext4(device) => mounts::make("ext4", device.as_os_str().as_bytes(), b"")?,
            NodeSource::Ext4Part(device, path) => checkpoint::mount_ext4(device, Path::new(path))?,
            NodeSource::Bind(directory) => mounts::copy(File::open(directory)?.as_fd(), b"", true)?,
            _ if covers_another => continue,
            _ => mounts::make("tmpfs", b"tmpfs", b"")?,
        };
        if mount.read_only || mount.source == NodeSource::Tmpfs {
            mounts::add_attributes(detached.as_fd(), Attributes::READ_ONLY)?;
        }
        waiting.push((mount, detached));
    }
    let root = match root {
        Some(root) => mounts::attach(root.as_fd(), spare.as_fd(), b"").map(|()| root)?,
        None => File::open("/")?.into(),
    };
    waiting.sort_by_key(|(mount, _)| mount.target.len());
    for (mount, detached) in waiting {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        rustix::fs::openat2(&root, &mount.target, flags, Mode::empty(), ResolveFlags::IN_ROOT)
            .map_err(io::Error::from)
            .and_then(|place| mounts::attach(detached.as_fd(), place.as_fd(), b""))
            .map_err(|error| io::Error::new(error.kind(), format!("can't mount {}: {error}", mount.target)))?;
    }
    mounts::copy(root.as_fd(), b"", true)
}
