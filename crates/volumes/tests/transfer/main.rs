//! Transfers between two nodes' storage over a socket pair. The tests need root: each has a mount namespace with disks
//! of its own.

mod content;
mod garbage;
mod random;
mod refusals;
mod scene;
mod snapshot;
