//! Upgrades: replacing the job's processes while its address, listeners and waiting connections stay.
//!
//! ```text
//! side by side:  Starting -> (switch) -> Draining -> Stopping -> Recording -> Finished
//! with hold:     Draining -> Stopping -> Starting -> (switch) -> Recording -> Finished
//! on failure:    Discarding -> Finished, and with hold Discarding -> RollingBack -> Finished
//! ```
//!
//! Side by side, the old version is untouched until `Stopping`, so a failure before that only discards the new one.
//! An upgrade is not part of an image: the job can't migrate until it has finished.
//!
//! | module | purpose |
//! | --- | --- |
//! | `machine` | the stages, on the main thread |
//! | `readiness` | decides whether the new version is ready |
//! | `state` | what the main thread and the control thread share |
//! | `requests` | starts an upgrade and reports its status, on the control thread |

pub mod machine;
mod readiness;
pub mod requests;
pub mod state;
