//! Loop devices for disk images (loop(4)), and forced shutdown of the ext4 file system on one.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};

use crate::errno::check;

// linux/loop.h
const LOOP_CLR_FD: libc::Ioctl = 0x4c01;
const LOOP_SET_STATUS64: libc::Ioctl = 0x4c04;
const LOOP_GET_STATUS64: libc::Ioctl = 0x4c05;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LOOP_CTL_ADD: libc::Ioctl = 0x4c80;
const LOOP_CTL_REMOVE: libc::Ioctl = 0x4c81;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_DIRECT_IO: u32 = 16;
const LOOP_MAJOR: u32 = 7;
pub(super) const CONTROL: &str = "/dev/loop-control";
/// How often to retry when another process takes the free device first.
const ATTACH_ATTEMPTS: usize = 1000;

/// `struct loop_info64`.
#[repr(C)]
#[derive(Default)]
struct Info {
    device: u64,
    inode: u64,
    represented_device: u64,
    offset: u64,
    size_limit: u64,
    number: u32,
    encryption: [u32; 2],
    flags: u32,
    names_and_keys: [u64; 22],
}

/// `struct loop_config`.
#[repr(C)]
#[derive(Default)]
struct Config {
    fd: i32,
    block_size: u32,
    info: Info,
    reserved: [u64; 8],
}

impl Config {
    fn of(image: BorrowedFd<'_>, flags: u32, block_size: u32) -> Config {
        let info = Info { flags: LO_FLAGS_AUTOCLEAR | flags, ..Info::default() };
        Config { fd: image.as_raw_fd(), block_size, info, ..Config::default() }
    }
}

/// An open loop device.
#[derive(Debug)]
pub struct LoopDevice {
    file: File,
    path: PathBuf,
}

/// A loop device that has a backing file, as sysfs shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attached {
    /// The device's path.
    pub device: PathBuf,
    /// The backing file's path, which is incomplete if the file's mount has been detached.
    pub backing_file: PathBuf,
    /// Whether the device is detached automatically when its last user closes it.
    pub autoclear: bool,
}

/// Creates a device's file where the kernel doesn't, as in the `/dev` of a node that is itself a container.
fn create_node(path: &Path) -> Option<()> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").ok()?;
    let kind = mounts.lines().rev().find_map(|line| line.split_once(" /dev ")?.1.split(' ').next());
    (kind != Some("devtmpfs")).then_some(())?;
    let numbers = std::fs::read_to_string(Path::new("/sys/block").join(path.file_name()?).join("dev")).ok()?;
    let minor = numbers.trim().split_once(':')?.1.parse().ok()?;
    super::inodes::make_node(path.as_os_str(), libc::S_IFBLK, (LOOP_MAJOR, minor)).ok()
}

impl LoopDevice {
    /// Attaches an image to a free device, which is detached once this value is dropped and nothing else uses the
    /// device.
    ///
    /// # Errors
    /// As the ioctls of loop(4).
    pub fn attach(image: BorrowedFd<'_>) -> io::Result<LoopDevice> {
        LoopDevice::attach_with(&Config::of(image, 0, 0), None)
    }

    /// As [`LoopDevice::attach`], to the device with the `preferred` number if that is free. The device uses direct I/O
    /// where the image's file system supports it, so that data isn't cached twice.
    ///
    /// # Errors
    /// As the ioctls of loop(4).
    pub fn attach_direct(image: BorrowedFd<'_>, preferred: u32, block_size: u32) -> io::Result<LoopDevice> {
        LoopDevice::attach_with(&Config::of(image, LO_FLAGS_DIRECT_IO, block_size), Some(preferred))
    }

