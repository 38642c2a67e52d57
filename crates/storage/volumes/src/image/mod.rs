//! The file system of a managed volume: an ext4 image on a loop device, which is sparse unless it is preallocated.
//!
//! Every node formats its image with the same parameters. The same hash seed gives the same directory order and
//! offsets, and ext4's `inode_goal` lets a transfer choose each inode number. The loop device keeps its number if that
//! is free on the node, which preserves `st_dev`.
//!
//! A file system that grows keeps its number of inodes per block group. So the copies of a resized volume are formatted
//! with that number, and consist of whole groups: all then have the same inode numbers.
//!
//! The daemon's mount is detached and the loop device is set to autoclear, so both disappear with their last user.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`birth_times`] | sets the birth times of its files |
//! | [`growth`] | grows its file system |
//! | [`backing`] | allocates the disk blocks that it uses or will use next |
//! | [`reservation`] | whether its disk can do that |
//! | [`reserve_loan`] | lends the copy of a full image some of ext4's reserved blocks |
//! | [`space`] | limits it to its disk's free space |
//! | [`disk`] | the usage of that disk |

pub(crate) mod backing;
pub(crate) mod birth_times;
pub(crate) mod disk;
pub(crate) mod growth;
pub(crate) mod reservation;
pub(crate) mod reserve_loan;
pub(crate) mod space;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, Mode, OFlags};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};
use sys::fs::loop_device::{self, LoopDevice};

use self::backing::{Backing, Superblock};
use self::disk::DiskUsage;
use crate::files::tree::DirHandle;

const BLOCK_BYTES: u32 = 4096;
/// Listed in full, since defaults differ between versions of e2fsprogs, and some features take an inode.
const FEATURES: &str = "none,has_journal,ext_attr,dir_index,filetype,extent,64bit,flex_bg,sparse_super,large_file,huge_file,\
    dir_nlink,extra_isize,metadata_csum";
/// The `SpaceGuard` decides which freed blocks return to the node's disk. A new file's inode tables need no zeroing.
const MOUNT_OPTIONS: &[u8] = b"nodiscard,noinit_itable";
/// The attributes of each mount in sysfs.
const TUNING: [(&str, &str); 4] = [
    // A loop device zeroes blocks by punching a hole.
    ("extent_max_zeroout_kb", "0"),
    // The guard can predict a first fit: the groups are searched in order, no request is aligned to a power of two, and
    // the search ends as soon as it may.
    ("mb_max_linear_groups", "65535"),
    ("mb_order2_req", "32"),
    ("mb_min_to_scan", "0"),
];
/// The first inode that ext4 doesn't reserve. As the `inode_goal`, it gives each new file the lowest free one.
const FIRST_INODE: u64 = 11;
/// How far from the end of the inode table temporary files are created during a transfer.
const SPARE_INODES: u64 = 1024;
/// How long another mount of an image may last, such as that of a listing or of a job that has just left.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// Serializes attaching: an image attached to two loop devices gets two superblocks, which corrupts it. It holds the
/// numbers for [`Image::remove_idle_devices`].
static ATTACHING: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());
static MOUNT_COUNT: AtomicU64 = AtomicU64::new(0);

/// The parameters of a managed volume's file system.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ImageSpec {
    /// The volume's id: 32 hexadecimal digits, which are also the UUID and the hash seed.
    pub id: String,
    /// The size of the file system in bytes.
    pub size_bytes: u64,
    /// The preferred loop device number.
    pub device: u32,
    /// Whether the image takes its whole size on the disk, and never returns any.
    #[serde(default)]
    pub preallocated: bool,
    /// The number of inodes in each block group, if the volume has been resized. Its size is then a multiple of
    /// [`ImageSpec::GROUP_BYTES`], and a smaller image grows when it is opened.
    #[serde(default)]
    pub group_inodes: Option<u32>,
}

/// Transfers encode fields by position, so only trailing ones can be omitted for earlier releases.
impl Serialize for ImageSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ImageSpec { id, size_bytes, device, preallocated, group_inodes } = self;
        let optional = if group_inodes.is_some() { 2 } else { usize::from(*preallocated) };
        let mut fields = serializer.serialize_struct("ImageSpec", 3 + optional)?;
        fields.serialize_field("id", id)?;
        fields.serialize_field("size_bytes", size_bytes)?;
        fields.serialize_field("device", device)?;
        if optional > 0 {
            fields.serialize_field("preallocated", preallocated)?;
        }
        if optional > 1 {
            fields.serialize_field("group_inodes", group_inodes)?;
        }
        fields.end()
    }
}

