//! The number of CPUs that this process may use.

use std::sync::OnceLock;

/// The number of usable CPUs, if it is known. It is cached, because finding it reads a dozen cgroup files.
pub(crate) fn count() -> Option<usize> {
    static COUNT: OnceLock<Option<usize>> = OnceLock::new();
    *COUNT.get_or_init(|| std::thread::available_parallelism().ok().map(usize::from))
}
