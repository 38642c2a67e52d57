//! Cryptographically secure random bytes.

use std::fs::File;
use std::io::Read;

use crate::error::NetError;

pub(super) fn random<const LEN: usize>() -> Result<[u8; LEN], NetError> {
    let mut bytes = [0; LEN];
    let fill = |bytes: &mut [u8]| File::open("/dev/urandom")?.read_exact(bytes);
    fill(&mut bytes).map_err(NetError::io("read /dev/urandom"))?;
    Ok(bytes)
}
