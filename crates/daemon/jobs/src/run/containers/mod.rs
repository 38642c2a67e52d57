//! Jobs that run from images.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`definition`] | derives a container's definition from its image and the user's options |
//! | [`upgrade`] | prepares a new version |
//! | [`added`] | adds, changes and removes a job's further containers, on the job's node |

pub(crate) mod added;
pub(crate) mod definition;
pub(crate) mod upgrade;
