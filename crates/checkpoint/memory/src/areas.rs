//! Converts `/proc/PID/smaps` entries to areas: classifies each mapping's backing, and detects unsupported mappings.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::{fmt, fs, io};

use checkpoint_model::image::layout::{Area, AreaFlags, Backing, KernelArea, ObjectKind, Protection};
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::{Cause, UnsupportedMemory};
use sys::Pid;
use sys::file_internals::aio;
use sys::memory::vm::{self, DetailedMapping, Mapping};

use crate::files::{FileState, Files, JobFiles, KnownFiles};

/// A mapping that can't be migrated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MappingObstacle {
    /// The mapping: its addresses, and its name if it has one.
    pub what: String,
    /// The reason.
    pub why: &'static str,
}

impl fmt::Display for MappingObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what, self.why)
    }
}

/// Lists the mappings of a process that can't be migrated.
///
/// # Errors
/// `/proc/PID/smaps` can't be read.
pub fn obstacles(pid: Pid) -> io::Result<Vec<MappingObstacle>> {
    Ok(unsupported(pid)?.into_iter().map(|(what, kind)| MappingObstacle { what, why: kind.message() }).collect())
}

/// Like [`obstacles`], with typed causes. `process` is the job PID.
pub fn blockers(process: u32, pid: Pid) -> io::Result<Vec<Blocker>> {
    Ok(unsupported(pid)?.into_iter().map(|(what, kind)| Blocker::new(process, what, Cause::Memory(kind))).collect())
}

fn unsupported(pid: Pid) -> io::Result<Vec<(String, UnsupportedMemory)>> {
    let mut files = Files::new(pid, JobFiles::default(), KnownFiles::new());
    let mut obstacles = Vec::new();
    for detailed in vm::detailed_maps(pid)? {
        if let Err(NotAnArea::MappingObstacle(why)) = classify(&detailed, &mut files) {
            obstacles.push((describe(&detailed.mapping), why));
        }
    }
    Ok(obstacles)
}

pub(crate) fn describe(mapping: &Mapping) -> String {
    let mut what = format!("mapping {:x}-{:x}", mapping.start, mapping.end);
    if !mapping.name.is_empty() {
        what.push(' ');
        what.push_str(&String::from_utf8_lossy(&mapping.name));
    }
    what
}

/// Why a mapping yields no area.
#[derive(Debug)]
pub(crate) enum NotAnArea {
    /// The mapping is skipped: `[vsyscall]`, or a packet socket's ring, which is restored with its fd.
    Nothing,
    /// The mapping can't be migrated.
    MappingObstacle(UnsupportedMemory),
    /// The mapping was removed or changed during the scan.
    Vanished,
}

/// A classified mapping. A shared object hasn't been assigned its id yet.
pub(crate) struct Classified {
    pub area: Area,
    pub object: Option<FoundObject>,
}

/// A mapping of memory that becomes a [`checkpoint_model::image::layout::SharedObject`].
#[derive(Debug, Clone)]
pub(crate) struct FoundObject {
    pub kind: ObjectKind,
    pub device: (u32, u32),
    pub inode: u64,
    /// A process that maps it.
    pub pid: Pid,
    /// `/proc/PID/map_files/START-END`: opens the object itself.
    pub opener: PathBuf,
    /// The process may write to it through this mapping.
    pub writable: bool,
}

const NO_DEVICE: (u32, u32) = (0, 0);
/// The name of a mapping with `MAP_ANONYMOUS | MAP_HUGETLB`.
const ANONYMOUS_HUGE: &[u8] = b"/anon_hugepage (deleted)";

