//! Jobs that run from images: [`definition`] derives a job's definition from its image and the user's options, and
//! [`upgrade`] prepares a new version.

pub mod definition;
pub mod upgrade;
