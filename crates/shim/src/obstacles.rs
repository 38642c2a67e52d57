//! The typed causes of `checkpoint` as obstacles in messages.

use api::Obstacle;
use checkpoint::Blocker;

/// The obstacle that a process is.
pub fn of_blocker(blocker: &Blocker) -> Obstacle {
    let cause = &blocker.cause;
    Obstacle::new(cause.code(), blocker.to_string()).remedy(cause.remedy()).transient(cause.is_transient())
}

/// The obstacles of an error; one with `message` if it has no typed cause.
pub fn of_error(error: &checkpoint::Error, message: impl FnOnce() -> String) -> Vec<Obstacle> {
    match error.blockers().as_slice() {
        [] => vec![failed(message())],
        blockers => blockers.iter().map(of_blocker).collect(),
    }
}

/// A failure of which nothing is known but its description.
pub fn failed(message: String) -> Obstacle {
    Obstacle::new("failed", message)
}
