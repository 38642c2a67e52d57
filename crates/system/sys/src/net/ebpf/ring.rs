//! The consumer's side of a BPF ring buffer with records of one type (Documentation/bpf/ringbuf.rst).

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{Ordering, fence};

use zerocopy::{FromBytes, IntoBytes};

use super::map::RawMap;
use super::shared::MappedWords;

const PAGE_WORDS: usize = 512;
/// `BPF_RINGBUF_BUSY_BIT`
const BUSY: u64 = 1 << 31;

/// Its descriptor becomes readable when a record is added.
#[derive(Debug)]
pub struct Ring<T> {
    map: RawMap,
    consumer: MappedWords,
    /// A page with the producer's position, and then the data. It is read-only, which allows only relaxed loads.
    producer: MappedWords,
    record: PhantomData<T>,
}

impl<T: FromBytes> Ring<T> {
    const RECORD_WORDS: usize = size_of::<T>().div_ceil(8);

    pub(super) fn new(map: RawMap) -> io::Result<Ring<T>> {
        let end = 2 * PAGE_WORDS + map.definition.max_entries as usize / 8;
        let consumer = MappedWords::new(map.as_fd(), 0..PAGE_WORDS, libc::PROT_READ | libc::PROT_WRITE)?;
        let producer = MappedWords::new(map.as_fd(), PAGE_WORDS..end, libc::PROT_READ)?;
        Ok(Ring { map, consumer, producer, record: PhantomData })
    }

    /// Removes all records that have been begun.
    pub fn drain(&self) -> Vec<T> {
        let load = |index: usize| {
            let word = self.producer.words()[index].load(Ordering::Relaxed);
            fence(Ordering::Acquire);
            word
        };
        let data = |index: usize| load(PAGE_WORDS + index % (self.producer.words().len() - PAGE_WORDS));
        let (position, end, mut records) = (&self.consumer.words()[0], load(0), Vec::new());
        // A header of one word precedes each record.
        let step = 8 * (1 + Self::RECORD_WORDS);
        for at in (position.load(Ordering::Relaxed)..end).step_by(step) {
            let header = (at / 8) as usize;
            // Its producer is copying a few words, and later records may belong to calls that have returned.
            while data(header) & BUSY != 0 {
                std::thread::yield_now();
            }
            let words = Vec::from_iter((1..=Self::RECORD_WORDS).map(|word| data(header + word)));
            records.extend(T::read_from_prefix(words.as_bytes()).map(|(record, _)| record));
            position.store(at + step as u64, Ordering::Release);
        }
        records
    }
}

impl<T> AsFd for Ring<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.map.as_fd()
    }
}