impl ImageSpec {
    /// The size of a block group.
    pub const GROUP_BYTES: u64 = backing::GROUP_BLOCKS * backing::BLOCK_BYTES;

    /// Specifies a sparse image.
    pub fn new(id: String, size_bytes: u64, device: u32) -> ImageSpec {
        ImageSpec { id, size_bytes, device, preallocated: false, group_inodes: None }
    }
}

/// A mounted image.
#[derive(Debug)]
pub struct Image {
    device: LoopDevice,
    /// Keeps the detached mount alive.
    mount: OwnedFd,
    /// Why the file system is smaller than specified, if it is.
    shortfall: Option<io::Error>,
}

impl Image {
    /// Formats an empty file system at `path`.
    pub(crate) fn create(path: &Path, spec: &ImageSpec) -> io::Result<()> {
        let unfinished = path.with_extension("new");
        let made = format(&unfinished, spec).and_then(|()| {
            // PostgreSQL and others refuse a data directory that isn't empty.
            let root = Image::open(&unfinished, spec)?.root(path.to_owned())?;
            root.remove(b"lost+found")?;
            rustix::fs::syncfs(&root)?;
            fs::rename(&unfinished, path)?;
            File::open(path.parent().unwrap_or(path))?.sync_all()
        });
        if made.is_err() {
            let _ = fs::remove_file(&unfinished);
        }
        made
    }

    /// Mounts the image at `path`, or shares the mount of the job that uses it. An old copy of a resized volume grows.
    /// If that fails, it can still be used and deleted, but takes no transfer.
    pub(crate) fn open(path: &Path, spec: &ImageSpec) -> io::Result<Image> {
        let _lock = growth::lock(path)?;
        let image = Image::attach(path, spec)?;
        if spec.group_inodes.is_none() || image.size_bytes()? >= spec.size_bytes {
            return Ok(image);
        }
        let shortfall = image.extend(path, spec).err().map(|error| {
            tracing::warn!(volume = spec.id, %error, "can't grow the copy of a resized volume");
            io::Error::new(error.kind(), format!("can't grow it to the volume's new size: {error}"))
        });
        Ok(Image { shortfall, ..Image::attach(path, spec)? })
    }

    /// Mounts the image at `path`, unless it is mounted or being opened.
    pub(crate) fn open_unused(path: &Path, spec: &ImageSpec) -> io::Result<Option<Image>> {
        let (file, name) = (File::open(path)?, path.file_name().unwrap_or_default());
        let found = file.metadata()?;
        if file.try_lock().is_err() || LoopDevice::find(name, (found.dev(), found.ino()))?.is_some() {
            return Ok(None);
        }
        Image::attach(path, spec).map(Some)
    }

    /// Durably grows the image at `path` to the size in `spec`, also while a job uses it. Repeating the call completes
    /// an interrupted one.
    ///
    /// # Errors
    /// `StorageFull`; `ResourceBusy` if it is in use and this process lacks `CAP_SYS_RESOURCE`; if resize2fs(8) fails.
    pub fn grow(path: &Path, spec: &ImageSpec) -> io::Result<()> {
        let _lock = growth::lock(path)?;
        Image::attach(path, spec)?.extend(path, spec)
    }

    /// The length of the image at `path`, which its file system has or is about to get, and its number of inodes in
    /// each block group.
    ///
    /// # Errors
    /// As read(2).
    pub fn measure(path: &Path) -> io::Result<(u64, u32)> {
        let file = File::open(path)?;
        Ok((file.metadata()?.len(), Superblock::read(&file)?.group_inodes.try_into().map_err(io::Error::other)?))
    }

    fn size_bytes(&self) -> io::Result<u64> {
        Ok(Superblock::read(&File::open(self.device.path())?)?.blocks * backing::BLOCK_BYTES)
    }

