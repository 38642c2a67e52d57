//! Checks made before anything is copied: the source describes the job in an offer, and the target verifies it.
//!
//! | module | content |
//! | --- | --- |
//! | `survey` | inspects the running job on the source, for obstacles and for the offer |
//! | [`offer`] | the message that describes the job to the target |
//! | `requirements` | derives the files that the offer requires from the files that the job uses |
//! | `file_details` | optional fields of the offer that describe files |
//! | `libraries` | the numbers by which the job knows its libraries |
//! | [`machine`] | CPU and kernel properties that must be compatible |
//! | `admission` | the target's checks of an offer |
//! | `mismatch` | reasons for which the target rejects an offer |

pub(crate) mod admission;
pub mod machine;
pub(crate) mod mismatch;
pub mod offer;
pub(crate) mod survey;
pub(crate) mod tmpfs;
