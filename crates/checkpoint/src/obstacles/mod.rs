//! Reasons why a job can't migrate, and the checks for them that belong to no other module.
//!
//! | module | content |
//! | --- | --- |
//! | [`cause`] | the causes, with their messages, codes and remedies |
//! | [`blocker`] | a cause with the process and file descriptor that it applies to |
//! | [`move_obstacle`] | an obstacle as text |
//! | `keys` | detects kernel keys |
//! | `landlock` | detects threads confined by Landlock |
//! | `mounts` | detects mounts that the job added |
//! | `network` | detects network interfaces and firewall rules that the job added |
//! | `warnings` | detects state whose loss doesn't prevent a migration |

pub mod blocker;
pub mod cause;
pub(crate) mod keys;
pub(crate) mod landlock;
pub(crate) mod mounts;
pub mod move_obstacle;
pub(crate) mod network;
pub(crate) mod warnings;
