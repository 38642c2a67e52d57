//! A job's volumes and private directories, and requests about volumes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cluster_addr::VolumeRecord;
use serde::{Deserialize, Serialize};

use crate::jobs::container::ImageRef;
use crate::jobs::mounts::{Alias, Bind, TmpfsOptions};

/// The storage that a job is to start with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageRequest {
    /// Its volumes and private directories.
    pub mounts: Vec<Mount<RequestedSource>>,
    /// See [`JobStorage::ship`].
    pub ship: bool,
    /// See [`JobStorage::close_sockets`].
    pub close_sockets: Vec<String>,
    /// If a volume's current copy is unavailable, the job may start on a stale copy of at most this age.
    pub allow_stale_ms: Option<u64>,
    /// See [`JobStorage::ignore_file_identity`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_file_identity: bool,
    /// See [`JobStorage::allow_lock_gap`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_lock_gap: bool,
    /// See [`JobStorage::image`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageRef>,
    /// See [`JobStorage::added_images`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub added_images: BTreeMap<String, ImageRef>,
    /// The read-only directories that exist on the node that got the command. They are used if the job's node lacks them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub client_directories: Vec<Bind>,
}

/// A mount in a job's mount namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount<S> {
    /// The thing to mount.
    pub source: S,
    /// The absolute path in the job.
    pub target: String,
    /// Whether the job can't write to it.
    pub read_only: bool,
    /// Its options, if it is a tmpfs.
    #[serde(default, skip_serializing_if = "TmpfsOptions::is_empty")]
    pub tmpfs: TmpfsOptions,
}

impl<S> Mount<S> {
    /// A writable mount.
    pub fn new(source: S, target: impl Into<String>) -> Self {
        Self { source, target: target.into(), read_only: false, tmpfs: TmpfsOptions::default() }
    }

    /// Whether this is a container's writable layer.
    pub fn is_root(&self) -> bool {
        self.place().1 == "/"
    }

    /// Whether this is the `/dev/shm` that all containers of the job have.
    pub fn is_shared(&self) -> bool {
        self.target == "/dev/shm"
    }

    /// The name of its added container, and its target in that or in the first one.
    pub fn place(&self) -> (Option<&str>, &str) {
        crate::jobs::added_containers::split_path(&self.target)
    }

    /// A copy of this mount with a different source.
    pub fn with<T>(&self, source: T) -> Mount<T> {
        Mount { source, target: self.target.clone(), read_only: self.read_only, tmpfs: self.tmpfs }
    }
}

/// The source of a mount, as a user names it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RequestedSource {
    /// A directory or file of the node, by its absolute path. The daemon decides whether it is a volume or a [`Bind`].
    Directory(String),
    /// A managed volume, which is created if there is none of this name.
    Managed {
        name: String,
        /// Leave a new volume empty, instead of initializing it with the files under the mount point.
        no_copy: bool,
    },
    /// The existing volume with this ID.
    Volume(String),
    /// An empty tmpfs.
    Tmpfs,
    /// A new managed volume with a random name. Only containers have these.
    Anonymous,
    /// A file or directory that stays on its node.
    Bind(Bind),
    /// Another mount of a volume.
    Alias(Alias),
}

/// The storage configuration of a job, which migrates with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStorage {
    /// Its volumes and private directories.
    pub mounts: Vec<Mount<Source>>,
    /// Whether a migration copies all files that the job has open.
    pub ship: bool,
    /// Unix sockets of services on the node. A migration closes the job's connections to them.
    pub close_sockets: Vec<String>,
    /// Whether the job migrates although files whose identity it depends on get another.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_file_identity: bool,
    /// Whether a migration may release an exclusive lock on a shared file while other processes could take it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_lock_gap: bool,
    /// Whether its restore must fail if a container's root doesn't get its reserved device number.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_root_devices: bool,
    /// In a restore: the targets of the other mounts that must have a certain `st_dev`, with that number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub needed_devices: BTreeMap<String, u64>,
    /// Whether it arrives with a record of the node's files that it has used. Release 0.5 kept none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_file_record: bool,
    /// For a job without such a record: the directories in /run that earlier migrations have found to be the job's.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub run_directories: Vec<crate::migration::FilePath>,
    /// The image of a container. The volume that is [mounted at `/`](Mount::is_root) is its writable layer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageRef>,
    /// The images of the [added containers](crate::jobs::added_containers), by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub added_images: BTreeMap<String, ImageRef>,
}

