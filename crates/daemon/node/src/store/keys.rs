//! Keys of the records that describe the store itself. Only nodes with direct access to the store may write them
//! ([`super::access`]).

/// The nodes that hold a replica (`daemon_cluster::replication::replicas`).
pub const REPLICAS: &str = "replicas";
/// The join tokens, if the store is replicated (`daemon_cluster::pki::tokens`).
pub const TOKENS: &str = "tokens";
/// Marks an etcd as the target of an unfinished store migration. The value is the cluster's ID (`daemon_cluster::replication::migrate`).
pub const MIGRATING: &str = "migrating";
/// Records that the store was restored from a backup (`daemon_cluster::replication::restore`).
pub const RESTORED: &str = "restored";
/// The node that keeps a backup of the embedded store (`daemon::membership::backup_source`).
pub const BACKUP_KEEPER: &str = "backup-keeper";

/// All of these keys.
pub const ALL: [&str; 5] = [REPLICAS, TOKENS, MIGRATING, RESTORED, BACKUP_KEEPER];
