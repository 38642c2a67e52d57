//! Repairs network configuration that was changed externally: an uplink that goes down loses its routes and proxy
//! entries, a restarting network manager removes routes that it doesn't know, or an administrator resets a sysctl.
//!
//! Netlink notifications trigger an immediate repair, and a periodic check catches the rest. The daemon repairs eBPF
//! programs, sysctls and routes to other nodes. Each shim repairs its job's routes and announcements, because only it
//! knows whether the job is migrating.

use std::sync::Arc;
use std::time::Duration;

use daemon_node::machine::Machine;
use daemon_node::machine::kernel_setup::EXIT_PRIORITY;
use daemon_node::task::boxed;
use node_net::links::{ANNOUNCED_METRIC, OWN_METRIC, PROXY_METRIC, REMOTE_METRIC};
use sys::net::netlink::{Monitor, Notice};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::context::NetworkContext;
use super::{reconcile, routes, topology_watch};

/// Interval of the periodic check.
const PERIOD: Duration = Duration::from_secs(30);
/// How long to collect notifications, which come in bursts, for example when an interface comes up.
const GROUP: Duration = Duration::from_millis(10);

/// The parts of the configuration that may need repair.
#[derive(Debug, Clone, Copy, Default)]
struct Damage {
    /// The node-wide configuration, which the daemon maintains.
    to_node: bool,
    /// The jobs' routes, which the shims maintain.
    to_jobs: bool,
    /// The neighbours' ARP and NDP caches, which need new announcements.
    to_neighbours: bool,
}

/// Repairs the network whenever necessary.
#[boxed]
pub async fn watch(node: Arc<NetworkContext>) -> ! {
    let mut notices = notices(&*node.machine);
    loop {
        let damage = match tokio::time::timeout(PERIOD, next(&node, &mut notices)).await {
            Ok(damage) => damage,
            Err(_) => Damage { to_node: true, to_jobs: true, to_neighbours: false },
        };
        if damage.to_node {
            // The heartbeats of a large cluster don't look up the route to each node.
            if node.members.is_large() {
                topology_watch::update(&node).await;
            }
            reconcile::apply(&node);
            routes::repair(&node).await;
        }
        if damage.to_jobs {
            reconcile::repair_jobs(&node.jobs, damage.to_neighbours);
        }
    }
}

/// Netlink notifications, read by dedicated threads.
fn notices(machine: &dyn Machine) -> UnboundedReceiver<Notice> {
    let (sender, receiver) = unbounded_channel();
    let start = |monitor: Monitor| {
        let sender = sender.clone();
        let forward = move || {
            while let Ok(notices) = monitor.next() {
                if notices.into_iter().any(|notice| sender.send(notice).is_err()) {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("network".into()).spawn(forward)
    };
    for monitor in machine.watch_network() {
        if let Err(error) = monitor.and_then(start) {
            tracing::debug!(%error, "can't subscribe to network notifications");
        }
    }
    receiver
}

/// Waits for changes that may have done damage.
async fn next(network: &NetworkContext, notices: &mut UnboundedReceiver<Notice>) -> Damage {
    let mut damage = Damage::default();
    while !damage.to_node && !damage.to_jobs {
        let Some(notice) = notices.recv().await else { return std::future::pending().await };
        damage.add(&notice, network.uplinks());
        tokio::time::sleep(GROUP).await;
        while let Ok(notice) = notices.try_recv() {
            damage.add(&notice, network.uplinks());
        }
    }
    damage
}

impl Damage {
    fn add(&mut self, notice: &Notice, uplinks: &[String]) {
        match notice {
            Notice::Device { name } => {
                let is_uplink = uplinks.contains(name);
                self.to_node = true;
                self.to_jobs |= is_uplink;
                self.to_neighbours |= is_uplink;
            }
            Notice::Lost => *self = Damage { to_node: true, to_jobs: true, to_neighbours: true },
            Notice::RouteRemoved { metric: REMOTE_METRIC | PROXY_METRIC | EXIT_PRIORITY }
            | Notice::RuleRemoved
            | Notice::Address
            | Notice::ProgramRemoved
            | Notice::Settings => {
                self.to_node = true;
            }
            Notice::RouteRemoved { metric: ANNOUNCED_METRIC | OWN_METRIC } => self.to_jobs = true,
            Notice::RouteAdded {
                metric: ANNOUNCED_METRIC | OWN_METRIC | PROXY_METRIC | REMOTE_METRIC | EXIT_PRIORITY,
            } => {}
            // The gateway mirrors the node's own routes.
            Notice::RouteAdded { .. } | Notice::RouteRemoved { .. } => self.to_node = true,
        }
    }
}