pub(crate) fn classify(detailed: &DetailedMapping, files: &mut Files) -> Result<Classified, NotAnArea> {
    let mapping = &detailed.mapping;
    let name = mapping.name.as_slice();
    let mut protection = Protection::empty();
    protection.set(Protection::READ, mapping.read);
    protection.set(Protection::WRITE, mapping.write);
    protection.set(Protection::EXECUTE, mapping.execute);
    let mut area = Area {
        start: mapping.start,
        end: mapping.end,
        protection,
        shared: mapping.shared,
        backing: Backing::Anonymous,
        flags: area_flags(detailed),
        name: anonymous_name(name).to_vec(),
        // The kernel assigns a key to execute-only mappings automatically.
        key: if mapping.read || mapping.write { u8::try_from(detailed.protection_key).unwrap_or(0) } else { 0 },
    };
    let kernel = match name {
        b"[vsyscall]" => return Err(NotAnArea::Nothing),
        _ if name.starts_with(b"socket:") && is_open_packet_socket(files.pid, mapping) => {
            return Err(NotAnArea::Nothing);
        }
        b"[vdso]" => Some(KernelArea::Vdso),
        b"[vvar]" => Some(KernelArea::Vvar),
        b"[vvar_vclock]" => Some(KernelArea::VvarClock),
        _ => None,
    };
    if let Some(kernel) = kernel {
        area.backing = Backing::Kernel(kernel);
        return Ok(Classified { area, object: None });
    }
    if mapping.is_aio_ring() && aio::is_visible() {
        area.backing = Backing::AioRing;
        return Ok(Classified { area, object: None });
    }
    if let Some(why) = obstacle(detailed) {
        return Err(NotAnArea::MappingObstacle(why));
    }
    if detailed.has(b"ht") && !mapping.shared {
        area.backing = Backing::HugePages { page_size: detailed.page_size };
        return Ok(Classified { area, object: None });
    }
    // The inode of a System V segment is its shmid, which may be 0.
    let segment_key = segment_key(mapping);
    if segment_key.is_none() && (mapping.inode == 0 || (!mapping.shared && name == b"/dev/zero")) {
        return Ok(Classified { area, object: None });
    }
    let writable = mapping.shared && detailed.has(b"mw");
    let mut device = mapping.device;
    let kind = if let Some(key) = segment_key {
        let id = i32::try_from(mapping.inode).map_err(|_| NotAnArea::Vanished)?;
        // Drop the device: its files have separate inode numbers that could collide with shmids, and no fd can refer to
        // a segment.
        device = NO_DEVICE;
        ObjectKind::SystemV { id, key }
    } else if name == b"/dev/zero (deleted)" || name == ANONYMOUS_HUGE || name.starts_with(b"[anon_shmem:") {
        ObjectKind::Anonymous
    } else if let Some(rest) = name.strip_prefix(b"/memfd:") {
        ObjectKind::Memfd(rest.strip_suffix(b" (deleted)").unwrap_or(rest).to_vec())
    } else {
        let deleted = || ObjectKind::Deleted(name.strip_suffix(b" (deleted)").unwrap_or(name).to_vec());
        match files.state(mapping).map_err(|_| NotAnArea::Vanished)? {
            FileState::Device => return Err(NotAnArea::MappingObstacle(UnsupportedMemory::Device)),
            FileState::Shm => ObjectKind::Shm,
            // Copying the content would detach the mapping from its file. A running job may be in the middle of a
            // rename.
            FileState::Unreachable if writable && files.is_paused() => {
                return Err(NotAnArea::MappingObstacle(UnsupportedMemory::NameNotFound));
            }
            FileState::Unreachable if writable => return Err(NotAnArea::Vanished),
            FileState::Deleted | FileState::Unreachable => deleted(),
            state @ (FileState::Present | FileState::Linked(_)) => {
                let path = if let FileState::Linked(path) = state { path } else { name.to_vec() };
                if writable || !files.is_copied(&path) {
                    let Mapping { offset, device, inode, .. } = *mapping;
                    area.backing = Backing::File { path, offset, device, inode, writable };
                    return Ok(Classified { area, object: None });
                }
                deleted()
            }
        }
    };
    // The tracker assigns the id later.
    area.backing = Backing::Object { id: 0, offset: mapping.offset, writable };
    let opener = files.opener(mapping);
    let object = FoundObject { kind, device, inode: mapping.inode, pid: files.pid, opener, writable };
    Ok(Classified { area, object: Some(object) })
}

