//! What on a machine keeps migd from working, or from working well, with a remedy for each.
//!
//! The same checks speak in four places: `migd doctor`, the start of the daemon, and the refusals of `migd run` and
//! `migd move`. The checks here need no daemon and no other node; those that do are in `daemon/examine.rs`.
//!
//! To add a check, write a function that takes a [`Machine`] and returns findings, and list it in [`CHECKS`]. A check
//! reads files below the machine's roots, so that a test can plant a fault, and stays silent about what it can't find
//! out. Nothing here changes the machine.

pub(crate) mod cluster;
mod kernel;
mod machine;
mod process;
mod settings;
mod storage;

pub(crate) use settings::set;
#[cfg(test)]
mod tests;

use api::{ApiError, ErrorKind, Finding, Prevented};

pub use machine::{Abilities, Machine, Unit};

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
    kernel::namespaces,
    settings::ptrace,
    settings::process_numbers,
    settings::files,
    storage::state,
    storage::access,
    storage::memory,
];

/// Runs all checks; what prevents most comes first.
pub fn examine(machine: &Machine) -> Vec<Finding> {
    let mut findings: Vec<Finding> = CHECKS.iter().flat_map(|check| check(machine)).collect();
    sort(&mut findings);
    findings
}

/// Puts what prevents most first.
pub fn sort(findings: &mut [Finding]) {
    findings.sort_by_key(|finding| match finding.prevents {
        Some(Prevented::Daemon) => 0,
        Some(Prevented::Run) => 1,
        Some(Prevented::Move) => 2,
        None => 3,
    });
}

/// The error for something that a finding prevents: the finding's words and its remedy.
pub fn refusal(finding: &Finding) -> ApiError {
    ApiError::new(ErrorKind::Unavailable, finding.sentence()).hint(format!("remedy: {}", finding.remedy))
}
