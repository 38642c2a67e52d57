//! Memory that programs and this process share, so that neither needs a system call to access it.

use std::io;
use std::marker::PhantomData;
use std::ops::{Deref, Range};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use aya_obj::generated::BPF_F_MMAPABLE;
use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_ARRAY;
use zerocopy::FromBytes;

use super::map::{Definition, RawMap};

const WORD_LEN: usize = 8;

/// A variable that a program declares as `SHARED`. `T` mirrors its C type, with an atomic for every field.
#[derive(Debug)]
pub struct Shared<T> {
    pub(super) map: RawMap,
    mapped: MappedWords,
    content: PhantomData<T>,
}

impl<T: FromBytes> Shared<T> {
    /// Creates a variable of zeros.
    ///
    /// # Errors
    /// As bpf(2) and mmap(2); EPERM without CAP_BPF.
    pub fn new() -> io::Result<Shared<T>> {
        const { assert!(align_of::<T>() <= WORD_LEN) };
        MappedWords::create(size_of::<T>()).map(|(map, mapped)| Shared { map, mapped, content: PhantomData })
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        // SAFETY: the mapping has the size and alignment of `T`, for which `new` has required that any bytes are valid.
        unsafe { self.mapped.start.cast().as_ref() }
    }
}

/// A mapping of a part of a map's memory.
#[derive(Debug)]
pub(crate) struct MappedWords {
    start: NonNull<AtomicU64>,
    count: usize,
}

// SAFETY: the mapping belongs to this value alone and may be used from any thread, as its words are atomic.
unsafe impl Send for MappedWords {}

impl MappedWords {
    /// Creates and maps an array with one value.
    pub fn create(bytes: usize) -> io::Result<(RawMap, MappedWords)> {
        let value_size = u32::try_from(bytes).map_err(|_| io::Error::from_raw_os_error(libc::E2BIG))?;
        let (kind, flags) = (BPF_MAP_TYPE_ARRAY as u32, BPF_F_MMAPABLE);
        let map =
            RawMap::create(Definition { kind, key_size: 4, value_size, max_entries: 1, flags, ..Default::default() })?;
        let mapped = MappedWords::new(map.as_fd(), 0..bytes.div_ceil(WORD_LEN), libc::PROT_READ | libc::PROT_WRITE)?;
        Ok((map, mapped))
    }

    pub fn new(map: BorrowedFd<'_>, words: Range<usize>, protection: libc::c_int) -> io::Result<MappedWords> {
        let (len, offset) = (words.len() * WORD_LEN, (words.start * WORD_LEN) as libc::off_t);
        // SAFETY: a new mapping at an address of the kernel's choice.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), len, protection, libc::MAP_SHARED, map.as_raw_fd(), offset) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(MappedWords { start: NonNull::new(start.cast()).ok_or_else(io::Error::last_os_error)?, count: words.len() })
    }

    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping has `count` words, aligned to a page, and lives as long as `self`; all access is atomic.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.count) }
    }
}

impl Drop for MappedWords {
    fn drop(&mut self) {
        // SAFETY: the mapping was made by `new` with this length, and nothing borrows it any more.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.count * WORD_LEN) };
    }
}
