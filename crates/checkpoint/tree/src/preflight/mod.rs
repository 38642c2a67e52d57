//! Checks made before anything is copied: the source describes the job in an offer, and the target verifies it.
//!
//! | module | content |
//! | --- | --- |
//! | `survey` | inspects the running job on the source, for obstacles and for the offer |
//! | [`offer`] | the message that describes the job to the target |
//! | [`machine`] | CPU and kernel properties that must be compatible |
//! | `admission` | the target's checks of an offer |
//! | `limits` | the resource limits that the job relies on |
//! | `mismatch` | reasons for which the target rejects an offer |
//! | `tmpfs` | the offer's part for the job's tmpfs mounts |

pub(crate) mod admission;
pub(crate) mod limits;
pub mod machine;
pub(crate) mod mismatch;
pub mod offer;
pub(crate) mod survey;
pub(crate) mod tmpfs;
