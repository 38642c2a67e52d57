//! IDs of jobs and clusters: random, so that nodes need not coordinate them.

use std::io;

use cluster_addr::JobId;

/// A random ID for a new job.
///
/// # Errors
/// As getrandom(2).
pub fn new_job() -> io::Result<JobId> {
    let mut bytes = [0; 12];
    random(&mut bytes)?;
    Ok(JobId::from_entropy(bytes))
}

/// A random ID for a new volume.
///
/// # Errors
/// As getrandom(2).
pub fn new_volume() -> io::Result<String> {
    let mut bytes = [0; 16];
    random(&mut bytes)?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes)))
}

/// A number that is unique for practical purposes, and need not be secret.
pub fn number() -> u64 {
    // Each `RandomState` has other random keys.
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), api::unix_ms())
}

/// Whether `id` is a valid job ID. An ID from another node must be checked, because it becomes part of a path.
pub fn is_job(id: &str) -> bool {
    id.parse::<JobId>().is_ok()
}

/// Fills a buffer with random bytes from the kernel.
///
/// # Errors
/// As getrandom(2).
pub fn random(bytes: &mut [u8]) -> io::Result<()> {
    let mut filled = 0;
    while filled < bytes.len() {
        filled += rustix::rand::getrandom(&mut bytes[filled..], rustix::rand::GetRandomFlags::empty())?;
    }
    Ok(())
}
