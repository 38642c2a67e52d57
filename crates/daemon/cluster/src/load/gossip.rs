//! Exchanges load information with other daemons ([`balance::gossip`]).

use std::sync::Arc;
use std::time::{Duration, Instant};

use balance::gossip::wire::{Report, WireMessage};
use balance::load::{NodeLoad, PERIOD};
use daemon_node::peer::request;
use daemon_node::task::{self, boxed};
use daemon_node::timing::TIMING;
use tokio::time::timeout;

use super::context::LoadContext;

/// How long a period lasts if no measurement ends it. Other nodes take gossip as a sign of life, so it must go on.
const PERIOD_MAX: Duration = PERIOD.saturating_add(Duration::from_millis(250));

/// A node's load, as far as this node knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownLoad {
    pub name: String,
    /// The time since the node reported the load; zero for this node.
    pub age: Duration,
    pub load: NodeLoad,
}

/// The load of this node and of the other live nodes, by name. Those that have just started are missing.
pub fn known(node: &LoadContext) -> Vec<KnownLoad> {
    let others = node.members.filter_map(|member| {
        (member.record.name != node.name && member.is_alive()).then(|| member.record.name.clone())
    });
    let table = node.gossip.table();
    let other = |name: String| {
        let (age, report) = table.get(&name)?;
        Some(KnownLoad { name, age, load: report.load? })
    };
    let own = own_load(node).map(|load| KnownLoad { name: node.name.clone(), age: Duration::ZERO, load });
    let mut known: Vec<_> = others.into_iter().filter_map(other).chain(own).collect();
    known.sort_by(|a, b| a.name.cmp(&b.name));
    known
}

/// Sends one request after each measurement.
#[boxed]
pub async fn run(node: Arc<LoadContext>) -> ! {
    let mut samples = node.samples();
    let mut roster = None;
    loop {
        let _ = timeout(PERIOD_MAX, samples.changed()).await;
        let current = Some(node.members.version());
        if std::mem::replace(&mut roster, current) != current {
            let names =
                node.members.filter_map(|member| (member.record.name != node.name).then(|| member.record.name.clone()));
            node.gossip.table().set_nodes(names);
        }
        let report = Report::new(own_load(&node), node.gossip.digest());
        let Some(partner) = node.gossip.table().begin_period(report) else { continue };
        let node = Arc::clone(&node);
        // A dead partner must not delay the next period.
        task::spawn(async move {
            if exchange(&node, &partner).await.is_none() {
                node.gossip.table().handle_failure(&partner);
            }
        });
    }
}

async fn exchange(node: &LoadContext, partner: &str) -> Option<()> {
    let peer = node.members.get(partner)?.peer;
    // This also connects, so that the ages in the request are current when it is sent.
    node.peers.features(peer).await.ok()?;
    let (request, sent) = (request::Gossip(node.gossip.table().request()), Instant::now());
    let response: WireMessage = node.peers.request_within(peer, request, TIMING.heartbeat_timeout).await.ok()?;
    node.gossip.table().handle_response(&response, sent.elapsed());
    Some(())
}

fn own_load(node: &LoadContext) -> Option<NodeLoad> {
    let mut load = node.sample()?.node;
    load.is_reclaimed = node.gossip.is_reclaimed();
    Some(load)
}
