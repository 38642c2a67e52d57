//! The files that a running job uses.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`job_root`] | resolves paths as the job does |
//! | [`paths`] | classifies files by path: temporary, log, or in a system directory |
//! | [`dependents`] | the files whose identity the job depends on |
//! | [`lock_tables`] | those that it has entered in a table of its own locks |

pub(crate) mod dependents;
pub mod job_root;
pub(crate) mod lock_tables;
pub mod paths;
