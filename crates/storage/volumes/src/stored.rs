//! Converts what earlier releases have stored to today's types.

use crate::files::status::Time;

/// Parses a mark of release 0.2: `JOB`, or `JOB NANOSECONDS` once the job had left the copy. Returns the owner, and
/// when it left.
pub(crate) fn short_mark(text: &str) -> (String, Option<Time>) {
    let mut words = text.split(' ');
    let owner = words.next().unwrap_or_default().to_owned();
    (owner, words.next().and_then(|word| word.parse().ok()).map(Time::from_ns))
}
