//! Shared memory in huge pages (hugetlbfs), which can be read like any file but written only through a mapping.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use checkpoint_model::ranges::Span;
use sys::memory::memfd::SharedMapping;
use sys::{fd, libc};

/// The size of a file's pages, if they are huge.
pub(crate) fn page_size(file: &File) -> io::Result<Option<u64>> {
    let is_huge = fd::file_system(file.as_fd())? == libc::HUGETLBFS_MAGIC;
    Ok(if is_huge { Some(file.metadata()?.blksize()) } else { None })
}

/// The target's mapping of such a file. Creating it reserves all pages of the file, so the job can't run out of them
/// later.
#[derive(Debug)]
pub(crate) struct HugeMapping(SharedMapping);

impl HugeMapping {
    /// Fails with `ENOMEM` if the node's pool is too small.
    pub fn new(file: &File, size: u64) -> io::Result<HugeMapping> {
        SharedMapping::new(file, size).map(HugeMapping)
    }

    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }

    /// Zeroes a range. Punching a hole instead would release the reservation.
    pub fn zero(&self, span: Span) -> io::Result<()> {
        static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
        let end = span.end.min(self.0.bytes());
        (span.start..end).step_by(ZEROS.len()).try_for_each(|offset| {
            let length = usize::try_from(end - offset).map_or(ZEROS.len(), |rest| rest.min(ZEROS.len()));
            self.write(offset, &ZEROS[..length])
        })
    }
}
