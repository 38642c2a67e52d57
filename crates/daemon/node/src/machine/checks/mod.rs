//! The checks of `migd doctor` that need no daemon and no other node. They also run at the daemon's start, and before
//! `migd run` and `migd move`.
//!
//! To add a check, write a function that takes a [`Machine`] and returns findings, and list it in [`CHECKS`]. A check
//! reads files relative to the machine's roots, so that a test can inject a fault, and reports nothing if it can't
//! determine the result. No check changes the machine.

mod kernel;
mod machine;
mod process;
mod settings;
mod storage;
#[cfg(test)]
mod tests;

use api::{ApiError, ErrorKind, Finding, Prevented};
pub use machine::{Abilities, Machine, Unit};
pub use settings::set;

/// A check of this machine.
pub type Check = fn(&Machine) -> Vec<Finding>;

/// All checks of this machine.
pub const CHECKS: &[Check] = &[
    process::capabilities,
    process::system_call_filter,
    process::open_files,
    process::service,
    kernel::write_tracking,
    kernel::notifications,
    kernel::flood_filter,
    kernel::tun,
    kernel::fuse,
    kernel::namespaces,
    settings::ptrace,
    settings::pid_usage,
    settings::files,
    storage::state,
    storage::access,
    storage::memory,
];

/// Runs all checks, and returns the findings with the most severe first.
pub fn examine(machine: &Machine) -> Vec<Finding> {
    let mut findings: Vec<Finding> = CHECKS.iter().flat_map(|check| check(machine)).collect();
    sort(&mut findings);
    findings
}

/// Sorts findings with the most severe first.
pub fn sort(findings: &mut [Finding]) {
    findings.sort_by_key(|finding| match finding.prevents {
        Some(Prevented::Daemon) => 0,
        Some(Prevented::Run) => 1,
        Some(Prevented::Move) => 2,
        None => 3,
    });
}

/// The error for an operation that a finding prevents, with the finding's remedy as its hint.
pub fn refusal(finding: &Finding) -> ApiError {
    ApiError::new(ErrorKind::Unavailable, finding.sentence()).hint(format!("remedy: {}", finding.remedy))
}