impl StorageRequest {
    /// Whether the job runs from images.
    pub fn has_images(&self) -> bool {
        self.image.is_some() || !self.added_images.is_empty()
    }
}

impl JobStorage {
    /// Whether the job runs from images.
    pub fn has_images(&self) -> bool {
        self.images().next().is_some()
    }

    /// The images of all its containers.
    pub fn images(&self) -> impl Iterator<Item = &ImageRef> {
        self.image.iter().chain(self.added_images.values())
    }

    /// The image of the added container with this name, or of the first one.
    pub fn image_of(&self, container: Option<&str>) -> Option<&ImageRef> {
        container.map_or(self.image.as_ref(), |name| self.added_images.get(name))
    }

    pub fn volumes(&self) -> impl Iterator<Item = &VolumeRecord> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            Source::Volume(volume) => Some(volume),
            Source::Tmpfs | Source::Scratch(_) | Source::Bind(_) | Source::Alias(_) => None,
        })
    }

    /// Its binds, each with its mount.
    pub fn binds(&self) -> impl Iterator<Item = (&Mount<Source>, &Bind)> {
        self.mounts
            .iter()
            .filter_map(|mount| if let Source::Bind(bind) = &mount.source { Some((mount, bind)) } else { None })
    }

    /// The volume that an alias shows.
    pub fn volume_of(&self, alias: &Alias) -> Option<&VolumeRecord> {
        let first = self.mounts.iter().find(|mount| mount.target == alias.of)?;
        if let Source::Volume(volume) = &first.source { Some(volume) } else { None }
    }

    /// The request that starts a job with the same volumes.
    pub fn to_request(&self) -> StorageRequest {
        let wanted = |mount: &Mount<Source>| match &mount.source {
            Source::Volume(volume) => Some(mount.with(RequestedSource::Volume(volume.id.clone()))),
            Source::Tmpfs => Some(mount.with(RequestedSource::Tmpfs)),
            Source::Bind(bind) => Some(mount.with(RequestedSource::Bind(bind.origin()))),
            Source::Alias(alias) => Some(mount.with(RequestedSource::Alias(alias.clone()))),
            Source::Scratch(_) => None,
        };
        let mounts = self.mounts.iter().filter_map(wanted).collect();
        let JobStorage {
            mounts: _,
            ship,
            close_sockets,
            ignore_file_identity,
            allow_lock_gap,
            needs_root_devices: _,
            needed_devices: _,
            has_file_record: _,
            run_directories: _,
            image,
            added_images,
        } = self.clone();
        StorageRequest {
            mounts,
            ship,
            close_sockets,
            allow_stale_ms: None,
            ignore_file_identity,
            allow_lock_gap,
            image,
            added_images,
            client_directories: Vec::new(),
        }
    }
}

/// The source of a running job's mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// A volume.
    Volume(VolumeRecord),
    /// A tmpfs, whose content is part of the job's image.
    Tmpfs,
    /// A scratch directory with this name, managed by the daemon. It holds the job's temporary files whose paths are
    /// already used by another program on this node.
    Scratch(String),
    /// A file or directory that stays on its node, or a copy of it.
    Bind(Bind),
    /// Another mount of a volume.
    Alias(Alias),
}

/// `storage.json` in a job's directory. A job without one has no storage of its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageFile {
    /// The storage configuration, used by the daemon.
    pub storage: JobStorage,
    /// The mounts resolved for this node, used by the shim.
    pub mounts: Vec<Mount<NodeSource>>,
    /// The directories of a container's image on this node, bottom first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<PathBuf>,
    /// The `st_dev` that is reserved for a container's root.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root_device: Option<u64>,
    /// Those two for each added container, by its name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub added_roots: BTreeMap<String, (Vec<PathBuf>, Option<u64>)>,
}

