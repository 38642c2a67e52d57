//! Decides when the flags of mappings are worth reading.
//!
//! Only smaps shows a mapping's `VmFlags` (set by mmap, madvise, mlock and mseal) and protection key. Reading it walks
//! every page: 20 ms per GB, and 10 us per mapping. It is therefore cached:
//!
//! - In the first pre-copy round it is always read. Later rounds reread it if the cache is old or a mapping is new or
//!   changed; above [`SMAPS_MAX_BYTES`], only if both are true.
//! - During the pause ([`crate::tracker::Tracker::finish`]) it is read for processes that have no cache. Other processes qualify
//!   if their resident size plus [`MAPPING_COST_BYTES`] per mapping is within that size. Those with [protected
//!   memory](is_protected) are certain to be read, or else one is; the rest only until the last pages have been copied.
//!   Idle processes are skipped, because their cache is current.
//!
//! A process that isn't reread during the pause loses the changes since the last read. A mapping created or resized
//! since then gets the flags of the mapping that it overlaps in the cache, or otherwise none. Its smaps is read
//! after the commit instead, to report any [protection](has_same_protection) that was lost.

use sys::Pid;
use sys::memory::vm::{self, DetailedMapping};

use crate::PAGE;

/// The largest process, by resident size, whose smaps is read regularly.
pub(crate) const SMAPS_MAX_BYTES: u64 = 128 << 20;
/// The cost of one mapping in smaps, in resident bytes that take as long. Beyond 2,000 mappings, smaps isn't reread
/// during the pause.
pub(crate) const MAPPING_COST_BYTES: u64 = SMAPS_MAX_BYTES / 2000;

/// Whether a process has protected memory, and is too large for the pause to read its latest changes.
pub fn may_lose_protection(pid: Pid) -> bool {
    let mappings = vm::maps_text(pid).unwrap_or_default().split_inclusive(|byte| *byte == b'\n').count() as u64;
    resident_bytes(pid) + mappings * MAPPING_COST_BYTES > SMAPS_MAX_BYTES
        && vm::detailed_maps(pid).is_ok_and(|all| all.iter().any(is_protected))
}

/// Whether the program has locked or sealed a mapping, or given it a protection key.
pub(crate) fn is_protected(detailed: &DetailedMapping) -> bool {
    // The kernel seals the vDSO and its data.
    (detailed.has(b"lo") || detailed.has(b"sl") || detailed.protection_key != 0)
        && !detailed.mapping.name.starts_with(b"[v")
}

/// Whether two entries agree in the flags that are more than a hint.
pub(crate) fn has_same_protection(one: &DetailedMapping, other: &DetailedMapping) -> bool {
    one.protection_key == other.protection_key
        && [b"lo", b"sl", b"dd"].into_iter().all(|code| one.has(code) == other.has(code))
}

pub(crate) fn resident_bytes(pid: Pid) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/statm")).unwrap_or_default();
    text.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap_or(0) * PAGE
}