    /// Extends the file, and then its file system.
    fn extend(self, path: &Path, spec: &ImageSpec) -> io::Result<()> {
        let file = File::options().write(true).open(path)?;
        let (former_length, former_size) = (file.metadata()?.len(), self.size_bytes()?);
        let length = former_length.max(spec.size_bytes);
        // ext4 aborts its journal if it can't write the bitmaps of the new groups.
        let (disk, groups) = (DiskUsage::of(path)?, length.saturating_sub(former_size) / ImageSpec::GROUP_BYTES);
        if former_size < length && disk.lacks(disk.margin_bytes() + groups * 2 * backing::BLOCK_BYTES) {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        let fill = |file: &File| {
            if spec.preallocated {
                preallocate(file, path, length)?;
            }
            file.sync_all()
        };
        // The former length is restored only while the file system is certain to fit.
        let undo = |_: &io::Error| drop(file.set_len(former_length).and_then(|()| file.sync_all()));
        file.set_len(length).and_then(|()| fill(&file)).inspect_err(undo)?;
        if former_size >= length {
            return Ok(());
        }
        if growth::may_grow_mounted() {
            growth::grow_mounted(self.device.path(), path)?;
        } else {
            drop(self);
            growth::grow_copy(path).inspect_err(undo)?;
        }
        drop(file);
        MOUNT_COUNT.fetch_add(1, Ordering::Release);
        // Zeroing the new inode tables has punched holes.
        fill(&File::options().write(true).open(path)?)
    }

    fn attach(path: &Path, spec: &ImageSpec) -> io::Result<Image> {
        let backing = File::options().read(true).write(true).open(path)?;
        let inode = backing.metadata()?;
        let mut used = ATTACHING.lock().unwrap_or_else(PoisonError::into_inner);
        let device = match LoopDevice::find(path.file_name().unwrap_or_default(), (inode.dev(), inode.ino()))? {
            Some(device) => device,
            None => LoopDevice::attach_direct(backing.as_fd(), spec.device, BLOCK_BYTES)
                .map_err(|error| io::Error::other(format!("can't attach a loop device: {error}")))?,
        };
        used.extend(device.path().ends_with(format!("loop{}", spec.device)).then_some(spec.device));
        let mount = mount(device.path())?;
        MOUNT_COUNT.fetch_add(1, Ordering::Release);
        Ok(Image { device, mount, shortfall: None })
    }

    /// Removes the preferred loop devices that this process has used and that are idle now. Otherwise the kernel gives
    /// them to any program once the lower ones are in use, and their volumes can't have them again.
    pub fn remove_idle_devices() {
        let is_busy = |error: io::Error| error.kind() == io::ErrorKind::ResourceBusy;
        let numbers = ATTACHING.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for number in numbers.into_iter().filter(|number| !loop_device::is_attached(*number)) {
            let mut used = ATTACHING.lock().unwrap_or_else(PoisonError::into_inner);
            if !loop_device::remove(number).is_err_and(is_busy) {
                used.remove(&number);
            }
        }
    }

    /// Unmounts the image and its `root`, lets `edit` write to the device, and mounts both again. Returns `false` if
    /// the image stays mounted elsewhere. If it can't be mounted again, all access to `root` fails.
    pub(crate) fn edit_unmounted(
        &mut self,
        root: &mut DirHandle,
        edit: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<bool> {
        let nothing = || File::open("/dev/null").map(OwnedFd::from);
        (*root, self.mount) = (DirHandle::of(nothing()?, root.shown(&[])), nothing()?);
        let (flags, deadline) = (OFlags::RDWR | OFlags::EXCL | OFlags::CLOEXEC, Instant::now() + UNMOUNT_TIMEOUT);
        // An exclusive open fails while the device is mounted, and makes mounts fail.
        let edited = loop {
            let alone = ATTACHING.lock().unwrap_or_else(PoisonError::into_inner);
            match rustix::fs::open(self.device.path(), flags, Mode::empty()) {
                Ok(device) => break edit(&device.into()).map(|()| true),
                Err(rustix::io::Errno::BUSY) if Instant::now() < deadline => drop(alone),
                Err(rustix::io::Errno::BUSY) => break Ok(false),
                Err(error) => break Err(error.into()),
            }
            std::thread::sleep(Duration::from_millis(2));
        };
        let deadline = Instant::now() + UNMOUNT_TIMEOUT;
        self.mount = loop {
            match mount(self.device.path()) {
                // A child of another thread has the exclusive descriptor until it executes its program.
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(2));
                }
                mounted => break mounted?,
            }
        };
        MOUNT_COUNT.fetch_add(1, Ordering::Release);
        *root = self.root(root.shown(&[]))?;
        edited
    }

    /// The block device, which a job mounts in its own namespace.
    pub fn device(&self) -> PathBuf {
        self.device.path().to_owned()
    }

    pub(crate) fn root(&self, shown: PathBuf) -> io::Result<DirHandle> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(DirHandle::of(rustix::fs::openat(&self.mount, ".", flags, Mode::empty())?, shown))
    }

    pub(crate) fn inode_goal(&self) -> io::Result<InodeGoal> {
        if let Some(error) = &self.shortfall {
            return Err(io::Error::new(error.kind(), error.to_string()));
        }
        let name = self.device.path().file_name().unwrap_or_default();
        let file = File::options().write(true).open(Path::new("/sys/fs/ext4").join(name).join("inode_goal"))?;
        // The lock keeps `tune` from changing the goal.
        file.lock_shared()?;
        let spare = rustix::fs::fstatvfs(&self.mount)?.f_files.saturating_sub(SPARE_INODES);
        Ok(InodeGoal { file, spare })
    }
}