impl StorageFile {
    /// The directories of a container's image and the `st_dev` of its root. `None` selects the first container.
    pub fn root_mut(&mut self, container: Option<&str>) -> (&mut Vec<PathBuf>, &mut Option<u64>) {
        let Some(name) = container else { return (&mut self.layers, &mut self.root_device) };
        let (layers, device) = self.added_roots.entry(name.to_owned()).or_default();
        (layers, device)
    }

    /// Reads a job's `storage.json`; empty if there is none.
    ///
    /// # Errors
    /// When it exists and can't be read.
    pub fn read(job: &host::paths::JobPaths) -> std::io::Result<StorageFile> {
        match std::fs::read(job.storage()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(StorageFile::default()),
            text => crate::wire::frame::decode(&text?),
        }
    }
}

/// The source of a mount on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeSource {
    /// A directory or file.
    Bind(PathBuf),
    /// A block device.
    Ext4(PathBuf),
    /// The file or directory with this relative path on a block device.
    Ext4Part(PathBuf, String),
    /// A new tmpfs.
    Tmpfs,
    /// A directory in a tmpfs of the first container. Only an added container can have it.
    TmpfsPart(Alias),
}

/// The state of a job's files at a checkpoint. A restore requires the same state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageSnapshot {
    /// The job's storage.
    pub storage: JobStorage,
    /// A fingerprint for each of its mounts; none for a tmpfs.
    pub mounts: Vec<Option<String>>,
    /// Other files that it writes to, with their fingerprints.
    pub files: Vec<(crate::migration::FilePath, String)>,
    /// The job's definition, which names these volumes. Earlier releases saved none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub definition: Option<Box<crate::JobDefinition>>,
    /// The files whose identity the job depends on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub identities: Vec<FileIdentity>,
    /// The files in [`Bind`]s that the job uses: the index of the mount, the path in it, and a fingerprint.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bound_files: Vec<(usize, crate::migration::FilePath, String)>,
    /// In a request to restore: the checkpoint's packed `checkpoint::Offer`, whose libraries the target is to check.
    #[serde(with = "crate::wire::base64_bytes", skip_serializing_if = "Vec::is_empty")]
    pub offer: Vec<u8>,
    /// The files that the job has used outside its mounts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recorded: Option<RecordedFiles>,
}

impl StorageSnapshot {
    /// The identities that the files must really have.
    pub fn needed_identities(&self) -> impl Iterator<Item = &FileIdentity> {
        self.identities.iter().filter(|identity| !identity.is_kept)
    }
}

/// A job's record of files at a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedFiles {
    /// The node that has the files.
    pub node: String,
    /// The whole record.
    pub record: FileRecordPage,
    /// The files that the job has written last, with their mtimes in milliseconds since 1970.
    pub samples: Vec<(crate::migration::FilePath, u64)>,
}

/// The result of `migd fetch`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchReport {
    /// The job's name.
    pub job: String,
    /// Its node.
    pub from: String,
    /// The node that has got the files.
    pub to: String,
    /// The number of files outside its volumes that have changed there.
    pub files: u64,
    /// The directory volumes that have moved there.
    pub directories: Vec<String>,
    /// Those that stay with the running job.
    pub in_use: Vec<String>,
}

/// Encoded `file_record::Page`s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRecordPage(#[serde(with = "crate::wire::base64_bytes")] pub Vec<u8>);

/// Those parts of a file's identity that a job depends on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileIdentity {
    /// The index of the job's mount that has the file.
    pub mount: Option<usize>,
    /// The file's path in that mount, or else on the node.
    pub path: crate::migration::FilePath,
    /// `st_dev`.
    pub device: Option<u64>,
    /// `st_ino`.
    pub inode: Option<u64>,
    /// The birth time in milliseconds since the Unix epoch.
    pub born_ms: Option<u64>,
    /// Whether the checkpoint lets the job's processes see these numbers on any node. Release 0.5 ignores that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_kept: bool,
}

