//! A job's lifecycle, from `migd run` until `migd rm`, as a state machine without I/O.
//!
//! One node *holds* a job: it has the job's directory, and a [`Machine`] for it. The machine compares the job's
//! [`State`], its processes and its [records in the store](StoreView), and asks for the next [`Effect`] that brings them
//! into agreement. A machine that is built from the disk after a crash therefore continues where the last one stopped.
//!
//! | module | purpose |
//! | --- | --- |
//! | `state` | the job's state on its node's disk |
//! | `store_view` | its manifest and its ownership record in the cluster store |
//! | `role` | whether a node holds the job, given both |
//! | `messages` | the machine's inputs and outputs |
//! | `machine` | admits requests, chooses effects, and applies their outcomes |
//! | `orphans` | the rules for records whose node doesn't have the job |
//! | `receipts` | the rules for a stop or a removal that a restored store has lost |
//! | [`containers`] | the containers of one run, which the job's shim supervises |
//! | [`copies`] | the copies of a volume: which one is current, and which may be overwritten or deleted |
//! | [`lease`] | when a job must be dead, and when another node may declare it lost |
//!
//! # Terms
//!
//! * A node has a job's *claim* while the job's ownership record names that node. To *claim* a job is to write that
//!   record, which also takes the job's name, addresses and volumes.
//! * A *tombstone* is the manifest of a removed job. It stays for the nodes that don't know of the removal yet.
//! * After the store was restored from a backup, each node *registers*: it enters the jobs and volumes on its disk. The
//!   *census* is the list of the nodes that have done so. Until it is complete, a missing record proves nothing.
//! * A *receipt* is a node's own copy of a stop or a removal that it has written for a job that it doesn't hold.
//!
//! # Invariants
//!
//! * A node that has a job's state without a [`Transit`] mark holds the job, unless it was declared lost. So the
//!   nodes' disks win over a store that was restored from a backup.
//! * A job's program starts only while its node has the claim.
//! * A new definition, and the intent to run, reach the disk before the store. The other intents need only one of the
//!   two, so that a job can be stopped on a full disk.
//! * Volumes are deleted only after the store has accepted [`Intent::Remove`] from the holder.

pub mod containers;
pub mod copies;
pub mod lease;
mod machine;
mod messages;
mod orphans;
mod receipts;
mod role;
mod state;
mod store_view;

pub use machine::{Machine, Progress};
pub use messages::{
    Cause, Definition, Durability, Effect, End, Event, Failure, Operation, Outcome, Refusal, Request, Signal, Ticket,
    Write,
};
pub use orphans::Orphan;
pub use receipts::{Correction, Receipt};
pub use state::{Intent, STABLE_AFTER_MS, State, Termination, Transit, Version};
pub use store_view::{Custody, ManifestView, Ownership, StoreView};
