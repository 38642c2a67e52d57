//! The kubelet's volumes, and what stands for them in the job. The kubelet's own paths have the pod's UID, and so
//! neither outlast the pod nor exist on another node.
//!
//! | volume | in the job |
//! | --- | --- |
//! | emptyDir, termination message, `/etc/hosts`, `/etc/resolv.conf` | a part of the pod's managed volume |
//! | emptyDir with `medium: Memory` | a part of a tmpfs of the first container |
//! | claim of migd's driver | its managed volume |
//! | ConfigMap, Secret, projected, downward API | a read-only bind, whose origin follows the holder and whose copies are in memory |
//! | any other | a bind of shared storage, which every node mounts at the same path |

use std::collections::BTreeMap;
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use api::{Bind, Mount, RequestedSource};
use nix::mount::{MntFlags, MsFlags};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use sys::mountinfo::{self, Line};

use super::own_files::{self, OWN, alias};
use crate::paths::claim_target;
use crate::pod_settings::PodSettings;
use crate::{CSI_DRIVER, job_root, paths};

/// The directory of a tmpfs that containers see. They can't have its root.
const MEMORY_PART: &str = "files";
/// The size of `/dev/shm` under containerd.
const SHM_BYTES: u64 = 64 << 20;
const SET_GROUP_ID: u32 = 0o2000;

/// The volumes that the kubelet has set up for a pod.
#[derive(Debug)]
pub struct Volumes {
    /// The kubelet's directory of the pod, without symbolic links.
    directory: PathBuf,
    job: String,
    /// By the names of their directories.
    all: BTreeMap<String, Volume>,
    shm_bytes: u64,
}

#[derive(Debug)]
struct Volume {
    path: PathBuf,
    kind: Kind,
}

#[derive(Debug, PartialEq, Eq)]
enum Kind {
    EmptyDir,
    Memory,
    /// With the name of the managed volume.
    Claim(String),
    Projected,
    Shared,
}

/// What a container gets for a path of the kubelet.
#[derive(Debug, PartialEq, Eq)]
pub enum Replacement {
    /// A mount.
    Mount(RequestedSource),
    /// A bind whose origin the kubelet updates.
    Projection(Bind),
    /// The file for the termination message.
    Message(RequestedSource),
}

impl Volumes {
    pub fn find(
        kubelet_root: &Path,
        pod_uid: &str,
        job: &str,
        settings: Option<&PodSettings>,
    ) -> anyhow::Result<Volumes> {
        let directory = kubelet_root.join("pods").join(pod_uid);
        let directory = directory.canonicalize().with_context(|| {
            format!("the kubelet has no {}; give its --root-dir to migd's chart", directory.display())
        })?;
        let mut all = BTreeMap::new();
        for plugin in entries(&directory.join("volumes"))? {
            for path in entries(&plugin)? {
                let (name, mount) = (file_name(&path).to_owned(), path.join("mount"));
                let (path, kind) = match file_name(&plugin).trim_start_matches("kubernetes.io~") {
                    "empty-dir" if name.starts_with("wrapped_") => continue,
                    "empty-dir" if settings.is_some_and(|it| it.in_memory.contains(&name)) => (path, Kind::Memory),
                    "empty-dir" => (path, Kind::EmptyDir),
                    "configmap" | "secret" | "projected" | "downward-api" => (path, Kind::Projected),
                    "csi" => (mount, own_handle(&path)?.map_or(Kind::Shared, Kind::Claim)),
                    _ => (path, Kind::Shared),
                };
                all.insert(name, Volume { path, kind });
            }
        }
        // A container can't size `/dev/shm`. Without settings, any emptyDir may be meant for it.
        let is_shm = |(name, volume): &(&String, &Volume)| {
            settings.map_or(volume.kind == Kind::EmptyDir, |it| it.shm.as_ref() == Some(name))
        };
        let shm_bytes =
            all.iter().filter(is_shm).filter_map(|(_, it)| tmpfs_bytes(&it.path)).max().unwrap_or(SHM_BYTES);
        Ok(Volumes { directory, job: job.to_owned(), all, shm_bytes })
    }

    /// The managed volume and the published directory of each claim.
    pub fn claims(&self) -> impl Iterator<Item = (&str, &Path)> {
        self.all
            .values()
            .filter_map(|it| if let Kind::Claim(handle) = &it.kind { Some((&**handle, &*it.path)) } else { None })
    }

