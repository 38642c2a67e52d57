//! Reads the kernel's memory with eBPF programs that aren't attached to anything, and run only on request.

use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::bpf_loader;
use crate::btf::Field;
use crate::net::ebpf::{Program, Shared};

/// Structures per run.
const RECORDS: usize = 128;
/// The members that are read together must lie within this many words.
const RECORD_WORDS: usize = 32;

#[derive(Debug, zerocopy::FromBytes)]
#[repr(C)]
struct Request {
    count: AtomicU64,
    len: AtomicU64,
    task: AtomicU64,
    records: [[AtomicU64; RECORD_WORDS]; RECORDS],
}

/// An unmapped address is an error.
#[derive(Debug)]
pub(crate) struct KernelMemory {
    read_records: Program,
    read_range: Program,
    request: Shared<Request>,
}

impl KernelMemory {
    pub fn load() -> io::Result<KernelMemory> {
        let request = Shared::new()?;
        let object = bpf_loader!("kernel_memory").share("request", &request).load()?;
        let (read_records, read_range) = (object.program("read_records")?, object.program("read_range")?);
        Ok(KernelMemory { read_records, read_range, request })
    }

    /// The address of the caller's `struct task_struct`.
    pub fn current_task(&self) -> io::Result<u64> {
        self.run(&self.read_records, 0, 0).map(|()| self.request.task.load(Relaxed))
    }

    /// Reads a member of the structure at `base`.
    pub fn field(&self, base: u64, field: Field) -> io::Result<u64> {
        let (alone, len) = field.alone();
        Ok(alone.read(&self.bytes(base.wrapping_add(field.offset() as u64), len)?))
    }

    pub fn bytes(&self, address: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len);
        self.append(address, len, &mut bytes).map(|()| bytes)
    }

    pub fn append(&self, address: u64, len: usize, to: &mut Vec<u8>) -> io::Result<()> {
        let records = &self.request.records;
        for done in (0..len).step_by(size_of_val(records)) {
            let len = size_of_val(records).min(len - done);
            records[0][0].store(address.wrapping_add(done as u64), Relaxed);
            self.run(&self.read_range, 1, len as u64)?;
            // SAFETY: the range is within the records. Only the programs write to them, and `self` isn't `Sync`.
            to.extend_from_slice(unsafe { std::slice::from_raw_parts(records.as_ptr().cast(), len) });
        }
        Ok(())
    }

    /// Reads the word at an offset of one structure.
    pub fn word(&self, structure: u64, offset: u64) -> io::Result<u64> {
        Ok(self.members([structure], [offset])?[0][0])
    }

    /// Reads an array of words.
    pub fn array(&self, start: u64, count: u64) -> io::Result<Vec<u64>> {
        self.members((0..count).map(|index| start.wrapping_add(8 * index)), [0]).map(Vec::into_flattened)
    }

    /// Reads the word at each offset of each structure.
    pub fn members<const N: usize>(
        &self,
        structures: impl IntoIterator<Item = u64>,
        offsets: [u64; N],
    ) -> io::Result<Vec<[u64; N]>> {
        let start = offsets.into_iter().min().unwrap_or(0) / 8 * 8;
        let length = (offsets.into_iter().max().unwrap_or(0) + 8 - start).next_multiple_of(8);
        let places = offsets.map(|offset| ((offset - start) as usize / 8, offset % 8 * 8));
        let records = &self.request.records;
        let mut structures = structures.into_iter().fuse();
        let mut all = Vec::with_capacity(structures.size_hint().1.unwrap_or(0));
        loop {
            let mut count = 0;
            for (record, address) in records.iter().zip(&mut structures) {
                record[0].store(address.wrapping_add(start), Relaxed);
                count += 1;
            }
            if count == 0 {
                return Ok(all);
            }
            self.run(&self.read_records, count, length)?;
            all.extend(records[..count].iter().map(|record| {
                places.map(|(word, shift)| match shift {
                    0 => record[word].load(Relaxed),
                    _ => record[word].load(Relaxed) >> shift | record[word + 1].load(Relaxed) << (64 - shift),
                })
            }));
        }
    }

    fn run(&self, program: &Program, count: usize, len: u64) -> io::Result<()> {
        self.request.count.store(count as u64, Relaxed);
        self.request.len.store(len, Relaxed);
        match program.run()? {
            0 => Ok(()),
            error => Err(io::Error::from_raw_os_error(-error)),
        }
    }
}
