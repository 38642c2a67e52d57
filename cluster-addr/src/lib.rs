//! A cluster store, and an allocator of cluster-wide unique IP addresses on top of it.
//!
//! - [`store`]: a key-value interface with transactions and watches, and its two backends: [`store::embedded`] (a file
//!   on one node) and [`store::etcd`].
//! - [`records`]: the stored records of the cluster and its nodes, address blocks, addresses and jobs.
//! - [`membership`]: the records of node keys and expelled nodes.
//! - [`volumes`]: the records of which node has the current copy of each volume.
//! - [`allocator`]: picks addresses from the blocks that a node leases, without I/O or a clock.
//! - [`cluster`]: the operations that a node performs on the store, such as creating a job or changing its owner.
//!
//! An address is assigned only by a transaction that finds it unused, so two nodes can't assign the same address even
//! if their allocators disagree about who leases its block.
//!
//! # Example
//!
//! ```
//! use std::sync::Arc;
//!
//! use cluster_addr::{AddressChoice, Cluster, Embedded, JobId, NewJob, NodeRecord};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path().join("store.redb");
//! let node = NodeRecord { name: "a".into(), peer: "192.0.2.1:7070".parse()?, hops: Vec::new() };
//! let store = Arc::new(Embedded::open(&path)?);
//! let cluster = Cluster::create(store, "example".into(), &["10.77.0.0/24".parse()?], node).await?;
//!
//! let id = JobId::from_entropy([7; 12]);
//! let job = NewJob { id, name: "web".into(), command: vec![], started_ms: 0, wanted: AddressChoice::Any };
//! assert_eq!(cluster.create_job(job).await?.address.to_string(), "10.77.0.1");
//! # Ok(())
//! # }
//! ```
//!
//! `cargo run -p cluster-addr --example allocate` lets three nodes allocate at once, and compete for a job.
//!
//! # Invariants
//!
//! * Only a transaction allocates an address. The allocator's state is a cache. The transaction that creates a job
//!   requires that this run of the daemon leases the address block, and that the address is unused or its quarantine
//!   has expired. So a crash loses nothing, and a lease can be revoked at any time. Quarantine runs on the lease
//!   holder's monotonic clock, and restarts with the daemon. Only the owner or an operator removes a job's record.

#![warn(missing_docs)]

pub mod allocator;
pub mod cluster;
pub mod membership;
pub mod records;
pub mod store;
pub mod volumes;

pub use cluster::{AddressChoice, Cluster, ClusterError, NewJob, Transfer};
pub use records::{BlockRecord, ClusterRecord, DrainMark, JobId, JobRecord, MarkedNode, NodeRecord, Owner, Prefix};
pub use store::embedded::Embedded;
#[cfg(feature = "etcd")]
pub use store::etcd::Etcd;
pub use store::{ClusterStore, StoreError};
pub use volumes::{StoredVolume, VolumeKind, VolumeRecord};

/// Runs the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
