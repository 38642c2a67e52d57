//! Describes the mappings of an address space, without their content.
//!
//! The fields that serde skips are encoded with the whole [`Layout`], by the module `stored`.

use std::fmt;

use bitflags::bitflags;
use serde::{Deserialize, Serialize};

use crate::image::namespaces::Namespaces;
use crate::ranges::{Span, SpanSet};

/// The address spaces of a job, and the shared memory that they map. Sent in full after every change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    /// One per process that has an address space of its own.
    pub processes: Vec<ProcessLayout>,
    /// Shared memory whose content is copied. Each object is listed once, however many processes map it.
    pub objects: Vec<SharedObject>,
    /// The namespaces in which the processes must be created.
    pub namespaces: Namespaces,
    /// Zombies that have to be created along with the living processes, because of their sessions.
    pub zombies: Vec<Zombie>,
}

/// A process that has exited and hasn't been reaped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zombie {
    /// Its PID in the job.
    pub process: u32,
    /// Its parent.
    pub parent: u32,
    /// Its session.
    pub session: u32,
    /// The signal that its parent got when it exited.
    pub exit_signal: i32,
}

impl Layout {
    /// Decodes the output of `rmp_serde::to_vec_named`.
    ///
    /// # Errors
    /// If the bytes aren't a valid layout.
    pub fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, codec::Error> {
        rmp_serde::from_slice(bytes).map_err(serde::de::Error::custom)
    }
}

/// One process's address space.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessLayout {
    /// The PID in the job's namespace.
    pub process: u32,
    /// The parent's job PID; 1 is init. Parents precede their children in [`Layout::processes`].
    pub parent: u32,
    /// The session ID; 0 if it is to be taken from the offer or inherited.
    pub session: u32,
    /// The index of the controlling pseudo-terminal.
    pub terminal: Option<u32>,
    /// Its mappings, ascending.
    pub areas: Vec<Area>,
    /// Pages sent earlier that have reverted to the mapping's backing (zeros, or the file's bytes). Only the final
    /// layout lists them.
    pub discards: SpanSet,
    /// Guard pages (`MADV_GUARD_INSTALL`). Only the final layout lists them.
    pub guards: SpanSet,
    /// Whether the stub starts as a fork of its parent's stub, with the parent's memory as of the previous layout.
    /// Applies to the first layout that lists the process.
    #[serde(default)]
    pub begins_as_parent: bool,
    /// The signal that its parent gets when it exits, if that isn't SIGCHLD; 0 means no signal.
    #[serde(skip)]
    pub exit_signal: Option<i32>,
    /// The thread that forked it, unless that is its parent's main thread: its TIDs from the job's PID namespace inwards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parent_thread: Vec<u32>,
}

/// One mapping.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Area {
    /// First byte.
    pub start: u64,
    /// One past the last byte.
    pub end: u64,
    /// The access protection.
    pub protection: Protection,
    /// MAP_SHARED, as opposed to MAP_PRIVATE.
    pub shared: bool,
    /// Where its content comes from.
    pub backing: Backing,
    /// Properties set by mmap, madvise, mlock or mseal.
    pub flags: AreaFlags,
    /// Name given by `PR_SET_VMA_ANON_NAME`.
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
    /// The memory protection key (pkeys(7)); 0 is the default key.
    #[serde(default)]
    pub key: u8,
}