impl FileIdentity {
    /// A file of whose identity no part matters yet.
    pub fn new(mount: Option<usize>, path: PathBuf) -> Self {
        Self { mount, path: path.into(), device: None, inode: None, born_ms: None, is_kept: false }
    }
}

/// The managed volume that is to replace a directory of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeConversion {
    /// The directory, as the job sees it.
    pub directory: String,
    /// The volume's name; by default derived from those of the job and the directory.
    pub name: Option<String>,
    /// As in [`VolumeRequest::Create`].
    pub size_bytes: Option<u64>,
}

/// Requests about volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeRequest {
    /// Lists volumes. Reply: [`VolumeList`].
    List {
        /// List only this volume, given by name, path, ID or ID prefix.
        volume: Option<String>,
    },
    /// Creates a managed volume on the node that receives the request. Reply: [`VolumeList`] with the new volume.
    Create {
        name: String,
        /// The size of its file system; defaults to the size of the node's disk.
        size_bytes: Option<u64>,
    },
    /// Grows a managed volume. Reply: [`VolumeList`] with the volume, without its copies.
    Resize {
        /// As in [`VolumeRequest::List`].
        volume: String,
        /// The least size of its file system.
        size_bytes: u64,
    },
    /// Removes a volume. Reply: [`VolumeList`] with the volume and the deleted copies.
    Remove {
        /// As in [`VolumeRequest::List`].
        volume: String,
    },
    /// Deletes stale copies. Reply: [`VolumeList`] with the deleted copies.
    Prune {
        /// As in [`VolumeRequest::List`].
        volume: Option<String>,
        /// Whether to delete diverged copies of managed volumes too.
        diverged: bool,
    },
    /// Replies as a removal or a prune would, and changes nothing.
    DryRun(Box<VolumeRequest>),
    /// Lets a removal delete a job's volume or a last copy, or a prune empty directories that migd didn't create.
    Force(Box<VolumeRequest>),
    /// Makes a new volume take its whole size on the disk.
    Preallocate(Box<VolumeRequest>),
}

/// Volumes with their copies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeList {
    pub volumes: Vec<VolumeView>,
    /// Failures that make the result incomplete, one sentence each.
    pub warnings: Vec<String>,
}

/// A volume in listings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeView {
    /// Its name, or its path.
    pub name: String,
    pub id: String,
    /// Whether migd manages it.
    pub managed: bool,
    /// The size of a managed volume's file system.
    pub size_bytes: Option<u64>,
    /// Whether each copy takes that size on its disk.
    #[serde(default)]
    pub preallocated: bool,
    /// The node with the current copy.
    pub node: String,
    /// Other nodes that see that copy through shared storage.
    pub shared_with: Vec<String>,
    /// The name of the job that uses it.
    pub job: Option<String>,
    /// The names of the jobs that have it, in any state.
    #[serde(default)]
    pub jobs: Vec<String>,
    /// When it was created, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Its copies on the nodes that respond.
    pub copies: Vec<CopyView>,
}

/// A copy of a volume on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyView {
    pub node: String,
    pub state: CopyStatus,
    /// The directory or the image on that node.
    pub path: String,
    /// When it was last known to be current, in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
    /// Whether a running job keeps it as its standby copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// While it moves without a job: the target node, and the bytes sent so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sending: Option<(String, u64)>,
    /// Whether another program has changed it. It then has no age.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub altered: bool,
}

impl CopyView {
    /// Describes the copy at `path` on `node`.
    pub fn new(node: String, state: CopyStatus, path: String, since_ms: Option<u64>) -> Self {
        Self { node, state, path, since_ms, standby: false, sending: None, altered: false }
    }
}

/// The state of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyStatus {
    /// The copy that jobs use.
    Current,
    /// Consistent, but out of date.
    Stale,
    /// Left by a transfer that didn't finish, or being written by one.
    Partial,
    /// It has changes that the current copy lacks.
    Diverged,
}

impl std::fmt::Display for CopyStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            CopyStatus::Current => "current",
            CopyStatus::Stale => "stale",
            CopyStatus::Partial => "partial",
            CopyStatus::Diverged => "diverged",
        })
    }
}
