//! The byte ranges that change in the files of an ext4 file system, from eBPF programs on the kernel's tracepoints.
//!
//! The programs append to a queue and never delay a writer. They are detached when their descriptors close. They need
//! Linux 6.4, for `iomap_dio_complete`, and a kernel with BTF.

use std::collections::HashMap;
use std::ffi::CStr;
use std::io;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use zerocopy::{FromBytes, IntoBytes, TryFromBytes};

use crate::bpf_loader;
use crate::btf::Btf;
use crate::net::ebpf::map::RawMap;
use crate::net::ebpf::{Shared, Tracepoint};

/// The capacity of the queue, in records.
const CAPACITY: u32 = 1 << 16;
const PAGE_BYTES: u64 = 4096;
/// No folio of the page cache is larger than a huge page (`MAX_PAGECACHE_ORDER`).
const FOLIO_ORDER_MAX: u32 = 9;

/// The types of file_changes.bpf.c.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct Record {
    inode: u64,
    position: u64,
    length: u64,
    probe: u32,
    actor: u32,
}

#[derive(TryFromBytes)]
#[repr(u32)]
#[allow(dead_code, reason = "the programs construct it")]
enum Probe {
    DirtyFolio,
    DirectIoBegun,
    DirectIo,
    Truncated,
    Created,
    Zeroing,
    Shifting,
    Leasing,
}

/// The constants that hold the offsets of the kernel's members.
const MEMBERS: [&str; 10] = [
    "address_space__host",
    "file__f_inode",
    "folio__index",
    "inode__i_ino",
    "inode__i_sb",
    "inode__i_size",
    "iov_iter__data_source",
    "kiocb__ki_filp",
    "kiocb__ki_pos",
    "super_block__s_dev",
];

/// Each tracepoint, and its program.
const PROBES: [(&CStr, &str); 10] = [
    (c"iomap_dio_rw_begin", "direct_io_begun"),
    (c"iomap_dio_complete", "direct_io"),
    (c"writeback_dirty_folio", "dirty_folio"),
    (c"ext4_truncate_exit", "truncated"),
    (c"ext4_allocate_inode", "created"),
    (c"ext4_punch_hole", "zeroing"),
    (c"ext4_zero_range", "zeroing"),
    (c"ext4_collapse_range", "shifting"),
    (c"ext4_insert_range", "shifting"),
    (c"generic_add_lease", "leasing"),
];

/// An operation on a file. A range may exceed the bytes that change, and the file's size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Clean pages are becoming dirty, through write(2), a mapping or anything else. Further writes to them are
    /// reported only after they have been written back.
    Dirtying {
        /// The pages.
        range: Range<u64>,
        /// The CPU, which runs nothing else until writeback can find the pages.
        cpu: u32,
    },
    /// A thread has begun to remove or shift data with fallocate(2).
    Reallocating {
        /// The data.
        range: Range<u64>,
        /// The thread's ID in the initial PID namespace.
        thread: u32,
    },
    /// A direct write has completed, the file was truncated, or its inode was allocated.
    Changed(Range<u64>),
    /// A process is requesting a lease.
    Leasing,
}

/// Traces one ext4 file system until it is dropped.
#[derive(Debug)]
pub struct Tracepoints {
    programs: Vec<Tracepoint>,
    queue: RawMap,
    /// Counts the records that didn't fit into the queue.
    dropped: Shared<AtomicU64>,
    /// The inode and position of the direct read that each thread has begun. A completion has no direction.
    reads: HashMap<u32, (u64, u64)>,
}

impl Tracepoints {
    /// Traces the file system with this `st_dev`.
    ///
    /// # Errors
    /// If the kernel lacks BTF or a tracepoint, or is locked down; EPERM without CAP_BPF and CAP_PERFMON.
    pub fn attach(device: u64) -> io::Result<Tracepoints> {
        let dropped = Shared::new()?;
        // The kernel's dev_t has 20 bits for the minor number.
        let mut loader = bpf_loader!("file_changes").set("device", libc::major(device) << 20 | libc::minor(device));
        for (member, offset) in MEMBERS.iter().zip(offsets()?) {
            loader = loader.set(member, *offset);
        }
        let object = loader.share("dropped", &dropped).load()?;
        let programs = PROBES.iter().map(|(name, program)| Tracepoint::attach(name, object.program(program)?));
        let programs = programs.collect::<io::Result<_>>()?;
        Ok(Tracepoints { programs, queue: object.raw_map("records")?, dropped, reads: HashMap::new() })
    }

    /// Reports the operations that were traced before this call, each with its inode number.
    ///
    /// # Errors
    /// As bpf(2).
    pub fn drain(&mut self, mut report: impl FnMut(u64, Operation)) -> io::Result<()> {
        for _ in 0..CAPACITY {
            match self.queue.pop() {
                Ok(record) => decode(&record, &mut self.reads).into_iter().for_each(|it| report(record.inode, it)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Counts the operations that may have been lost so far: the queue was full, or the kernel skipped a program
    /// because it was already running on the CPU.
    ///
    /// # Errors
    /// As bpf(2).
    pub fn losses(&self) -> io::Result<u64> {
        let misses = self.programs.iter().map(Tracepoint::misses).sum::<io::Result<u64>>()?;
        Ok(self.dropped.load(Ordering::SeqCst) + misses)
    }
}

/// Returns `None` for a record that means no change.
fn decode(record: &Record, reads: &mut HashMap<u32, (u64, u64)>) -> Option<Operation> {
    let Record { inode, position, length, probe, actor } = *record;
    Some(match Probe::try_read_from_bytes(probe.as_bytes()).ok()? {
        Probe::DirectIoBegun => {
            reads.remove(&actor);
            // The length tells whether it is a write.
            if length == 0 && reads.len() < CAPACITY as usize {
                reads.insert(actor, (inode, position));
            }
            return None;
        }
        Probe::DirtyFolio => {
            // A folio is aligned to its size, so its index bounds the size, whose encoding differs between kernels.
            let pages = 1 << position.trailing_zeros().min(FOLIO_ORDER_MAX);
            let [start, end] = [position, position.saturating_add(pages)].map(|page| page.saturating_mul(PAGE_BYTES));
            Operation::Dirtying { range: start..end, cpu: actor }
        }
        // The position is behind the transferred bytes. A negative length is an error, which may follow a partial write.
        Probe::DirectIo => {
            if reads.remove(&actor) == Some((inode, position.wrapping_sub(length))) {
                return None;
            }
            Operation::Changed(position.checked_sub(length).map_or(0..u64::MAX, |start| start..position))
        }
        Probe::Truncated | Probe::Created => Operation::Changed(position..u64::MAX),
        Probe::Zeroing => Operation::Reallocating { range: position..position.saturating_add(length), thread: actor },
        Probe::Shifting => Operation::Reallocating { range: position..u64::MAX, thread: actor },
        Probe::Leasing => Operation::Leasing,
    })
}

/// The offsets of the [`MEMBERS`].
fn offsets() -> io::Result<&'static [u32]> {
    static OFFSETS: OnceLock<Vec<u32>> = OnceLock::new();
    if let Some(offsets) = OFFSETS.get() {
        return Ok(offsets);
    }
    let btf = Btf::of_kernel()?;
    let offsets = MEMBERS.iter().map(|name| Ok(btf.field(&name.replace("__", "."))?.offset() as u32));
    let offsets = offsets.collect::<io::Result<_>>()?;
    Ok(OFFSETS.get_or_init(|| offsets))
}
