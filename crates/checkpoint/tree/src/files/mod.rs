//! The files that a job uses: paths that must exist on the target, and contents that migrate with the job.
//!
//! | module | content |
//! | --- | --- |
//! | `inventory` | lists these paths |
//! | `lock` | a lock on one of these files |
//! | [`tmpfs`] | the job's `/dev/shm` and other tmpfs mounts |
//! | `large` | pre-copy of large files that only the job can access |

pub(crate) mod inventory;
pub(crate) mod large;
pub(crate) mod lock;
pub mod tmpfs;

/// Reads and writes file contents, skipping holes.
pub mod sparse {
    pub use checkpoint_model::sparse::Pieces;
}
