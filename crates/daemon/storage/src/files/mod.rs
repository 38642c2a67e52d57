//! The files that a running job uses.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`job_files`] | reads its record of the files that it has used |
//! | [`job_root`] | resolves paths as the job does |
//! | [`paths`] | classifies files by path: temporary, or a log |
//! | [`dependents`] | the files whose identity the job depends on |
//! | [`lock_tables`] | those that it has entered in a table of its own locks |

pub(crate) mod dependents;
pub mod job_files;
pub mod job_root;
pub(crate) mod lock_tables;
pub mod paths;
