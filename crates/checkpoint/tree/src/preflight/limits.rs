//! Checks that the target can grant the resource limits that a job relies on, and the mounts and AIO rings that it needs.
//!
//! Without `CAP_SYS_RESOURCE`, a node can't exceed its own hard limits. A program may raise its soft limit at any time, so a
//! higher hard limit prevents the migration too.

use checkpoint_model::job::TrackedProcess;
use checkpoint_sandbox::view::SandboxView;
use checkpoint_sandbox::view::ledger::AccountFile;
use sys::Pid;
use sys::proc::{Proc, Task};

use crate::preflight::mismatch::Mismatch;
use crate::preflight::offer::ProcessSummary;
use crate::process::state::aio;

/// By resource. The kernel derives the two without a name from a machine's memory, so they differ between any two nodes.
#[rustfmt::skip]
const NAMES: [&str; 16] = [
    "CPU", "FSIZE", "DATA", "STACK", "CORE", "RSS", "", "NOFILE", "MEMLOCK", "AS", "LOCKS", "", "MSGQUEUE", "NICE",
    "RTPRIO", "RTTIME",
];
/// The usual `fs.nr_open`. A higher `RLIMIT_NOFILE` stands for no limit.
const DESCRIPTORS_MAX: u64 = 1 << 20;
const CAP_SYS_RESOURCE: u32 = 24;

/// The highest hard limit of each resource in these processes.
pub(crate) fn needed(inside: &SandboxView, processes: &[TrackedProcess]) -> Vec<u64> {
    let mut highest = vec![0; NAMES.len()];
    for limits in processes.iter().filter_map(|next| inside.proc.limits(next.process).ok()) {
        highest.iter_mut().zip(limits).for_each(|(highest, (_, hard))| *highest = hard.max(*highest));
    }
    highest
}

/// The [`needed`] limits that a descendant of `ancestor` can't get.
pub(crate) fn mismatches(needed: &[u64], ancestor: Pid) -> Vec<Mismatch> {
    let proc = Proc::own();
    let own = proc.status(Task::Process(std::process::id()));
    if own.is_ok_and(|status| status.effective >> CAP_SYS_RESOURCE & 1 == 1) {
        return Vec::new();
    }
    let exceeded = |((name, &needed), (_, allowed)): ((&str, &u64), (u64, u64))| {
        let needed = if name == "NOFILE" { needed.min(DESCRIPTORS_MAX) } else { needed };
        (needed > allowed && !name.is_empty()).then(|| Mismatch::ResourceLimit { name: name.into(), needed, allowed })
    };
    let limits = proc.limits(ancestor.as_raw().cast_unsigned()).unwrap_or_default();
    NAMES.into_iter().zip(needed).zip(limits).filter_map(exceeded).collect()
}

/// Whether the covers of these processes' files in `/proc` would overfill a mount namespace like that of `ancestor`.
pub(crate) fn mount_mismatch(processes: &[ProcessSummary], ancestor: Pid) -> Option<Mismatch> {
    let allowed = sysctl("mount-max")?;
    let present = std::fs::read(format!("/proc/{ancestor}/mountinfo")).ok()?.split(|byte| *byte == b'\n').count();
    let directories: u64 = processes.iter().map(|process| 1 + u64::from(process.threads)).sum();
    let needed = present as u64 + directories * AccountFile::ALL.len() as u64;
    (needed > allowed).then_some(Mismatch::MountLimit { needed, allowed })
}

/// Whether this node can create rings of these sizes.
pub(crate) fn aio_mismatch(ring_bytes: &[u64]) -> Option<Mismatch> {
    let (smallest, possible) = (*ring_bytes.iter().min()?, aio::smallest_ring_bytes());
    let Some(allowed) = sysctl("aio-max-nr").filter(|_| sys::file_internals::aio::is_visible()) else {
        return Some(Mismatch::AioUnavailable);
    };
    if smallest < possible {
        return Some(Mismatch::AioRingSize { events: aio::requested_events(possible) });
    }
    let events = ring_bytes.iter().map(|bytes| aio::requested_events(*bytes));
    let needed = events.fold(sys::file_internals::aio::reserved_events(), u64::saturating_add);
    (needed > allowed).then_some(Mismatch::AioLimit { needed, allowed })
}

fn sysctl(name: &str) -> Option<u64> {
    std::fs::read_to_string(format!("/proc/sys/fs/{name}")).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aio_rings_must_fit_the_node() {
        let code = |rings: &[u64]| aio_mismatch(rings).map(|it| it.code());
        assert_eq!([code(&[]), code(&[aio::smallest_ring_bytes()])], [None; 2]);
        assert_eq!([code(&[1 << 20, 0]), code(&[1 << 50])], [Some("aio_ring_size"), Some("aio_limit")]);
    }

    #[test]
    fn too_many_threads_for_the_mount_limit_are_refused() {
        let with_threads = |threads| {
            let job =
                ProcessSummary { process: 2, parent: 1, session: 2, name: "java".into(), threads, memory_bytes: 0 };
            mount_mismatch(&[job], Pid::this())
        };
        let Some(Mismatch::MountLimit { allowed, .. }) = with_threads(u32::MAX) else { panic!("it is accepted") };
        assert!(with_threads((allowed / 4).try_into().unwrap()).is_some());
        assert_eq!(with_threads((allowed / 8).try_into().unwrap()), None);
    }
}
