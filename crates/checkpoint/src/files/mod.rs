//! The files that a job uses: paths that must exist on the target, and contents that migrate with the job.
//!
//! | module | content |
//! | --- | --- |
//! | `held_file` | a path that the job uses, and how |
//! | `inventory` | lists these paths |
//! | `node_paths` | tells paths on the node's file systems from virtual and job-private ones |
//! | `hard_links` | finds another hard link to an unlinked file |
//! | `fingerprint` | hashes that distinguish files of equal name and size |
//! | [`tmpfs`] | the job's `/dev/shm` and other tmpfs mounts |
//! | `large` | pre-copy of large files that only the job can access |
//! | [`sparse`] | reads and writes file contents, skipping holes |

pub(crate) mod inventory;
pub(crate) mod large;
pub mod tmpfs;

/// Reads and writes file contents, skipping holes.
pub mod sparse {
    pub use checkpoint_model::sparse::Pieces;
}
