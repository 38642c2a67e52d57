//! The node with the subsystems that follow the nodes of its cluster.

use std::sync::Arc;

use super::backup_source::BackupSource;
use crate::jobs::context::JobContext;
use crate::load::context::LoadContext;
use crate::network::context::NetworkContext;
use crate::node::{Node, extends_node};

pub struct MembershipContext {
    pub node: Arc<Node>,
    pub network: Arc<NetworkContext>,
    pub load: Arc<LoadContext>,
    pub lifecycle: Arc<JobContext>,
    pub backup_source: BackupSource,
}

extends_node!(MembershipContext);
