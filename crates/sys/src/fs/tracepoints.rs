//! The byte ranges that change in the files of an ext4 file system, from eBPF programs on the kernel's tracepoints.
//!
//! The programs append to a queue and never delay a writer. They are detached when their descriptors close. They need
//! Linux 6.4, for `iomap_dio_complete`, and a kernel with BTF.

use std::collections::HashMap;
use std::ffi::CStr;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use crate::btf::Btf;
use crate::errno::check;
use crate::net::ebpf::Register::{R0, R1, R2, R3, R6, R7, R8, R10};
use crate::net::ebpf::tracepoint::{GET_CURRENT_PID_TGID, Tracepoint};
use crate::net::ebpf::{Arithmetic, Assembler, BPF_MAP_CREATE, Condition, SharedWords, bpf};

// linux/bpf.h
const BPF_MAP_LOOKUP_AND_DELETE_ELEM: libc::c_int = 21;
const BPF_MAP_TYPE_QUEUE: u32 = 22;
const BPF_PSEUDO_MAP_FD: u8 = 1;
const GET_SMP_PROCESSOR_ID: i32 = 8;
const MAP_PUSH_ELEM: i32 = 87;

/// The capacity of the queue, in records.
const CAPACITY: u32 = 1 << 16;
const PAGE_BYTES: u64 = 4096;
/// No folio of the page cache is larger than a huge page (`MAX_PAGECACHE_ORDER`).
const FOLIO_ORDER_MAX: u32 = 9;

/// The inode number, two values that depend on the [`Probe`], and the probe's index with the CPU or thread above it.
type Record = [u64; 4];

/// The arguments of a tracepoint, and their meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    /// `(folio, address_space)`
    DirtyFolio,
    /// `(kiocb, iov_iter, ...)`
    DirectIoBegun,
    /// `(kiocb, error, result)`
    DirectIo,
    /// `(inode)`
    Truncated,
    /// `(inode, ...)`
    Created,
    /// `(inode, offset, length, ...)`
    Zeroing,
    /// `(inode, offset, ...)`
    Shifting,
    /// `(inode, ...)`
    Leasing,
}

const PROBES: [(&CStr, Probe); 10] = [
    (c"iomap_dio_rw_begin", Probe::DirectIoBegun),
    (c"iomap_dio_complete", Probe::DirectIo),
    (c"writeback_dirty_folio", Probe::DirtyFolio),
    (c"ext4_truncate_exit", Probe::Truncated),
    (c"ext4_allocate_inode", Probe::Created),
    (c"ext4_punch_hole", Probe::Zeroing),
    (c"ext4_zero_range", Probe::Zeroing),
    (c"ext4_collapse_range", Probe::Shifting),
    (c"ext4_insert_range", Probe::Shifting),
    (c"generic_add_lease", Probe::Leasing),
];

/// An operation on a file. A range may exceed the bytes that change, and the file's size.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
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
    queue: OwnedFd,
    /// Counts the records that didn't fit into the queue.
    dropped: SharedWords,
    /// The inode and position of the direct read that each thread has begun. A completion has no direction.
    reads: HashMap<u32, (u64, u64)>,
}

impl Tracepoints {
    /// Traces the file system with this `st_dev`.
    ///
    /// # Errors
    /// If the kernel lacks BTF or a tracepoint, or is locked down; EPERM without CAP_BPF and CAP_PERFMON.
    pub fn attach(device: u64) -> io::Result<Tracepoints> {
        let layout = Layout::of_kernel()?;
        let queue = bpf(BPF_MAP_CREATE, &[BPF_MAP_TYPE_QUEUE, 0, size_of::<Record>() as u32, CAPACITY])?;
        let mut tracepoints =
            Tracepoints { programs: Vec::new(), queue, dropped: SharedWords::new(1)?, reads: HashMap::new() };
        for (index, (name, probe)) in (0..).zip(PROBES) {
            tracepoints.programs.push(Tracepoint::attach(name, &tracepoints.assemble(layout, device, index, probe))?);
        }
        Ok(tracepoints)
    }