    /// The mounts of the job's first container, which keep the volumes with the job while no other container runs.
    pub fn of_first_container(&self) -> Vec<Mount<RequestedSource>> {
        let managed =
            |name: &str, target| Mount::new(RequestedSource::Managed { name: name.into(), no_copy: true }, target);
        let tmpfs = |target, size_bytes| {
            let mut mount = Mount::new(RequestedSource::Tmpfs, target);
            mount.tmpfs.size_bytes = size_bytes;
            mount
        };
        let named = self.all.iter().filter_map(|(name, volume)| match &volume.kind {
            Kind::Claim(handle) => Some(managed(handle, claim_target(name))),
            Kind::Memory => Some(tmpfs(memory_target(name), tmpfs_bytes(&volume.path))),
            _ => None,
        });
        let mut shm = tmpfs("/dev/shm".to_owned(), Some(self.shm_bytes));
        shm.tmpfs.no_exec = true;
        named.chain([managed(&self.job, OWN.to_owned()), shm]).collect()
    }

    /// Gives the volumes of a new job the group and the mode that the kubelet has given their stand-ins. `first` is
    /// the PID of its first container.
    pub async fn initialize(&self, first: i32) -> anyhow::Result<()> {
        let create = |path: &Path, model: &Metadata| {
            fs::create_dir_all(path)?;
            lchown(path, Some(model.uid()), Some(model.gid()))?;
            fs::set_permissions(path, model.permissions())
        };
        for (name, volume) in &self.all {
            let (path, prepare): (_, fn(&Path, &Metadata) -> _) = match volume.kind {
                Kind::EmptyDir => (format!("{OWN}/volumes/{name}"), create),
                Kind::Memory => (format!("{}/{MEMORY_PART}", memory_target(name)), create),
                Kind::Claim(_) => (claim_target(name), apply_group),
                Kind::Projected | Kind::Shared => continue,
            };
            let model = volume.path.metadata()?;
            let prepared = job_root::visit(first, move || prepare(Path::new(&path), &model)).await;
            prepared.with_context(|| format!("can't prepare volume {name}"))?;
        }
        Ok(own_files::reset(first).await?)
    }

    /// Mounts the shared volumes where the job expects them. If two pods of the job are on one node, their mounts stack.
    pub fn mount_shared(&self) -> anyhow::Result<()> {
        for (name, volume) in self.all.iter().filter(|(_, volume)| volume.kind == Kind::Shared) {
            let place = self.shared(name);
            fs::create_dir_all(&place)?;
            nix::mount::mount(Some(&volume.path), &place, None::<&str>, MsFlags::MS_BIND, None::<&str>)
                .with_context(|| format!("can't mount volume {name} on {}", place.display()))?;
        }
        Ok(())
    }

    /// Undoes [`Volumes::mount_shared`] for a job.
    pub fn unmount_shared(job: &str) {
        let directory = shared_directory(job);
        for place in entries(&directory).unwrap_or_default() {
            // The directories stay while another pod has its mounts there.
            let _ = nix::mount::umount2(&place, MntFlags::MNT_DETACH).map(|()| fs::remove_dir(&place));
        }
        let _ = fs::remove_dir(directory);
    }

    /// What a container of this `node` gets in place of `source`.
    pub fn replace(&self, node: &str, source: &Path, is_read_only: bool) -> anyhow::Result<Replacement> {
        let inner = source.strip_prefix(&self.directory).ok().and_then(Path::to_str).unwrap_or_default();
        let (name, is_part) = match Vec::from_iter(inner.split('/'))[..] {
            ["containers", container, _] => return Ok(Replacement::Message(own_files::message(container))),
            ["volumes", _, name, ..] => (name, false),
            ["volume-subpaths", name, ..] => (name, true),
            _ => bail!("{} belongs to node {node}, and can't migrate; use another kind of volume", source.display()),
        };
        let volume = self.all.get(name).with_context(|| format!("the kubelet has not set up volume {name}"))?;
        let part = || if is_part { subpath(source, &volume.path) } else { Ok(String::new()) };
        let bind = |path: &Path| Bind::new(node, &path.to_string_lossy(), source.is_file());
        Ok(match volume.kind {
            Kind::EmptyDir => Replacement::Mount(alias(OWN, &format!("volumes/{name}/{}", part()?))),
            Kind::Memory => Replacement::Mount(alias(&memory_target(name), MEMORY_PART)),
            Kind::Claim(_) => Replacement::Mount(alias(&claim_target(name), &part()?)),
            Kind::Projected => {
                ensure!(is_read_only, "volume {name} can only be mounted read-only");
                let mut bind = bind(source);
                bind.is_volatile = true;
                // The kubelet doesn't update a subPath.
                if is_part { Replacement::Mount(RequestedSource::Bind(bind)) } else { Replacement::Projection(bind) }
            }
            Kind::Shared => {
                let mut bind = bind(&PathBuf::from_iter(self.shared(name).join(part()?).components()));
                bind.must_be_shared = true;
                Replacement::Mount(RequestedSource::Bind(bind))
            }
        })
    }

    fn shared(&self, name: &str) -> PathBuf {
        shared_directory(&self.job).join(name)
    }
}

fn memory_target(name: &str) -> String {
    format!("/memory/{name}")
}

fn tmpfs_bytes(path: &Path) -> Option<u64> {
    let found = statfs(path).ok().filter(|found| found.filesystem_type() == TMPFS_MAGIC)?;
    Some(found.blocks() * found.block_size().unsigned_abs())
}

