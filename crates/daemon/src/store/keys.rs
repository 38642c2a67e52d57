//! Keys of the directory for records that concern the directory itself. Only the nodes that keep it write them ([`super::rights`]).

/// The nodes that keep the directory ([`super::replicas`]).
pub const REPLICAS: &str = "replicas";
/// The tokens by which machines join, if several nodes keep the directory ([`super::tokens`]).
pub const TOKENS: &str = "tokens";
/// That a directory is being moved there; the value is the cluster's id ([`super::migrate_directory`]).
pub const MIGRATING: &str = "migrating";
/// That the directory was restored from a copy ([`super::restored`]).
pub const RESTORED: &str = "restored";

/// All of them.
pub const ALL: [&str; 4] = [REPLICAS, TOKENS, MIGRATING, RESTORED];
