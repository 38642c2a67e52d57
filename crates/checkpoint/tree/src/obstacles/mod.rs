//! The checks for obstacles to a migration that belong to no other module.
//!
//! | module | content |
//! | --- | --- |
//! | `keys` | detects kernel keys |
//! | `landlock` | detects threads confined by Landlock |
//! | `warnings` | detects state whose loss doesn't prevent a migration |

pub(crate) mod keys;
pub(crate) mod landlock;
pub(crate) mod warnings;
