//! Transfers between two nodes' storage over a socket pair. The tests need root: each runs in a mount namespace with
//! its own disks.

mod alterations;
mod content;
mod corruption;
mod flags;
mod links;
mod pauses;
mod random;
mod refusals;
mod snapshot;
mod space;
mod standby;
mod support;
mod tracking;