fn is_open_packet_socket(pid: Pid, mapping: &Mapping) -> bool {
    let listed = fs::read_to_string(format!("/proc/{pid}/net/packet")).unwrap_or_default();
    let mut inodes = listed.lines().filter_map(|line| line.split_whitespace().last()?.parse::<u64>().ok());
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let mut links = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
    inodes.any(|inode| inode == mapping.inode) && links.any(|link| link.as_os_str().as_bytes() == mapping.name)
}

/// Detects the obstacles that are evident from the smaps entry alone.
fn obstacle(detailed: &DetailedMapping) -> Option<UnsupportedMemory> {
    let mapping = &detailed.mapping;
    let name = mapping.name.as_slice();
    if detailed.has(b"io") || detailed.has(b"pf") {
        return Some(UnsupportedMemory::Device);
    }
    if detailed.has(b"um") || detailed.has(b"ui") {
        return Some(UnsupportedMemory::Userfaultfd);
    }
    if detailed.has(b"ss") {
        return Some(UnsupportedMemory::ShadowStack);
    }
    if name.starts_with(b"/secretmem") {
        return Some(UnsupportedMemory::Secret);
    }
    if mapping.is_aio_ring() {
        return Some(UnsupportedMemory::Aio);
    }
    if name.starts_with(b"anon_inode:[io_uring]") {
        return Some(UnsupportedMemory::IoUring);
    }
    if name == b"[uprobes]" {
        return Some(UnsupportedMemory::Uprobe);
    }
    if mapping.inode != 0 && !name.starts_with(b"/") && !name.starts_with(b"[anon_shmem:") {
        return Some(UnsupportedMemory::KernelObject);
    }
    let is_nameless =
        || name == ANONYMOUS_HUGE || mapping.shared && (name.starts_with(b"/memfd:") || segment_key(mapping).is_some());
    if detailed.has(b"ht") && !is_nameless() {
        return Some(UnsupportedMemory::HugetlbFile);
    }
    None
}

/// The original key of a System V segment, if the mapping is one.
fn segment_key(mapping: &Mapping) -> Option<i32> {
    let key = mapping.name.strip_prefix(b"/SYSV")?.strip_suffix(b" (deleted)").filter(|_| mapping.shared)?;
    let key = std::str::from_utf8(key).ok().filter(|key| key.len() == 8)?;
    u32::from_str_radix(key, 16).ok().map(u32::cast_signed)
}

fn anonymous_name(name: &[u8]) -> &[u8] {
    name.strip_prefix(b"[anon:")
        .or_else(|| name.strip_prefix(b"[anon_shmem:"))
        .and_then(|rest| rest.strip_suffix(b"]"))
        .unwrap_or_default()
}

const FLAG_CODES: [(&[u8; 2], AreaFlags); 15] = [
    (b"gd", AreaFlags::GROWS_DOWN),
    (b"nr", AreaFlags::NO_RESERVE),
    (b"ac", AreaFlags::ACCOUNTED),
    (b"dp", AreaFlags::DROPPABLE),
    (b"lo", AreaFlags::LOCKED),
    (b"lf", AreaFlags::LOCKED_ON_FAULT),
    (b"dc", AreaFlags::DONT_FORK),
    (b"wf", AreaFlags::WIPE_ON_FORK),
    (b"dd", AreaFlags::DONT_DUMP),
    (b"hg", AreaFlags::HUGE_PAGE),
    (b"nh", AreaFlags::NO_HUGE_PAGE),
    (b"mg", AreaFlags::MERGEABLE),
    (b"sr", AreaFlags::SEQUENTIAL),
    (b"rr", AreaFlags::RANDOM),
    (b"sl", AreaFlags::SEALED),
];

pub(crate) fn area_flags(detailed: &DetailedMapping) -> AreaFlags {
    FLAG_CODES.iter().filter(|(code, _)| detailed.has(code)).map(|(_, flag)| *flag).collect()
}

