//! Examines the node's files that a job uses.
//!
//! | module | content |
//! | --- | --- |
//! | `node_paths` | tells paths on the node's file systems from virtual and job-private ones |
//! | `hard_links` | finds another hard link to an unlinked file |
//! | `fingerprint` | hashes that distinguish files of equal name and size |
//! | `requirements` | derives the files that the offer requires from the files that the job uses |
//! | `deleted` | creates files without a name |

pub mod deleted;
pub mod fingerprint;
pub mod hard_links;
pub mod node_paths;
pub mod requirements;
