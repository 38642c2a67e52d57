//! Converts the errors of `checkpoint` to the API's obstacles.

use api::Obstacle;
use checkpoint::Blocker;

/// Converts a blocker to an obstacle.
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

/// An obstacle that has only a message and no typed cause.
pub fn failed(message: String) -> Obstacle {
    Obstacle::new("failed", message)
}
