//! Reads what /proc says about the processes of a lab. A process that has exited has no children and no memory.

use std::fs;

/// The children of all threads of a process.
pub(crate) fn children(pid: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lists: Vec<_> = threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    lists.iter().flat_map(|list| list.split_ascii_whitespace()).filter_map(|pid| pid.parse().ok()).collect()
}

/// The children of a process, their children, and so on.
pub(crate) fn descendants(pid: u32) -> Vec<u32> {
    children(pid).into_iter().flat_map(|child| [vec![child], descendants(child)].concat()).collect()
}

/// The running shims that a daemon has started.
pub(crate) fn shims(daemon: u32) -> Vec<u32> {
    let is_shim = |pid: &u32| {
        fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.split(|&byte| byte == 0).nth(1) == Some(b"shim"))
    };
    children(daemon).into_iter().filter(is_shim).collect()
}

/// The values of `keys` in a file with lines like `VmRSS: 12 kB`; zero for a missing one.
pub(crate) fn values<const N: usize>(pid: u32, file: &str, keys: [&str; N]) -> [u64; N] {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    keys.map(|key| {
        let rest = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
        rest.and_then(|rest| rest.split_ascii_whitespace().next()?.parse().ok()).unwrap_or(0)
    })
}
