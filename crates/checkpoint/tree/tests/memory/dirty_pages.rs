//! Which private pages a round sends, and in what batches.

use std::io;

use checkpoint_memory::sink::{MemoryChunk, MemorySink};
use checkpoint_model::image::layout::Layout;
use sys::libc::{self, MAP_PRIVATE};

use super::puppet::{Migration, PAGE};
use super::support::Scratch;

/// A sink that passes each batch to a closure.
struct Batches<F>(F);

impl<F: FnMut(&[MemoryChunk<'_>])> MemorySink for Batches<F> {
    fn layout(&mut self, _: Layout) -> io::Result<()> {
        Ok(())
    }

    fn pages(&mut self, chunk: MemoryChunk<'_>) -> io::Result<()> {
        self.batch(&[chunk])
    }

    fn batch(&mut self, chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        self.0(chunks);
        Ok(())
    }
}

#[test]
fn a_page_written_before_the_round_reaches_it_is_sent_once() {
    let scratch = Scratch::new();
    let (puppet, Migration { mut source, mut tracker, .. }) = Migration::start(&scratch);
    let address = puppet.allocate(8192, MAP_PRIVATE);
    let far = address + 7168 * PAGE;
    puppet.fill(address, 512, 1);
    puppet.fill(far, 1024, 1);
    let write_ahead = |chunks: &[MemoryChunk<'_>]| {
        if chunks.iter().any(|chunk| chunk.address == address) {
            puppet.fill(far, 1024, 2);
        }
    };
    let stats = source.round(&mut tracker, &mut Batches(write_ahead));
    assert!(stats.dirty_left < 512 * PAGE, "{stats:?}");
}

#[test]
fn scattered_pages_are_sent_in_full_batches() {
    let scratch = Scratch::new();
    let (puppet, Migration { mut source, mut tracker, .. }) = Migration::start(&scratch);
    let address = puppet.allocate(300 * 64, MAP_PRIVATE);
    puppet.call(libc::SYS_madvise, &[address, 300 * 64 * PAGE, libc::MADV_NOHUGEPAGE as u64]);
    (0..300).for_each(|page| puppet.fill(address + page * 64 * PAGE, 1, 1));
    let mut bytes = Vec::new();
    let count = |chunks: &[MemoryChunk<'_>]| bytes.push(chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>());
    source.round(&mut tracker, &mut Batches(count));
    assert!(bytes.len() == 2 && bytes[0] > 900 << 10 && bytes[0] <= 1 << 20, "{bytes:?}");
}

#[test]
fn a_sample_sends_nothing_and_loses_nothing() {
    let scratch = Scratch::new();
    for rounds in 0..2 {
        let (puppet, mut migration) = Migration::start(&scratch);
        let address = puppet.allocate(1024, MAP_PRIVATE);
        puppet.fill(address, 1024, 1);
        migration.round();
        puppet.fill(address, 1024, 2);
        let sample = migration.sample();
        assert!((1024 * PAGE..1536 * PAGE).contains(&sample.resident_bytes), "{sample:?}");
        assert!(sample.dirty_bytes < 64 * PAGE && sample.untracked.private_bytes == 0, "{sample:?}");
        puppet.fill(address, 256, 3);
        assert!(migration.tracker.dirty().unwrap() >= 256 * PAGE);
        for _ in 0..rounds {
            assert!(migration.round().pages >= 1024);
        }
        migration.finish();
    }
}

#[test]
fn clean_pages_are_not_sent_again() {
    let scratch = Scratch::new();
    let (puppet, mut migration) = Migration::start(&scratch);
    puppet.fill(puppet.allocate(1024, MAP_PRIVATE), 1024, 1);
    assert!(migration.round().pages >= 1024);
    let stats = migration.finish();
    assert!(stats.pages < 64, "{stats:?}");
}

#[test]
fn repeated_writes_to_transparent_huge_pages_dirty_only_small_ones() {
    let scratch = Scratch::new();
    let (puppet, mut migration) = Migration::start(&scratch);
    let address = puppet.allocate(4096, MAP_PRIVATE);
    puppet.call(libc::SYS_madvise, &[address, 4096 * PAGE, libc::MADV_HUGEPAGE as u64]);
    puppet.fill(address, 4096, 1);
    for byte in [2, 3] {
        migration.round();
        (0..8).for_each(|huge| puppet.fill(address + (huge * 512 + u64::from(byte)) * PAGE, 1, byte));
    }
    let stats = migration.finish();
    assert!(stats.pages < 512, "{stats:?}");
}

#[test]
fn a_page_that_is_dropped_and_then_read_becomes_zero() {
    let scratch = Scratch::new();
    for advice in [libc::MADV_NOHUGEPAGE, libc::MADV_HUGEPAGE] {
        let (puppet, mut migration) = Migration::start(&scratch);
        let address = puppet.allocate(2048, MAP_PRIVATE);
        let advise = |advice: i32| puppet.call(libc::SYS_madvise, &[address, 2048 * PAGE, advice as u64]);
        advise(advice);
        puppet.fill(address, 2048, 1);
        migration.round();
        advise(libc::MADV_DONTNEED);
        advise(libc::MADV_POPULATE_READ);
        migration.finish();
    }
}

#[test]
fn a_write_to_a_hugetlb_page_is_sent() {
    let scratch = Scratch::new();
    let (puppet, mut migration) = Migration::start(&scratch);
    let address = puppet.allocate(1024, MAP_PRIVATE | libc::MAP_HUGETLB);
    // The second huge page stays absent.
    puppet.fill(address, 512, 1);
    migration.round();
    puppet.fill(address, 1, 2);
    migration.finish();
}
