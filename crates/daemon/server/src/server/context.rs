//! The node with all of its subsystems.

use std::path::Path;
use std::sync::Arc;

use api::RequestedLimits;
use daemon_cluster::load::context::LoadContext;
use daemon_cluster::network::context::NetworkContext;
use daemon_cluster::placement::context::PlacementContext;
use daemon_jobs::context::JobContext;
use daemon_migration::balancer::context::BalancerContext;
use daemon_migration::balancer::state::BalancerState;
use daemon_migration::migration::context::MigrationContext;
use daemon_migration::monitor::context::MonitorContext;
use daemon_migration::monitor::history::History;
use daemon_node::node::{Node, extends_node};
use daemon_node::timing::TIMING;
use daemon_storage::context::StorageContext;

use crate::membership::backup_source::BackupSource;
use crate::membership::context::MembershipContext;

pub struct Daemon {
    pub node: Arc<Node>,
    pub network: Arc<NetworkContext>,
    pub load: Arc<LoadContext>,
    pub placement: Arc<PlacementContext>,
    pub storage: Arc<StorageContext>,
    pub monitor: Arc<MonitorContext>,
    pub lifecycle: Arc<JobContext>,
    pub migrations: Arc<MigrationContext>,
    pub balancer: Arc<BalancerContext>,
    pub membership: Arc<MembershipContext>,
}

extends_node!(Daemon);

impl Daemon {
    /// Builds the subsystems above `network`. `limits` are the defaults of migrations from this node.
    pub fn new(network: NetworkContext, limits: RequestedLimits, memory_max: u64) -> Daemon {
        let (node, network) = (network.node.clone(), Arc::new(network));
        let load = Arc::new(LoadContext::new(node.clone(), network.uplinks().to_vec()));
        let placement = Arc::new(PlacementContext::new(load.clone()));
        let storage = Arc::new(StorageContext {
            node: node.clone(),
            volumes: volumes::Storage::with_settings(
                &node.name,
                Path::new("/"),
                &node.paths.volumes(),
                volumes::StorageSettings { allows_unreserved: network.options().unreserved_volumes, memory_max },
            ),
            images: Default::default(),
            checkpoint_pauses: Default::default(),
            transfers: Default::default(),
        });
        let (history, counters) = (History::open(node.paths.root()), Default::default());
        let monitor = Arc::new(MonitorContext { node: node.clone(), load: load.clone(), history, counters });
        let lifecycle = Arc::new(JobContext {
            node: node.clone(),
            network: network.clone(),
            load: load.clone(),
            placement: placement.clone(),
            storage: storage.clone(),
            witness: lifecycle::lease::Witness::new(daemon_node::ids::number(), daemon_jobs::renewals::now_ms())
                .granting(TIMING.lease)
                .into(),
            renewals: Default::default(),
        });
        let migrations = Arc::new(MigrationContext::new(lifecycle.clone(), monitor.clone(), limits));
        let balancer = Arc::new(BalancerContext {
            node: node.clone(),
            load: load.clone(),
            placement: placement.clone(),
            migrations: migrations.clone(),
            balancer: BalancerState::new(&node.name),
        });
        let membership = Arc::new(MembershipContext {
            node: node.clone(),
            network: network.clone(),
            load: load.clone(),
            lifecycle: lifecycle.clone(),
            backup_source: BackupSource::new(network.options().no_store_backup),
        });
        Daemon { node, network, load, placement, storage, monitor, lifecycle, migrations, balancer, membership }
    }
}