/// Chooses the inode numbers of new files. After it is dropped, they get the lowest free ones.
#[derive(Debug)]
pub(crate) struct InodeGoal {
    file: File,
    spare: u64,
}

impl InodeGoal {
    /// Requests this inode number for the next file. ext4 uses it if it is free.
    pub fn set(&self, inode: u64) -> io::Result<()> {
        self.file.write_all_at(inode.to_string().as_bytes(), 0)
    }

    /// Makes new files use inode numbers that the source is unlikely to use.
    pub fn use_spare_inodes(&self) -> io::Result<()> {
        self.set(self.spare)
    }
}

impl Drop for InodeGoal {
    fn drop(&mut self) {
        if let Err(error) = self.set(FIRST_INODE) {
            tracing::warn!(%error, "can't reset a volume's inode_goal");
        }
    }
}

/// How often this process has opened or grown an image. No job mounts an image before that.
pub(crate) fn mount_count() -> u64 {
    MOUNT_COUNT.load(Ordering::Acquire)
}

/// Makes a detached mount of an image's loop device. Later mounts, such as a job's, share its options.
pub(crate) fn mount(device: &Path) -> io::Result<OwnedFd> {
    let mount = sys::namespaces::mounts::make("ext4", device.as_os_str().as_bytes(), MOUNT_OPTIONS)?;
    tune(&Path::new("/sys/fs/ext4").join(device.file_name().unwrap_or_default()))?;
    Ok(mount)
}

/// Makes the mount with this directory in sysfs choose blocks and inodes predictably.
pub(crate) fn tune(sysfs: &Path) -> io::Result<()> {
    TUNING.iter().try_for_each(|(name, value)| fs::write(sysfs.join(name), value))?;
    // The guard backs the lowest free inodes, and the blocks that ext4 looks for from their group. A transfer holds the
    // lock while it chooses the inodes.
    let goal = File::options().write(true).open(sysfs.join("inode_goal"))?;
    if goal.try_lock().is_ok() {
        goal.write_all_at(FIRST_INODE.to_string().as_bytes(), 0)?;
    }
    Ok(())
}

fn format(path: &Path, spec: &ImageSpec) -> io::Result<()> {
    let id = &spec.id;
    if id.len() != 32 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{id:?} is not a valid volume id")));
    }
    let uuid = format!("{}-{}-{}-{}-{}", &id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]);
    let file = reservation::create(path)?;
    file.set_len(spec.size_bytes)?;
    // The journal takes its space from the start, and a node may have hundreds of images.
    let journal_mb = (spec.size_bytes >> 26).clamp(4, 32);
    let inodes = spec.group_inodes.map(|each| spec.size_bytes / ImageSpec::GROUP_BYTES * u64::from(each));
    let output = Command::new("mkfs.ext4")
        .env("PATH", growth::PATH)
        .args(inodes.map(|count| format!("-N{count}")))
        .args(["-q", "-F", "-T", "default", "-m", "0", "-I", "256", "-i", "16384", "-O", FEATURES, "-U", &uuid])
        .args(["-b", &BLOCK_BYTES.to_string(), "-J", &format!("size={journal_mb}")])
        .args(["-E", &format!("hash_seed={uuid},lazy_itable_init=1,lazy_journal_init=1,nodiscard,root_owner=0:0")])
        .arg(path)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| io::Error::other(format!("can't run mkfs.ext4 ({error}); install the package e2fsprogs")))?;
    if !output.status.success() {
        return Err(io::Error::other(format!("mkfs.ext4: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    if spec.preallocated {
        preallocate(&file, path, spec.size_bytes)?;
    }
    Backing::read(&file)?.update(&file, &file, 0)?;
    file.sync_all()
}

fn preallocate(file: &File, path: &Path, bytes: u64) -> io::Result<()> {
    /// The file systems that need no space to overwrite data: ext4, XFS and tmpfs (linux/magic.h).
    const IN_PLACE: [i64; 3] = [0xef53, 0x5846_5342, 0x0102_1994];
    if !IN_PLACE.contains(&rustix::fs::fstatfs(file)?.f_type) {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "a preallocated volume needs a disk with ext4 or XFS"));
    }
    // A failing fallocate(2) would first fill the disk for all other programs.
    let disk = DiskUsage::of(path)?;
    if disk.lacks(bytes.saturating_sub(file.metadata()?.blocks() * 512).saturating_add(disk.margin_bytes())) {
        return Err(rustix::io::Errno::NOSPC.into());
    }
    Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes)?)
}
