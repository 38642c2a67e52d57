//! The features of other daemons and of shims, which may be of earlier releases.

use serde::{Deserialize, Serialize};

/// An addition to the protocols. A peer that has one also has those before it. The numbers are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Any query to a job's shim.
    Ask = 1,
    Doctor = 2,
    /// [`api::Isolation`].
    Isolation = 3,
    /// Node certificates.
    Membership = 4,
    /// Returning a job that hasn't begun to run, and resolving a stuck migration.
    Rollback = 5,
    /// [`api::RunRequest::restart`].
    Restart = 6,
    /// Checkpoints, and copying a job's open files.
    Checkpoints = 7,
    /// Volumes, typed obstacles and dry runs.
    Storage = 8,
    /// The limits, predictions, additional connections and cancellation of migrations.
    Limits = 9,
    /// Gateways, published ports, path probes and the jobs' resolver.
    Network = 10,
    /// [`api::JobDefinition`]: restart policies, health checks, terminals and upgrades.
    Services = 11,
    /// Gossip, placement constraints, statistics and the history of migrations.
    Balance = 12,
    /// Containers.
    Images = 13,
    /// Records of jobs that don't run, and checked deletions of volumes.
    Manifests = 14,
    /// Birth times and device numbers in transfers, security labels, preallocated volumes and `migd volume convert`.
    FileIdentity = 15,
    /// [`api::TcpEngine::Kernel`].
    KernelTcp = 16,
    /// Standby copies, automatic failover, pauses, and backups of volumes and of the store.
    Standby = 17,
    /// [`api::JobDefinition::docker_option`].
    Settings = 18,
    /// Checks whether a job could fail over, and failovers that a stop calls off.
    FailoverChecks = 19,
    /// A fetch keeps the target's old copy usable until the new one is complete.
    JournaledFetch = 20,
    /// The lineage and rank of copies, and `migd volume revert`.
    Lineage = 21,
    /// [`api::ContainerOptions::shares_pids`].
    SharedPids = 22,
    /// File flags and renamed directories in transfers, and the seals and repairs of standby copies.
    VerifiedCopies = 23,
    /// One request renews many leases.
    RenewAll = 24,
}

/// The features that a peer has. Release 0.1.0 has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Features(u32);

impl Features {
    /// Those of this release.
    pub const OWN: Features = Features::up_to(Feature::RenewAll);

    pub(crate) const fn up_to(last: Feature) -> Features {
        Features(last as u32)
    }

    pub fn has(self, feature: Feature) -> bool {
        self.0 >= feature as u32
    }
}
