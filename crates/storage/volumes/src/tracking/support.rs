//! Decides whether the kernel's events report every change of a file system and of a file.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags};
use sys::memory::memfd::SharedMapping;

use super::collector::Collector;
use crate::files::status::Status;
use crate::files::tree::random_name;

/// linux/magic.h
const EXT4: i64 = 0xef53;
/// The position of `s_feature_incompat` on an ext4 device.
const FEATURES_AT: u64 = 1024 + 0x60;
/// Data that is stored in the inode dirties no page.
const FEATURE_INLINE_DATA: u32 = 0x8000;
/// In a case-insensitive directory, an event may spell a name differently than its entry.
const FEATURE_CASEFOLD: u32 = 0x2_0000;
/// `FS_JOURNAL_DATA_FL` and `FS_DAX_FL`: writeback doesn't clean all pages of the former, and the latter has none.
const UNTRACKED_FLAGS: u32 = 0x4000 | 0x200_0000;
/// The same for a whole file system.
const UNTRACKED_OPTIONS: [&str; 3] = ["data=journal", "dax", "dax=always"];
const PAGE_BYTES: usize = 4096;

/// Fails unless the file system of `directory` is ext4 with the usual features.
pub(super) fn check_file_system(directory: impl AsFd) -> io::Result<()> {
    if rustix::fs::fstatfs(&directory)?.f_type != EXT4 {
        return Err(io::Error::other("the file system is not ext4"));
    }
    let device = Status::of(directory)?.device;
    let link = fs::read_link(format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))?;
    let name = link.file_name().unwrap_or_default();
    let options = fs::read_to_string(Path::new("/proc/fs/ext4").join(name).join("options"))?;
    if let Some(option) = options.lines().find(|option| UNTRACKED_OPTIONS.contains(option)) {
        return Err(io::Error::other(format!("the file system is mounted with {option}")));
    }
    let (node, mut features) = (Path::new("/dev").join(name), [0; 4]);
    if !node.metadata().is_ok_and(|node| node.rdev() == device) {
        return Err(io::Error::other(format!("{} is not the file system's device", node.display())));
    }
    File::open(node)?.read_exact_at(&mut features, FEATURES_AT)?;
    match u32::from_le_bytes(features) & (FEATURE_INLINE_DATA | FEATURE_CASEFOLD) {
        0 => Ok(()),
        _ => Err(io::Error::other("the file system has the feature inline_data or casefold")),
    }
}

/// Whether the changes of a file on a supported file system are reported.
pub(super) fn is_plain(file: &File) -> bool {
    rustix::fs::ioctl_getflags(file).is_ok_and(|flags| flags.bits() & UNTRACKED_FLAGS == 0)
}

/// Fails unless the kernel reports each kind of change to an unnamed file, because tracepoints are not a stable
/// interface. The file is in `spare` if possible, since inotify shows it to programs that watch `tree`. Directory
/// entries are tested only there, because they would change the tree.
pub(super) fn check_kernel(spare: &Path, tree: impl AsFd) -> io::Result<()> {
    static HAS_PASSED: AtomicBool = AtomicBool::new(false);
    if !HAS_PASSED.load(Ordering::Relaxed) {
        let mut collector = Collector::default();
        match File::open(spare).and_then(|spare| check_file_system(&spare).map(|()| spare)) {
            Ok(spare) => test_content(&spare, &mut collector).and_then(|()| test_entries(&spare, &mut collector)),
            Err(_) => test_content(tree, &mut collector),
        }?;
        HAS_PASSED.store(true, Ordering::Relaxed);
    }
    Ok(())
}

fn test_content(directory: impl AsFd, collector: &mut Collector) -> io::Result<()> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(&directory, c".", flags, Mode::empty())?);
    let id = Status::of(&file)?.id();
    collector.watch(&directory)?;
    let page = |index: u64| index * PAGE_BYTES as u64;
    let mut expect = |what: &str, pages: Range<u64>| {
        let covers = |range: Range<u64>| range.start <= page(pages.start) && page(pages.end) <= range.end;
        match collector.take_finished().inodes.get(&id).is_some_and(|ranges| ranges.iter().any(covers)) {
            true => Ok(()),
            false => Err(io::Error::other(format!("the kernel doesn't report {what}"))),
        }
    };
    let buffer = vec![1; 5 * PAGE_BYTES];
    let data = &buffer[buffer.as_ptr().addr().wrapping_neg() % PAGE_BYTES..][..4 * PAGE_BYTES];
    file.write_all_at(data, page(4))?;
    expect("a write", 4..8)?;
    let mapping = SharedMapping::new(&file, page(8))?;
    for what in ["a write through a mapping", "a write through a mapping after writeback"] {
        sys::fs::extents::write_back(file.as_fd())?;
        mapping.write(page(5), &[2])?;
        expect(what, 5..6)?;
    }
    drop(mapping);
    rustix::fs::fcntl_setfl(&file, OFlags::DIRECT)?;
    for what in ["a direct write", "a direct overwrite"] {
        file.write_all_at(data, page(20))?;
        expect(what, 20..24)?;
    }
    rustix::fs::fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, page(20), page(2))?;
    expect("a new hole", 20..22)?;
    for (what, mode, pages) in [
        ("a zeroed range", FallocateFlags::ZERO_RANGE, 22..23),
        ("a collapsed range", FallocateFlags::COLLAPSE_RANGE, 12..24),
        ("an inserted range", FallocateFlags::INSERT_RANGE, 12..24),
    ] {
        match rustix::fs::fallocate(&file, mode, page(pages.start), page(1)) {
            // The file system has no extents, or clusters that are larger than a page.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::INVAL) => {}
            done => done.map_err(io::Error::from).and_then(|()| expect(what, pages))?,
        }
    }
    file.set_len(page(10))?;
    expect("a truncation", 10..24)
}

/// The collector must watch the directory's file system.
fn test_entries(directory: &File, collector: &mut Collector) -> io::Result<()> {
    let id = Status::of(directory)?.id();
    let mut reports = |names: &[&Vec<u8>]| {
        let entries = collector.take().entries;
        names.iter().all(|name| entries.contains(&(id, name.to_vec())))
    };
    let (old, new) = (random_name(".migd-test-")?, random_name(".migd-test-")?);
    rustix::fs::symlinkat(c".", directory, &old[..])?;
    let has_creation = reports(&[&old]);
    rustix::fs::renameat(directory, &old[..], directory, &new[..])?;
    let has_rename = reports(&[&old, &new]);
    rustix::fs::unlinkat(directory, &new[..], AtFlags::empty())?;
    match has_creation && has_rename && reports(&[&new]) {
        true => Ok(()),
        false => Err(io::Error::other("the kernel doesn't report changes of directory entries")),
    }
}