fn shared_directory(job: &str) -> PathBuf {
    Path::new(paths::RUN).join("shared").join(job)
}

/// The handle of a CSI volume, if it is of migd's driver.
fn own_handle(directory: &Path) -> anyhow::Result<Option<String>> {
    let path = directory.join("vol_data.json");
    let json = fs::read(&path).with_context(|| format!("can't read {}", path.display()))?;
    let mut data: BTreeMap<String, String> = serde_json::from_slice(&json)?;
    Ok(data.remove("volumeHandle").filter(|_| data.get("driverName").is_some_and(|driver| driver == CSI_DRIVER)))
}

/// The path in `volume` of the file or directory that the kubelet has mounted on `source`.
fn subpath(source: &Path, volume: &Path) -> anyhow::Result<String> {
    let table = mountinfo::read("self")?;
    let (inner, outer) = (place_in_file_system(&table, source), place_in_file_system(&table, volume));
    let path = inner.as_ref().zip(outer).and_then(|(inner, outer)| inner.strip_prefix(outer).ok()?.to_str());
    Ok(path.with_context(|| format!("{} is no part of {}", source.display(), volume.display()))?.to_owned())
}

/// The path of a file from the root of its file system.
fn place_in_file_system(table: &[Line], path: &Path) -> Option<PathBuf> {
    let mounts =
        table.iter().filter_map(|it| Some((it.place.len(), it.root_path().join(path.strip_prefix(it.path()).ok()?))));
    Some(mounts.max_by_key(|(depth, _)| *depth)?.1.components().collect())
}

/// Applies the pod's fsGroup, if the kubelet has applied one to `model`. As with the policy `OnRootMismatch`, the
/// files stay as they are if the root has the group already.
fn apply_group(root: &Path, model: &Metadata) -> io::Result<()> {
    let has_group = |found: &Metadata| found.mode() & SET_GROUP_ID != 0 && found.gid() == model.gid();
    if has_group(model) && !has_group(&root.metadata()?) { give_to_group(root, model.gid()) } else { Ok(()) }
}

/// The root comes last, so that an interrupted run is repeated.
fn give_to_group(path: &Path, group: u32) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    if found.is_dir() {
        entries(path)?.iter().try_for_each(|entry| give_to_group(entry, group))?;
    }
    lchown(path, None, Some(group))?;
    let added = if found.is_dir() { SET_GROUP_ID | 0o770 } else { 0o660 };
    if found.is_symlink() { Ok(()) } else { fs::set_permissions(path, Permissions::from_mode(found.mode() | added)) }
}

/// The paths in a directory, which may be missing.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        all => all?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_subpath_is_found_in_its_file_system() {
        let table = "1 0 8:1 / / rw\n2 1 8:2 /kubelet /var/lib/kubelet rw\n3 2 8:2 /kubelet/v/my\\040data /var/lib/kubelet/s/0 rw";
        let table = mountinfo::parse(table.replace("rw", "rw - ext4 disk rw").as_bytes());
        let place = |path| place_in_file_system(&table, Path::new(path)).unwrap();
        assert_eq!(place("/var/lib/kubelet/s/0").strip_prefix(place("/var/lib/kubelet/v")), Ok(Path::new("my data")));
    }

    #[test]
    fn each_path_of_the_kubelet_gets_its_replacement() {
        let root = tempfile::tempdir().unwrap();
        let pod = root.path().canonicalize().unwrap().join("pods/uid");
        let volume = |path| pod.join(format!("volumes/kubernetes.io~{path}"));
        for path in ["empty-dir/cache", "secret/keys", "csi/pv/mount", "nfs/files"] {
            fs::create_dir_all(volume(path)).unwrap();
        }
        fs::write(volume("csi/pv/vol_data.json"), format!(r#"{{"driverName": "{CSI_DRIVER}", "volumeHandle": "db"}}"#))
            .unwrap();
        let volumes = Volumes::find(root.path(), "uid", "job", None).unwrap();
        let replace = |path| volumes.replace("a", &volume(path), true).unwrap();
        assert_eq!(replace("empty-dir/cache"), Replacement::Mount(alias("/pod", "volumes/cache")));
        assert_eq!(replace("csi/pv/mount"), Replacement::Mount(alias("/claims/pv", "")));
        assert_matches!(replace("secret/keys"), Replacement::Projection(_));
        assert_matches!(replace("nfs/files"), Replacement::Mount(RequestedSource::Bind(it)) if it.must_be_shared);
        assert!(volumes.replace("a", Path::new("/var/log"), true).unwrap_err().to_string().contains("node a"));
        let targets = Vec::from_iter(volumes.of_first_container().into_iter().map(|mount| mount.target));
        assert_eq!(targets, ["/claims/pv", "/pod", "/dev/shm"]);
    }
}
