//! The integration tests of `lifecycle`.

mod container_groups;
mod lease;
mod simulation;
