//! Commands that migrate jobs: `move`, `drain`, `undrain`, `balance`, `checkpoint` and `restore`.

pub mod balance;
mod checkpoint_volumes;
pub mod checkpoints;
pub mod drain;
mod idle;
mod limits;
pub mod move_job;
pub mod undrain;