/// Where the content of a mapping comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backing {
    /// Zeros.
    Anonymous,
    /// Zeros, in hugetlb pages.
    HugePages {
        /// Bytes in a page.
        page_size: u64,
    },
    /// A file that the target has as well.
    File {
        /// Path in the process's mount namespace.
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
        /// Offset in the file of the first byte.
        offset: u64,
        /// `(major, minor)` of the file's device on the source. It only identifies the file, and has no meaning on the
        /// target.
        device: (u32, u32),
        /// Inode at the source.
        inode: u64,
        /// Whether the mapping is shared and its file was opened for writing, so that it may become writable.
        writable: bool,
    },
    /// Memory in a [`SharedObject`].
    Object {
        /// [`SharedObject::id`].
        id: u32,
        /// Offset in the object of the first byte.
        offset: u64,
        /// The mapping may become writable.
        writable: bool,
    },
    /// The vDSO or its data. No content is sent; the process restore maps it.
    Kernel(KernelArea),
    /// The ring of io_setup(2). No content is sent: zeros hold its place until the process is restored.
    AioRing,
}

/// The file of a [`Backing::File`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MappedFile {
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    pub device: (u32, u32),
    pub inode: u64,
}

/// Mappings that the kernel makes at execve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KernelArea {
    /// `[vdso]`: code.
    Vdso,
    /// `[vvar]`: data of the vdso.
    Vvar,
    /// `[vvar_vclock]`: the hypervisor's clock page.
    VvarClock,
}

bitflags! {
    /// PROT_READ, PROT_WRITE, PROT_EXEC, with the kernel's values.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
    pub struct Protection: u8 {
        /// PROT_READ.
        const READ = 1;
        /// PROT_WRITE.
        const WRITE = 2;
        /// PROT_EXEC.
        const EXECUTE = 4;
    }

    /// Properties of a mapping besides its protection.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
    pub struct AreaFlags: u32 {
        /// MAP_GROWSDOWN (the main stack).
        const GROWS_DOWN = 1 << 0;
        /// MAP_NORESERVE.
        const NO_RESERVE = 1 << 1;
        /// Counted against the overcommit limit (it is or once was writable).
        const ACCOUNTED = 1 << 2;
        /// MAP_DROPPABLE: the kernel may drop its content at any time, so none is sent.
        const DROPPABLE = 1 << 3;
        /// mlock.
        const LOCKED = 1 << 4;
        /// mlock2(MLOCK_ONFAULT).
        const LOCKED_ON_FAULT = 1 << 5;
        /// MADV_DONTFORK.
        const DONT_FORK = 1 << 6;
        /// MADV_WIPEONFORK.
        const WIPE_ON_FORK = 1 << 7;
        /// MADV_DONTDUMP.
        const DONT_DUMP = 1 << 8;
        /// MADV_HUGEPAGE.
        const HUGE_PAGE = 1 << 9;
        /// MADV_NOHUGEPAGE.
        const NO_HUGE_PAGE = 1 << 10;
        /// MADV_MERGEABLE.
        const MERGEABLE = 1 << 11;
        /// MADV_SEQUENTIAL.
        const SEQUENTIAL = 1 << 12;
        /// MADV_RANDOM.
        const RANDOM = 1 << 13;
        /// mseal.
        const SEALED = 1 << 14;
    }
}

/// The THP flags. madvise(2) can switch between them, but can't clear both.
const HUGE_ADVICE: AreaFlags = AreaFlags::HUGE_PAGE.union(AreaFlags::NO_HUGE_PAGE);

impl AreaFlags {
    /// Flags that only mmap(2) can set. If they change, the mapping must be recreated.
    pub const FIXED_AT_CREATION: AreaFlags =
        AreaFlags::GROWS_DOWN.union(AreaFlags::NO_RESERVE).union(AreaFlags::DROPPABLE);
}

