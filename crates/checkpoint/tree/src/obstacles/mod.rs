//! The checks for obstacles to a migration that belong to no other module.
//!
//! | module | content |
//! | --- | --- |
//! | `keys` | detects kernel keys |
//! | `landlock` | detects threads confined by Landlock |

pub(crate) mod keys;
pub(crate) mod landlock;
