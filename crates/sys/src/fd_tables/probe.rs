//! An eBPF program that reads the same members of many kernel structures. It isn't attached to anything, and runs only
//! on request (`BPF_PROG_TEST_RUN`, Linux 5.10).

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::Ordering::Relaxed;

use crate::errno::check;
use crate::net::ebpf::Register::{R0, R1, R2, R3, R6, R7, R8, R9};
use crate::net::ebpf::{Arithmetic, Assembler, BPF_PROG_TYPE_RAW_TRACEPOINT, Condition, SharedWords};

// linux/bpf.h
const BPF_PROG_TEST_RUN: libc::c_int = 10;
const GET_CURRENT_TASK: i32 = 35;
const PROBE_READ_KERNEL: i32 = 113;

/// Structures per run.
const RECORDS: usize = 128;
/// The members that are read together must lie within this many words.
const RECORD_WORDS: usize = 32;

// The indexes of the shared words. A record starts as an address, and is replaced by the memory there.
const COUNT: usize = 0;
const LENGTH: usize = 1;
const ERRORS: usize = 2;
const TASK: usize = 3;
const FIRST_RECORD: usize = 8;

pub(super) struct Probe {
    program: OwnedFd,
    shared: SharedWords,
}

impl Probe {
    pub fn load() -> io::Result<Probe> {
        let shared = SharedWords::new(FIRST_RECORD + RECORDS * RECORD_WORDS)?;
        let mut code = Assembler::default();
        code.address(R6, &shared, 0);
        code.call_by_id(GET_CURRENT_TASK);
        code.store(R6, TASK as i16, R0);
        code.load(R7, R6, COUNT as i16);
        code.load(R8, R6, LENGTH as i16);
        code.apply(Arithmetic::Set, R9, -libc::E2BIG);
        let mut exits = vec![code.jump_if(Condition::Greater, R8, 8 * RECORD_WORDS as i32)];
        code.apply(Arithmetic::Set, R9, 0);
        for record in 0..RECORDS {
            exits.push(code.jump_if(Condition::Equal, R7, record as i32));
            code.address(R1, &shared, FIRST_RECORD + record * RECORD_WORDS);
            code.apply(Arithmetic::Set, R2, R8);
            code.load(R3, R1, 0);
            code.call_by_id(PROBE_READ_KERNEL);
            code.apply(Arithmetic::Or, R9, R0);
        }
        code.patch_jumps(exits);
        code.store(R6, ERRORS as i16, R9);
        code.finish(0);
        Ok(Probe { program: code.load_as(BPF_PROG_TYPE_RAW_TRACEPOINT)?, shared })
    }

    /// The address of the caller's `struct task_struct`.
    pub fn current_task(&self) -> io::Result<u64> {
        self.run(0, 0).map(|()| self.shared.words()[TASK].load(Relaxed))
    }

    /// Reads the word at an offset of one structure.
    pub fn word(&self, structure: u64, offset: u64) -> io::Result<u64> {
        Ok(self.members([structure], [offset])?[0][0])
    }

    /// Reads an array of words.
    pub fn array(&self, start: u64, count: u64) -> io::Result<Vec<u64>> {
        self.members((0..count).map(|index| start.wrapping_add(8 * index)), [0]).map(Vec::into_flattened)
    }

    /// Reads the word at each offset of each structure. An unmapped address is an error.
    pub fn members<const N: usize>(
        &self,
        structures: impl IntoIterator<Item = u64>,
        offsets: [u64; N],
    ) -> io::Result<Vec<[u64; N]>> {
        let start = offsets.into_iter().min().unwrap_or(0) / 8 * 8;
        let length = (offsets.into_iter().max().unwrap_or(0) + 8 - start).next_multiple_of(8);
        let places = offsets.map(|offset| ((offset - start) as usize / 8, offset % 8 * 8));
        let (records, _) = self.shared.words()[FIRST_RECORD..].as_chunks::<RECORD_WORDS>();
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
            self.run(count, length)?;
            all.extend(records[..count].iter().map(|record| {
                places.map(|(word, shift)| match shift {
                    0 => record[word].load(Relaxed),
                    _ => record[word].load(Relaxed) >> shift | record[word + 1].load(Relaxed) << (64 - shift),
                })
            }));
        }
    }

    fn run(&self, count: usize, length: u64) -> io::Result<()> {
        let words = self.shared.words();
        words[COUNT].store(count as u64, Relaxed);
        words[LENGTH].store(length, Relaxed);
        words[ERRORS].store(u64::MAX, Relaxed);
        let mut attributes = [0u32; 20];
        attributes[0] = self.program.as_raw_fd().cast_unsigned();
        let size = size_of_val(&attributes);
        // SAFETY: the kernel reads and updates the attributes, which contain no pointer.
        check(unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_TEST_RUN, &raw mut attributes, size) })?;
        if words[ERRORS].load(Relaxed) == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EFAULT)) }
    }
}