/// Shareable memory that isn't backed by a file on the target: shared anonymous memory, memfds, deleted files, and
/// files in the job's own `/dev/shm`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedObject {
    /// The object's id. Its pages are sent under the pseudo-PID [`SharedObject::sink_process`].
    pub id: u32,
    /// The object's type on the source.
    pub kind: ObjectKind,
    /// `(major, minor)` of the device on the source. With the inode, it identifies the object. System V segments have
    /// none.
    pub device: (u32, u32),
    /// Inode at the source; the identifier of System V shared memory.
    pub inode: u64,
    /// Size in bytes.
    pub size: u64,
    /// `F_GET_SEALS` of a memfd.
    pub seals: u32,
    /// Offsets sent earlier that are now holes. Only the final layout lists them.
    pub discards: SpanSet,
    /// Set if it uses huge pages. A target without such pages uses ordinary ones.
    #[serde(skip)]
    pub huge_page_size: Option<u64>,
    /// No process mapped it when the migration began. If it is a deleted file, it is recreated on disk rather than in memory.
    #[serde(skip)]
    pub was_unmapped: bool,
    /// The size of a System V segment, if `size` is rounded up to huge pages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub segment_bytes: Option<u64>,
}

/// The first pseudo-PID that denotes a shared object.
pub const OBJECT_BASE: u32 = 1 << 31;

impl SharedObject {
    /// The value of `MemoryChunk::process` for this object's content. The chunk's address is then an offset.
    #[must_use]
    pub fn sink_process(&self) -> u32 {
        OBJECT_BASE | self.id
    }
}