    fn attach_with(config: &Config, preferred: Option<u32>) -> io::Result<LoopDevice> {
        let control = File::open(CONTROL)?;
        let configure = |number: i64| {
            let device = LoopDevice::open(Path::new(&format!("/dev/loop{number}")))?;
            // SAFETY: the kernel reads a `loop_config`, whose layout `Config` has.
            check(unsafe { libc::ioctl(device.file.as_raw_fd(), LOOP_CONFIGURE, std::ptr::from_ref(config)) })?;
            Ok::<_, io::Error>(device)
        };
        for number in preferred.into_iter().cycle().take(ATTACH_ATTEMPTS) {
            // SAFETY: this request takes an integer. It fails if the device exists, which is fine.
            let added = check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_ADD, libc::c_ulong::from(number)) });
            let exists = added.is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists);
            match configure(number.into()) {
                Ok(device) => return Ok(device),
                // The kernel is still detaching or removing the device.
                Err(error) if exists && is_unavailable(&error) && !is_attached(number) => {
                    std::thread::sleep(std::time::Duration::from_millis(1));
                }
                Err(_) => break,
            }
        }
        for _ in 0..ATTACH_ATTEMPTS {
            // SAFETY: this request takes no argument.
            match configure(check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?) {
                // The request for a free device doesn't reserve it: another process has taken or removed it.
                Err(error) if is_unavailable(&error) => {}
                other => return other,
            }
        }
        Err(io::Error::from_raw_os_error(libc::EBUSY))
    }

    /// The device to which the file with this name, `st_dev` and `st_ino` is attached, if there is one.
    ///
    /// # Errors
    /// As open(2).
    pub fn find(name: &OsStr, inode: (u64, u64)) -> io::Result<Option<LoopDevice>> {
        for found in attached().iter().filter(|found| found.backing_file.file_name() == Some(name)) {
            match LoopDevice::open(&found.device).and_then(|device| Ok((device.backing_inode()?, device))) {
                Ok((backing, device)) if backing == inode => return Ok(Some(device)),
                // ENXIO and ENOENT mean that the device was detached after it was listed.
                Err(error) if !matches!(error.raw_os_error(), Some(libc::ENXIO | libc::ENOENT)) => return Err(error),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Opens a loop device.
    ///
    /// # Errors
    /// As open(2).
    pub fn open(path: &Path) -> io::Result<LoopDevice> {
        let open = || File::options().read(true).write(true).open(path);
        let file = match open() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && create_node(path).is_some() => open(),
            opened => opened,
        };
        Ok(LoopDevice { file: file?, path: path.to_owned() })
    }

    /// The device's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// `st_dev` and `st_ino` of the backing file.
    ///
    /// # Errors
    /// `ENXIO` when the device has no backing file.
    pub fn backing_inode(&self) -> io::Result<(u64, u64)> {
        self.info().map(|info| (info.device, info.inode))
    }

    /// Detaches the backing file as soon as nothing else uses the device.
    ///
    /// # Errors
    /// `ENXIO` when the device has no backing file.
    pub fn detach(self) -> io::Result<()> {
        // SAFETY: this request takes no argument.
        check(unsafe { libc::ioctl(self.file.as_raw_fd(), LOOP_CLR_FD) }).map(drop)
    }

    /// Shrinks the device to its first sector, so that a file system that is still mounted can no longer change the
    /// image.
    ///
    /// # Errors
    /// `ENXIO` when the device has no backing file.
    pub fn fence(&self) -> io::Result<()> {
        let info = Info { size_limit: 512, ..self.info()? };
        // SAFETY: the kernel reads a `loop_info64`, whose layout `Info` has.
        check(unsafe { libc::ioctl(self.file.as_raw_fd(), LOOP_SET_STATUS64, &raw const info) }).map(drop)
    }

    fn info(&self) -> io::Result<Info> {
        let mut info = Info::default();
        // SAFETY: the kernel writes a `loop_info64`, whose layout `Info` has.
        check(unsafe { libc::ioctl(self.file.as_raw_fd(), LOOP_GET_STATUS64, &raw mut info) })?;
        Ok(info)
    }
}

fn is_unavailable(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO | libc::ENOENT))
}

/// Whether the loop device with this number has a backing file.
#[must_use]
pub fn is_attached(number: u32) -> bool {
    fs::read(format!("/sys/block/loop{number}/loop/backing_file")).is_ok_and(|name| !name.is_empty())
}

/// `st_dev` of a file system on the loop device with this number, which need not exist.
#[must_use]
pub fn device_of(number: u32) -> u64 {
    let partitions = fs::read_to_string("/sys/module/loop/parameters/max_part").unwrap_or_default();
    libc::makedev(LOOP_MAJOR, number.saturating_mul(partitions.trim().parse::<u32>().unwrap_or(0) + 1))
}

/// Removes a loop device, so that the kernel doesn't offer it as a free one.
///
/// # Errors
/// `EBUSY` if it is attached or open, `ENODEV` if there is none.
pub fn remove(number: u32) -> io::Result<()> {
    let control = File::open(CONTROL)?;
    // SAFETY: this request takes an integer.
    check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_REMOVE, libc::c_ulong::from(number)) }).map(drop)
}

/// The machine's loop devices that have a backing file. No device is opened, so none is kept from being detached.
#[must_use]
pub fn attached() -> Vec<Attached> {
    let describe = |entry: fs::DirEntry| {
        let read = |name| fs::read_to_string(entry.path().join("loop").join(name)).ok();
        Some(Attached {
            device: Path::new("/dev").join(entry.file_name()),
            backing_file: read("backing_file")?.trim_end_matches('\n').into(),
            autoclear: read("autoclear")?.trim() == "1",
        })
    };
    fs::read_dir("/sys/block").into_iter().flatten().flatten().filter_map(describe).collect()
}

/// Shuts down the ext4 file system that contains `file`, without flushing its journal or data. All later I/O fails, and
/// the next mount recovers as after a power failure.
///
/// # Errors
/// As the `EXT4_IOC_SHUTDOWN` ioctl.
pub fn shut_down_without_sync(file: BorrowedFd<'_>) -> io::Result<()> {
    // linux/ext4.h
    const EXT4_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587d;
    const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;
    let flags = EXT4_GOING_FLAGS_NOLOGFLUSH;
    // SAFETY: the kernel reads one `u32`.
    check(unsafe { libc::ioctl(file.as_raw_fd(), EXT4_IOC_SHUTDOWN, &raw const flags) }).map(drop)
}

const _: () = assert!(size_of::<Info>() == 232 && size_of::<Config>() == 304);
