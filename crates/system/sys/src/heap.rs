//! Keeps page faults on the caller's own heap out of a job's pause.
//!
//! In a virtual machine, the first access to a page can take 10 µs, and the image of a large job needs megabytes.

use std::hint::black_box;

/// glibc always maps blocks of 32 MiB or more separately.
const PREFAULT_MAX_BYTES: usize = 30 << 20;

/// A transfer's buffers have up to half this size, and are reused.
const LARGE_BYTES: libc::c_int = 2 << 20;

/// Makes the next `bytes` that the calling thread allocates resident already. This is only a hint to the allocator.
pub fn prefault(bytes: usize) {
    let bytes = bytes.min(PREFAULT_MAX_BYTES);
    // Freeing a separately mapped block raises glibc's thresholds for mapping and trimming above its size (mallopt(3)).
    // So the second block comes from the thread's arena, and stays there.
    drop(black_box(Vec::<u8>::with_capacity(bytes + 1)));
    drop(black_box(vec![1u8; bytes]));
}

/// Returns the free memory of the heap to the kernel.
pub fn trim() {
    // SAFETY: malloc_trim(3) is thread-safe, and affects only memory that is free.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Makes all threads return blocks of 2 MiB or more to the kernel when they are freed. By default, glibc raises that
/// threshold up to 32 MiB, and then keeps twice as much at the end of each thread's arena, beyond the reach of [`trim`].
pub fn release_large_blocks() {
    // SAFETY: mallopt(3) takes two integers, and is thread-safe.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE_BYTES);
    }
    // SAFETY: as above.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, 4 * LARGE_BYTES);
    }
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use super::*;

    fn page_faults() -> u64 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        stat.rsplit_once(')').unwrap().1.split_whitespace().nth(7).unwrap().parse().unwrap()
    }

    #[test]
    fn later_allocations_cause_few_page_faults() {
        prefault(8 << 20);
        let before = page_faults();
        drop(black_box([vec![1u8; 4 << 20], vec![1u8; 2 << 20]]));
        assert!(page_faults() - before < 100, "{} page faults", page_faults() - before);
    }
}