/// The type of a [`SharedObject`] on the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectKind {
    /// mmap(MAP_SHARED | MAP_ANONYMOUS).
    Anonymous,
    /// memfd_create with this name.
    Memfd(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A file, deleted or replaced since, that had this path.
    Deleted(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A named or unlinked file in the job's own `/dev/shm` or tmpfs.
    Shm,
    /// System V shared memory.
    SystemV {
        /// Its identifier.
        id: i32,
        /// Its key; 0 if the segment is private or has been removed.
        key: i32,
    },
}

impl Area {
    /// The area's addresses.
    #[must_use]
    pub fn span(&self) -> Span {
        Span { start: self.start, end: self.end }
    }

    /// Whether the kernel provides this mapping (the vDSO and its data).
    #[must_use]
    pub fn is_kernel_provided(&self) -> bool {
        matches!(self.backing, Backing::Kernel(_))
    }

    /// Whether the mapping can have private pages that must be sent.
    #[must_use]
    pub fn has_own_pages(&self) -> bool {
        !self.shared && !self.is_kernel_provided() && !self.flags.contains(AreaFlags::DROPPABLE)
    }

    /// Whether an absent page reads as zeros rather than as a file's bytes.
    #[must_use]
    pub fn is_zero_when_absent(&self) -> bool {
        matches!(self.backing, Backing::Anonymous | Backing::HugePages { .. })
    }

    /// Whether `self` can become `other` without losing its content: the backing and offset are the same, so
    /// mprotect(2) and madvise(2) suffice.
    ///
    /// Flags that can't be cleared also force a new mapping, except overcommit accounting, which isn't worth resending
    /// the content. A mapping may therefore stay accounted on the target although it isn't on the source.
    #[must_use]
    pub fn continues_as(&self, other: &Area) -> bool {
        if self.shared != other.shared
            || (self.flags ^ other.flags).intersects(AreaFlags::FIXED_AT_CREATION)
            || (self.flags.intersects(HUGE_ADVICE) && !other.flags.intersects(HUGE_ADVICE))
            || self.flags.contains(AreaFlags::SEALED)
        {
            return false;
        }
        match (&self.backing, &other.backing) {
            (Backing::Anonymous, Backing::Anonymous) | (Backing::AioRing, Backing::AioRing) => true,
            (Backing::HugePages { page_size: a }, Backing::HugePages { page_size: b }) => a == b,
            (Backing::Kernel(a), Backing::Kernel(b)) => a == b && self.start == other.start,
            (
                Backing::File { path, offset, device, inode, writable },
                Backing::File { path: path2, offset: offset2, device: device2, inode: inode2, writable: writable2 },
            ) => {
                (path, device, inode, writable) == (path2, device2, inode2, writable2)
                    && offset.wrapping_sub(self.start) == offset2.wrapping_sub(other.start)
            }
            (
                Backing::Object { id, offset, writable },
                Backing::Object { id: id2, offset: offset2, writable: writable2 },
            ) => {
                (id, writable) == (id2, writable2)
                    && offset.wrapping_sub(self.start) == offset2.wrapping_sub(other.start)
            }
            _ => false,
        }
    }

    /// The part of the area in `span`, which must overlap it.
    #[must_use]
    pub fn part(&self, span: Span) -> Area {
        let mut part = self.clone();
        part.start = self.start.max(span.start);
        part.end = self.end.min(span.end);
        if let Backing::File { offset, .. } | Backing::Object { offset, .. } = &mut part.backing {
            *offset = offset.wrapping_add(part.start - self.start);
        }
        part
    }
}

impl Layout {
    /// The address space of a process.
    #[must_use]
    pub fn process(&self, process: u32) -> Option<&ProcessLayout> {
        self.processes.iter().find(|layout| layout.process == process)
    }
}

impl ProcessLayout {
    /// The addresses whose content survives the change from `self` to `next`. Both sides compute this: the source to
    /// know what to resend, and the target to know what to remap.
    #[must_use]
    pub fn kept(&self, next: &ProcessLayout) -> SpanSet {
        let mut kept = SpanSet::new();
        let (mut i, mut j) = (0, 0);
        while let (Some(old), Some(new)) = (self.areas.get(i), next.areas.get(j)) {
            if let Some(both) = old.span().overlap(new.span()).filter(|_| old.continues_as(new)) {
                kept.push(both);
            }
            if old.end < new.end {
                i += 1;
            } else {
                j += 1;
            }
        }
        kept
    }

    /// The mappings that a forked child inherits.
    #[must_use]
    pub fn forked(&self) -> ProcessLayout {
        let areas = self.areas.iter().filter(|area| !area.flags.contains(AreaFlags::DONT_FORK));
        ProcessLayout { areas: areas.cloned().collect(), ..ProcessLayout::default() }
    }

    /// The shared objects that are mapped.
    pub fn objects(&self) -> impl Iterator<Item = u32> {
        self.areas.iter().filter_map(|area| match area.backing {
            Backing::Object { id, .. } => Some(id),
            _ => None,
        })
    }

    /// The area that contains the address.
    #[must_use]
    pub fn area_at(&self, address: u64) -> Option<&Area> {
        let after = self.areas.partition_point(|area| area.end <= address);
        self.areas.get(after).filter(|area| area.start <= address)
    }

    /// Validates a layout from a peer: areas must be page-aligned, ascending, disjoint and within user space.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        const USER_END: u64 = 1 << 56;
        let mut previous_end = 0;
        self.areas.iter().all(|area| {
            let fine = area.start < area.end
                && area.start >= previous_end
                && area.end <= USER_END
                && area.start % 4096 == 0
                && area.end % 4096 == 0;
            previous_end = area.end;
            fine
        })
    }
}

impl fmt::Display for Area {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let letter = |flag, letter| if self.protection.contains(flag) { letter } else { '-' };
        write!(
            f,
            "{:x}-{:x} {}{}{}{}",
            self.start,
            self.end,
            letter(Protection::READ, 'r'),
            letter(Protection::WRITE, 'w'),
            letter(Protection::EXECUTE, 'x'),
            if self.shared { 's' } else { 'p' },
        )?;
        match &self.backing {
            Backing::Anonymous => Ok(()),
            Backing::HugePages { page_size } => write!(f, " (pages of {} kB)", page_size >> 10),
            Backing::File { path, offset, .. } => write!(f, " {}+{offset:x}", String::from_utf8_lossy(path)),
            Backing::Object { id, offset, .. } => write!(f, " (shared memory {id}+{offset:x})"),
            Backing::Kernel(area) => write!(f, " ({area:?})"),
            Backing::AioRing => f.write_str(" (AIO ring)"),
        }
    }
}
