//! The node with the subsystems that follow the nodes of its cluster.

use std::sync::Arc;

use daemon_cluster::load::context::LoadContext;
use daemon_cluster::network::context::NetworkContext;
use daemon_jobs::context::JobContext;
use daemon_node::node::{Node, extends_node};

use super::backup_source::BackupSource;

pub struct MembershipContext {
    pub node: Arc<Node>,
    pub network: Arc<NetworkContext>,
    pub load: Arc<LoadContext>,
    pub lifecycle: Arc<JobContext>,
    pub backup_source: BackupSource,
}

extends_node!(MembershipContext);
