//! Reads the flags of a process's mappings from the kernel's `struct vm_area_struct`, with an eBPF iterator.
//!
//! The only other source is smaps, which walks every page table: it takes 20 ms per GB, and 10 µs per mapping. The flags
//! aren't a stable interface, so the first reader compares them with smaps for mappings of its own.

use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;
use std::{fmt, ptr};

use crate::btf::Btf;
use crate::memory::vm::{self, DetailedMapping, Mapping};
use crate::memory::zero_copy::PAGE;
use crate::net::ebpf::Program;
use crate::{Pid, bpf_loader};

/// The bits of `vm_flags` (linux/mm.h) that matter for a migration, with their codes in smaps.
#[rustfmt::skip]
const CODES: [(u32, [u8; 2]); 21] = [
    (5, *b"mw"), (8, *b"gd"), (9, *b"um"), (10, *b"pf"), (13, *b"lo"), (14, *b"io"), (15, *b"sr"), (16, *b"rr"),
    (17, *b"dc"), (19, *b"lf"), (20, *b"ac"), (21, *b"nr"), (22, *b"ht"), (25, *b"wf"), (26, *b"dd"), (29, *b"hg"),
    (30, *b"nh"), (31, *b"mg"), (40, *b"dp"),
    // The seal has moved between releases.
    (42, *b"sl"), (63, *b"sl"),
];
/// The four bits of the protection key begin here. The meaning of higher bits depends on the release.
const KEY_SHIFT: u32 = 32;
const KEY_MASK: u64 = 0xf;

/// One mapping.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Vma {
    pub start: u64,
    pub end: u64,
    flags: u64,
    /// A kernel address, which is never shown.
    anon_vma: u64,
}

impl fmt::Debug for Vma {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Vma({:x}-{:x}, {:#x})", self.start, self.end, self.flags)
    }
}

impl Vma {
    /// Whether both have the same reverse map of private pages, as the parts of a split mapping do.
    pub fn shares_anon_vma(&self, other: &Vma) -> bool {
        self.anon_vma != 0 && self.anon_vma == other.anon_vma
    }

    /// The smaps entry of a mapping of the process `pid` that has these flags. It has only the codes in `CODES`.
    ///
    /// # Errors
    /// If the mapping has huge pages, and no longer exists.
    pub fn describe(&self, pid: Pid, mapping: Mapping) -> io::Result<DetailedMapping> {
        let flags = Vec::from_iter(CODES.iter().filter(|(bit, _)| self.flags >> bit & 1 == 1).map(|(_, code)| *code));
        let page_size = if flags.contains(b"ht") {
            std::fs::metadata(format!("/proc/{pid}/map_files/{:x}-{:x}", self.start, self.end))?.blksize()
        } else {
            PAGE as u64
        };
        Ok(DetailedMapping { mapping, page_size, protection_key: (self.flags >> KEY_SHIFT & KEY_MASK) as u32, flags })
    }
}

/// See the module documentation.
#[derive(Debug)]
pub struct Reader(Program);

impl Reader {
    /// Loads the program and tests it.
    ///
    /// # Errors
    /// If the kernel lacks BTF, is locked down or has unknown flags; EPERM without CAP_BPF and CAP_PERFMON.
    pub fn new() -> io::Result<Reader> {
        static AGREES: OnceLock<bool> = OnceLock::new();
        let btf = Btf::of_kernel()?;
        let mut offsets = [0; 4];
        for (offset, member) in offsets.iter_mut().zip(["vm_start", "vm_end", "vm_flags", "anon_vma"]) {
            *offset = btf.offset("vm_area_struct", member)?;
        }
        let object = bpf_loader!("vma_iterator").set("offsets", offsets).load()?;
        let reader = Reader(object.iterator("mappings", btf.function("bpf_iter_task_vma")?)?);
        if *AGREES.get_or_init(|| reader.agrees_with_smaps().unwrap_or(false)) { Ok(reader) } else { Err(unknown()) }
    }

    /// The mappings of a thread, in ascending order. The list is exact only while its process is stopped.
    ///
    /// # Errors
    /// If the thread has exited, or a mapping has a flag that only smaps can name.
    pub fn read(&self, thread: Pid) -> io::Result<Vec<Vma>> {
        let known = CODES.iter().fold(KEY_MASK << KEY_SHIFT, |known, (bit, _)| known | 1 << bit);
        // This is the size of the kernel's buffer, so a read returns whole records.
        let (mut output, mut buffer, mut all) = (self.0.iterate_thread(thread)?, [0; 32 << 10], Vec::<Vma>::new());
        while let length @ 1.. = output.read(&mut buffer)? {
            for record in buffer[..length].as_chunks().0.as_chunks::<4>().0 {
                let [start, end, flags, anon_vma] = record.map(u64::from_ne_bytes);
                // After the last of several buffers, the kernel repeats that one forever.
                if all.last().is_some_and(|last| end < last.end || (start, end) == (last.start, last.end)) {
                    return Ok(all);
                }
                if (flags & !known) >> KEY_SHIFT != 0 {
                    return Err(unknown());
                }
                all.push(Vma { start, end, flags: flags & known, anon_vma });
            }
        }
        if all.is_empty() { Err(unknown()) } else { Ok(all) }
    }

    fn agrees_with_smaps(&self) -> io::Result<bool> {
        let (samples, pid) = (map_samples(), Pid::this());
        let (read, listed) = (self.read(pid)?, vm::detailed_maps(pid)?);
        let agrees = |address: &u64| {
            let listed = listed.iter().find(|own| (own.mapping.start..own.mapping.end).contains(address))?;
            let read = read.iter().find(|own| (own.start..own.end).contains(address))?;
            let read = read.describe(pid, listed.mapping.clone()).ok()?;
            let has_same_codes = CODES.iter().all(|(_, code)| read.has(code) == listed.has(code));
            Some(has_same_codes && read.protection_key == listed.protection_key)
        };
        Ok(!samples.is_empty() && samples.iter().all(|address| agrees(address) == Some(true)))
    }
}

/// Permanently maps a few unused pages with unusual flags, as far as the kernel has those, and returns their addresses.
fn map_samples() -> Vec<u64> {
    const MAP_DROPPABLE: i32 = 0x08;
    // An execute-only mapping gets a protection key.
    let samples = [
        (libc::PROT_NONE, libc::MAP_PRIVATE | libc::MAP_NORESERVE | libc::MAP_LOCKED, libc::MADV_DONTDUMP),
        (libc::PROT_READ, MAP_DROPPABLE, libc::MADV_RANDOM),
        (libc::PROT_EXEC, libc::MAP_PRIVATE, libc::MADV_WIPEONFORK),
    ];
    let map = |(protection, flags, advice)| {
        // SAFETY: a new mapping at an address of the kernel's choice touches no other memory.
        let page = unsafe { libc::mmap(ptr::null_mut(), PAGE, protection, flags | libc::MAP_ANONYMOUS, -1, 0) };
        if page == libc::MAP_FAILED {
            return None;
        }
        for advice in [advice, libc::MADV_DONTFORK] {
            // SAFETY: nothing refers to the page.
            unsafe { libc::madvise(page, PAGE, advice) };
        }
        // SAFETY: as above.
        unsafe { libc::syscall(libc::SYS_mseal, page, PAGE, 0_usize) };
        Some(page.addr() as u64)
    };
    samples.into_iter().filter_map(map).collect()
}

fn unknown() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the kernel's flags of mappings are unknown")
}
