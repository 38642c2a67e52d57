//! The age of a stale copy, and whether a user has allowed it.

use api::unix_ms;

/// Why a copy has no age, after "the copy".
pub const ALTERED: &str = "was changed by another program";

/// The age of a copy, and a value for `--allow-stale` with a margin for the time that it takes to repeat the command.
pub fn age(since_ms: u64) -> (String, String) {
    let age_ms = unix_ms().saturating_sub(since_ms);
    let allowed = match age_ms / 1000 {
        ..120 => "5m".to_owned(),
        seconds @ ..7200 => format!("{}m", seconds / 60 + 5),
        seconds => format!("{}h", seconds / 3600 + 2),
    };
    (host::units::format_age(age_ms), allowed)
}

/// Whether a copy that was current at `since_ms` has at most the allowed age.
pub(crate) fn is_allowed(since_ms: Option<u64>, allowed_ms: Option<u64>) -> bool {
    since_ms.zip(allowed_ms).is_some_and(|(since_ms, allowed_ms)| unix_ms().saturating_sub(since_ms) <= allowed_ms)
}
