//! The reasons why a job can't migrate.
//!
//! | module | content |
//! | --- | --- |
//! | [`cause`] | the causes, with their messages, codes and remedies |
//! | [`blocker`] | a cause with the process and file descriptor that it applies to |

pub mod blocker;
pub mod cause;