/// Appends an area, merging it with the previous one where the kernel would. Dirty tracking splits mappings, and the
/// target shouldn't reproduce those splits.
pub(crate) fn push_merged(areas: &mut Vec<Area>, area: Area) {
    if let Some(last) = areas.last_mut()
        && last.end == area.start
        && last.protection == area.protection
        && last.flags == area.flags
        && last.name == area.name
        && last.key == area.key
        && !area.flags.contains(AreaFlags::GROWS_DOWN)
        && last.continues_as(&area)
    {
        last.end = area.end;
        return;
    }
    areas.push(area);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detailed(name: &str, flags: &str, shared: bool, inode: u64) -> DetailedMapping {
        DetailedMapping {
            mapping: Mapping {
                start: 0x1000,
                end: 0x3000,
                read: true,
                write: true,
                execute: false,
                shared,
                offset: 0,
                device: (0, 1),
                inode,
                name: name.as_bytes().to_vec(),
            },
            page_size: 4096,
            protection_key: 0,
            flags: flags.split(' ').filter_map(|code| code.as_bytes().try_into().ok()).collect(),
        }
    }

    fn own() -> Pid {
        Pid::from_raw(i32::try_from(std::process::id()).unwrap())
    }

    fn backing(detailed: &DetailedMapping) -> Result<Backing, &'static str> {
        match classify(detailed, &mut Files::new(own(), JobFiles::default(), KnownFiles::new())) {
            Ok(classified) => Ok(classified.area.backing),
            Err(NotAnArea::MappingObstacle(why)) => Err(why.message()),
            Err(other) => panic!("{other:?}"),
        }
    }

    #[test]
    fn classifies_backing_by_name_and_flags() {
        assert_eq!(backing(&detailed("[heap]", "rd wr", false, 0)), Ok(Backing::Anonymous));
        assert_eq!(backing(&detailed("/dev/zero", "rd wr", false, 5)), Ok(Backing::Anonymous));
        assert_eq!(backing(&detailed("[vdso]", "rd ex", false, 0)), Ok(Backing::Kernel(KernelArea::Vdso)));
        assert_eq!(
            backing(&detailed("/memfd:x (deleted)", "rd wr sh mw", true, 7)),
            Ok(Backing::Object { id: 0, offset: 0, writable: true })
        );
        assert_eq!(
            backing(&detailed("/memfd:x (deleted)", "rd wr", false, 7)),
            Ok(Backing::Object { id: 0, offset: 0, writable: false })
        );
    }

    #[test]
    fn reports_unsupported_mappings() {
        for (name, flags, shared) in [
            ("/dev/fb0", "rd wr io pf", true),
            ("", "rd wr um", false),
            ("", "rd wr ss", false),
            ("/secretmem (deleted)", "rd wr sh lo", true),
            ("anon_inode:[io_uring]", "rd wr sh", true),
            ("socket:[17]", "rd wr sh", true),
            ("/dev/hugepages/file", "rd wr ht", true),
            ("/memfd:huge (deleted)", "rd wr ht", false),
        ] {
            assert!(backing(&detailed(name, flags, shared, 9)).is_err(), "{name} {flags}");
        }
    }

    #[test]
    fn parses_system_v_keys() {
        let key = |name, shared| segment_key(&detailed(name, "rd wr sh", shared, 9).mapping);
        assert_eq!(key("/SYSV0098c44c (deleted)", true), Some(0x0098_c44c));
        assert_eq!(key("/SYSVffffffff (deleted)", true), Some(-1));
        assert_eq!(key("/SYSV0098c44c (deleted)", false), None);
        assert_eq!(key("/SYSV0098c44c", true), None);
        assert_eq!(key("/SYSVINIT (deleted)", true), None);
    }

    #[test]
    fn flags_become_area_flags() {
        let flags = area_flags(&detailed("", "rd wr mr mw me ac dc lo gd", false, 0));
        let expected = AreaFlags::ACCOUNTED | AreaFlags::DONT_FORK | AreaFlags::LOCKED | AreaFlags::GROWS_DOWN;
        assert_eq!(flags, expected);
    }

    #[test]
    fn own_mappings_can_be_classified() {
        assert_eq!(obstacles(own()).unwrap(), []);
    }
}
