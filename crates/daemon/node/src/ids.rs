//! IDs of jobs, volumes and clusters: random, so that nodes need not coordinate them.
//!
//! Commands accept a name or a prefix of an ID. The ID of a new job or volume begins with a decimal digit, so that
//! `migd rm -f db` selects nothing if there is no job `db`.

use std::io;

use cluster_addr::JobId;

/// A random ID for a new job.
///
/// # Errors
/// As getrandom(2).
pub fn new_job() -> io::Result<JobId> {
    id_bytes().map(JobId::from_entropy)
}

/// A random ID for a new volume.
///
/// # Errors
/// As getrandom(2).
pub fn new_volume() -> io::Result<String> {
    Ok(format!("{:032x}", u128::from_be_bytes(id_bytes()?)))
}

/// A number that is unique for practical purposes, and need not be secret.
pub fn number() -> u64 {
    // Each `RandomState` has other random keys.
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), api::unix_ms())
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

/// Random bytes whose first hexadecimal digit is not a letter.
fn id_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    random(&mut bytes)?;
    bytes[0] %= 0xa0;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_word_is_a_prefix_of_a_new_id() {
        for _ in 0..100 {
            for id in [new_job().unwrap().to_string(), new_volume().unwrap()] {
                assert!(id.starts_with(|first: char| first.is_ascii_digit()), "{id}");
            }
        }
    }
}
