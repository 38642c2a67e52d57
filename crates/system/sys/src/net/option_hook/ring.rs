//! The consumer's side of a BPF ring buffer with records of three words (Documentation/bpf/ringbuf.rst).

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{Ordering, fence};

use crate::net::ebpf::map::RawMap;
use crate::net::ebpf::shared::MappedWords;

const PAGE_WORDS: usize = 512;
const DATA_WORDS: usize = 16 * PAGE_WORDS;
/// A record with its header.
const RECORD_BYTES: u64 = 32;
/// `BPF_RINGBUF_BUSY_BIT`
const BUSY: u64 = 1 << 31;

#[derive(Debug)]
pub(super) struct Ring {
    pub map: RawMap,
    consumer: MappedWords,
    /// A page with the producer's position, and then the data. It is read-only, which allows only relaxed loads.
    producer: MappedWords,
}

impl Ring {
    pub fn new(map: RawMap) -> io::Result<Ring> {
        let consumer = MappedWords::new(map.as_fd(), 0..PAGE_WORDS, libc::PROT_READ | libc::PROT_WRITE)?;
        let producer = MappedWords::new(map.as_fd(), PAGE_WORDS..2 * PAGE_WORDS + DATA_WORDS, libc::PROT_READ)?;
        Ok(Ring { map, consumer, producer })
    }

    /// Removes all records that have been begun.
    pub fn drain(&self) -> Vec<[u64; 3]> {
        let load = |index: usize| {
            let word = self.producer.words()[index].load(Ordering::Relaxed);
            fence(Ordering::Acquire);
            word
        };
        let (position, end, mut records) = (&self.consumer.words()[0], load(0), Vec::new());
        for at in (position.load(Ordering::Relaxed)..end).step_by(RECORD_BYTES as usize) {
            let header = PAGE_WORDS + (at / 8) as usize % DATA_WORDS;
            // Its producer is copying three words, and later records may belong to calls that have returned.
            while load(header) & BUSY != 0 {
                std::thread::yield_now();
            }
            records.push([1, 2, 3].map(|word| load(header + word)));
            position.store(at + RECORD_BYTES, Ordering::Release);
        }
        records
    }
}