    /// Reports the operations that were traced before this call, each with its inode number.
    ///
    /// # Errors
    /// As bpf(2).
    pub fn drain(&mut self, mut report: impl FnMut(u64, Operation)) -> io::Result<()> {
        for _ in 0..CAPACITY {
            let mut record = Record::default();
            let attributes = [number(&self.queue), 0, (&raw mut record).expose_provenance() as u64];
            // SAFETY: the kernel reads the attributes, and writes one value of the map, a `Record`, to `record`.
            let popped = unsafe {
                libc::syscall(
                    libc::SYS_bpf,
                    BPF_MAP_LOOKUP_AND_DELETE_ELEM,
                    &raw const attributes,
                    size_of_val(&attributes),
                )
            };
            match check(popped) {
                Ok(_) => decode(record, &mut self.reads).into_iter().for_each(|operation| report(record[0], operation)),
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
        Ok(self.dropped.words()[0].load(Ordering::SeqCst) + misses)
    }

    /// Builds a program that appends a [`Record`] if the inode is on `device`. `R6` holds the arguments, `R7` the inode.
    fn assemble(&self, layout: &Layout, device: u64, index: i32, probe: Probe) -> Assembler {
        let mut code = Assembler::new();
        code.load(R7, R6, (probe == Probe::DirtyFolio).into());
        match probe {
            Probe::DirtyFolio => code.read_kernel(R7, R7, layout.mapping_host),
            Probe::DirectIoBegun | Probe::DirectIo => {
                code.read_kernel(R7, R7, layout.kiocb_file);
                code.read_kernel(R7, R7, layout.file_inode);
            }
            _ => {}
        }
        code.read_kernel(R8, R7, layout.inode_super_block);
        code.read_kernel(R8, R8, layout.super_block_device);
        // The kernel's dev_t has 32 bits, of which 20 are the minor number.
        code.apply(Arithmetic::ShiftLeft, R8, 32);
        code.set(R1, u64::from(libc::major(device) << 20 | libc::minor(device)) << 32);
        let is_elsewhere = code.jump_if(Condition::NotEqual, R8, R1);

        code.read_kernel(R8, R7, layout.inode_number);
        code.store(R10, -4, R8);
        match probe {
            Probe::DirtyFolio | Probe::DirectIoBegun | Probe::DirectIo => {
                code.load(R8, R6, 0);
                let position = if probe == Probe::DirtyFolio { layout.folio_index } else { layout.kiocb_position };
                code.read_kernel(R8, R8, position);
            }
            Probe::Truncated => code.read_kernel(R8, R7, layout.inode_size),
            Probe::Zeroing | Probe::Shifting => code.load(R8, R6, 1),
            Probe::Created | Probe::Leasing => code.apply(Arithmetic::Set, R8, 0),
        }
        code.store(R10, -3, R8);
        if matches!(probe, Probe::DirectIo | Probe::Zeroing) {
            code.load(R8, R6, 2);
        } else if probe == Probe::DirectIoBegun {
            code.load(R8, R6, 1);
            code.read_kernel(R8, R8, layout.iterator_is_source);
        }
        code.store(R10, -2, R8);
        code.call_by_id(if probe == Probe::DirtyFolio { GET_SMP_PROCESSOR_ID } else { GET_CURRENT_PID_TGID });
        code.apply(Arithmetic::ShiftLeft, R0, 32);
        code.apply(Arithmetic::Or, R0, index);
        code.store(R10, -1, R0);

        code.set_wide(R1, BPF_PSEUDO_MAP_FD, self.queue.as_raw_fd().cast_unsigned(), 0);
        code.apply(Arithmetic::Set, R2, R10);
        code.apply(Arithmetic::Add, R2, -(size_of::<Record>() as i32));
        code.apply(Arithmetic::Set, R3, 0);
        code.call_by_id(MAP_PUSH_ELEM);
        let is_queued = code.jump_if(Condition::Equal, R0, 0);
        code.address(R1, &self.dropped, 0);
        code.apply(Arithmetic::Set, R2, 1);
        code.add_to(R1, 0, R2);
        code.patch_jumps([is_elsewhere, is_queued]);
        code.finish(0);
        code
    }
}

fn number(fd: &OwnedFd) -> u64 {
    fd.as_raw_fd().cast_unsigned().into()
}

/// Returns `None` for a record that means no change.
fn decode([inode, position, length, source]: Record, reads: &mut HashMap<u32, (u64, u64)>) -> Option<Operation> {
    let (actor, probe) = ((source >> 32) as u32, PROBES[source as u32 as usize].1);
    Some(match probe {
        Probe::DirectIoBegun => {
            reads.remove(&actor);
            // The lowest byte is `iov_iter.data_source`, which is set for a write.
            if length.to_le_bytes()[0] == 0 && reads.len() < CAPACITY as usize {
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

/// The offsets of the members that the programs read.
#[derive(Debug)]
struct Layout {
    folio_index: i32,
    mapping_host: i32,
    kiocb_file: i32,
    kiocb_position: i32,
    iterator_is_source: i32,
    file_inode: i32,
    inode_number: i32,
    inode_size: i32,
    inode_super_block: i32,
    super_block_device: i32,
}

impl Layout {
    fn of_kernel() -> io::Result<&'static Layout> {
        static LAYOUT: OnceLock<Layout> = OnceLock::new();
        if let Some(layout) = LAYOUT.get() {
            return Ok(layout);
        }
        let btf = Btf::of_kernel()?;
        let layout = Layout {
            folio_index: btf.offset("folio", "index")?,
            mapping_host: btf.offset("address_space", "host")?,
            kiocb_file: btf.offset("kiocb", "ki_filp")?,
            kiocb_position: btf.offset("kiocb", "ki_pos")?,
            iterator_is_source: btf.offset("iov_iter", "data_source")?,
            file_inode: btf.offset("file", "f_inode")?,
            inode_number: btf.offset("inode", "i_ino")?,
            inode_size: btf.offset("inode", "i_size")?,
            inode_super_block: btf.offset("inode", "i_sb")?,
            super_block_device: btf.offset("super_block", "s_dev")?,
        };
        Ok(LAYOUT.get_or_init(|| layout))
    }
}
