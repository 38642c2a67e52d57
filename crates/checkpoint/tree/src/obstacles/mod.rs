//! Reasons why a job can't migrate, and the checks for them that belong to no other module.
//!
//! | module | content |
//! | --- | --- |
//! | `keys` | detects kernel keys |
//! | `landlock` | detects threads confined by Landlock |
//! | `warnings` | detects state whose loss doesn't prevent a migration |

pub(crate) mod keys;
pub(crate) mod landlock;
pub(crate) mod warnings;

/// A cause that prevents a migration, with the place in the job where it was found.
pub mod blocker {
    pub use checkpoint_model::obstacles::blocker::Blocker;
}

/// The causes that prevent a migration, with their data.
pub mod cause {
    pub use checkpoint_model::obstacles::cause::{
        Cause, ProcessAttribute, SharedResource, UnixAddress, UnsupportedMemory,
    };
}

/// An obstacle to migration, as text.
pub mod move_obstacle {
    pub use checkpoint_model::obstacles::move_obstacle::MoveObstacle;
}
