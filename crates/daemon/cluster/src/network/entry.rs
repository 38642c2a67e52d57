//! The entry node: the one node to which a network such as a cloud's routes the cluster's prefixes, and from which alone
//! it accepts their packets.
//!
//! A node claims the role when a probe to a prefix arrives at it, or when it has run its entry hook. Claims spread with
//! the heartbeats and the latest wins, so the role moves without the cluster store. If two nodes run their hooks at once,
//! the network decides: the claimant's probes fail, and the other node's succeed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind};
use daemon_node::node::members::Member;
use daemon_node::node::ping;
use daemon_node::peer::protocol::Pong;
use daemon_node::peer::protocol::paths::ProbeKind;
use daemon_node::peer::{PeerError, request};
use daemon_node::task::boxed;
use daemon_node::timing::TIMING;
use daemon_node::topology::{EntryClaim, NodeLinks, Reach};
use ipnet::IpNet;
use tokio::time::sleep;

use super::context::NetworkContext;
use super::{entry_hook, paths, topology_watch};

const TICK: Duration = Duration::from_millis(500);
/// The longest interval at which the other nodes probe while no entry node is confirmed.
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The delay before a hook that has failed runs again.
const HOOK_RETRY: Duration = Duration::from_secs(15);
/// How long the network may take to apply a new route after the hook has exited.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between probes while the route changes.
const ROUTE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Finds out whether the network routes to this node, and takes the role over when the entry node fails.
#[boxed]
pub async fn watch(node: Arc<NetworkContext>) -> ! {
    let (mut takeover, mut search) = (Takeover::default(), Search::default());
    loop {
        if node.reach() != Reach::Routed {
            let _role = node.path_state().role.lock().await;
            takeover.step(&node).await;
            search.step(&node).await;
        }
        sleep(TICK).await;
    }
}

/// The entry node, if a node of the cluster has claimed the role.
pub fn holder(node: &NetworkContext) -> Option<Member> {
    let name = node.path_state().entry().node?;
    node.members.member(&name).map(|member| up_to_date(node, member))
}

/// Updates the state of the member if it is this node.
fn up_to_date(node: &NetworkContext, mut member: Member) -> Member {
    if member.record.name == node.name {
        (member.links, member.last_seen) = (Some(topology_watch::own_links(node)), Some(Instant::now()));
    }
    member
}

fn reports(member: &Member, holds: impl Fn(&NodeLinks) -> bool) -> bool {
    member.links.as_ref().is_some_and(holds)
}

/// The live nodes other than `holder` that have an entry hook, the most suitable first.
pub fn successors(node: &NetworkContext, holder: Option<&str>) -> Vec<Member> {
    let mut able: Vec<_> = node.members.all().into_iter().map(|member| up_to_date(node, member)).collect();
    able.retain(|member| Some(&*member.record.name) != holder && member.is_alive());
    able.retain(|member| reports(member, |links| links.has_hook && !links.is_joining));
    able.sort_by_key(|member| (reports(member, |links| links.hook_failure.is_some()), member.drained));
    able
}

/// Decides when this node runs its hook of its own accord.
#[derive(Default)]
struct Takeover {
    failed: Option<Instant>,
    /// Since when the entry node's machine has been up without a serving daemon.
    unserved: Option<Instant>,
}

impl Takeover {
    async fn step(&mut self, node: &Arc<NetworkContext>) {
        if node.options().entry_hook.is_none() || !is_due(node) {
            self.unserved = None;
            return;
        }
        if self.failed.is_some_and(|failed| failed.elapsed() < HOOK_RETRY) {
            return;
        }
        // This node may be the one that is cut off, or may have missed a later claim.
        let responses = ping_and_update(node).await;
        if responses.iter().filter(|(_, response)| response.is_ok()).count() * 2 < responses.len() || !is_due(node) {
            return;
        }
        let holder = node.path_state().entry().node.filter(|name| *name != node.name);
        let response = responses.iter().find(|(member, _)| Some(&member.record.name) == holder.as_ref());
        // A node forwards packets without its daemon, whereas its jobs can't follow a change of the exit node.
        if matches!(response, Some((_, Ok(_) | Err(PeerError::NotListening { .. }))))
            && self.unserved.get_or_insert_with(Instant::now).elapsed() < TIMING.replace_after
        {
            return sleep(TIMING.heartbeat_interval).await;
        }
        self.failed = run_hook(node, false).await.is_err().then(Instant::now);
    }
}

/// Whether this node should run its hook, as far as it knows.
fn is_due(node: &NetworkContext) -> bool {
    let paths = node.path_state();
    let has_failed = paths.hook_failure().is_some();
    let claim = paths.entry();
    if claim.node.as_ref() == Some(&node.name) {
        return has_failed || claim.hooked != entry_hook::prefixes(node);
    }
    if holder(node).is_some_and(|holder| holder.is_responsive() && !reports(&holder, |links| links.is_joining)) {
        return false;
    }
    // When all hooks have failed, each node keeps trying its own.
    let is_turn =
        |first: &Member| first.record.name == node.name || reports(first, |links| links.hook_failure.is_some());
    successors(node, claim.node.as_deref()).first().is_some_and(is_turn)
}

/// Probes where the network routes the prefixes.
#[derive(Default)]
struct Search {
    /// The time of the last probe, and the interval before the next.
    last: Option<(Instant, Duration)>,
}

impl Search {
    async fn step(&mut self, node: &Arc<NetworkContext>) {
        let is_holder = node.path_state().entry().node.as_ref() == Some(&node.name);
        if !needs_entry_node(node) {
            if is_holder && !node.members.any(|member| member.links.is_none()) {
                claim(node, EntryClaim::default()).await;
            }
            return;
        }
        let is_settled =
            |holder: Member| holder.is_alive() && !reports(&holder, |links| links.is_routed == Some(false));
        if !is_holder && holder(node).is_some_and(is_settled) {
            self.last = None;
            return node.path_state().set_routed(None);
        }
        if self.last.is_some_and(|(at, interval)| at.elapsed() < interval) {
            return;
        }
        let interval = match (probe_route(node, paths::ROUNDS).await, self.last) {
            (Some(true), _) if !is_holder => {
                claim(node, EntryClaim { node: Some(node.name.clone()), ..EntryClaim::default() }).await;
                TIMING.probe_interval
            }
            (None, _) if paths::probing_members(node).is_empty() => TICK,
            _ if is_holder => TIMING.probe_interval,
            (_, last) => last.map_or(TICK, |(_, interval)| (interval * 2).min(SEARCH_INTERVAL_MAX)),
        };
        self.last = Some((Instant::now(), interval));
    }
}

/// Whether the network may be one that accepts job addresses from one node only.
fn needs_entry_node(node: &NetworkContext) -> bool {
    // Some clouds give each machine a subnet of its own.
    let is_alone = |net: &IpNet| net.addr().is_ipv4() && net.prefix_len() == 32;
    let has_no_link = |links: &NodeLinks| {
        let mut of_ipv4 = links.networks.iter().filter(|net| net.addr().is_ipv4()).peekable();
        of_ipv4.peek().is_some() && of_ipv4.all(is_alone)
    };
    let shows_it = |links: &NodeLinks| links.has_hook || links.is_isolated || has_no_link(links);
    node.options().entry_hook.is_some()
        || node.topology().is_isolated
        || node.members.any(|member| reports(member, shows_it))
}

/// Whether a packet from another node to a prefix arrives here. `None` if no node can send one.
#[boxed]
pub async fn probe_route(node: &NetworkContext, rounds: u32) -> Option<bool> {
    let mut is_routed = None;
    // The first node may be going down.
    for Member { record, .. } in paths::probing_members(node).into_iter().take(2) {
        is_routed = paths::probe(node, &record, ProbeKind::Prefixes, false, rounds).await;
        if is_routed.is_some() {
            break;
        }
    }
    node.path_state().set_routed(is_routed);
    is_routed
}

async fn claim(node: &Arc<NetworkContext>, claim: EntryClaim) {
    tracing::info!(is_entry = claim.node.is_some(), "this node's role as the entry node has changed");
    node.path_state().claim(claim);
    topology_watch::update(node).await;
    paths::announce(node, paths::probing_members(node).into_iter().map(|member| member.record.peer).collect()).await;
}

/// Runs the hook and claims the role. Packets must leave through the node that the network routes to, so the claim is made
/// as soon as a probe arrives, which may be before or after the hook exits. Without `needs_proof`, the hook's success
/// is enough.
async fn run_hook(node: &Arc<NetworkContext>, needs_proof: bool) -> Result<(), String> {
    let hook = node.options().entry_hook.as_deref().ok_or("the node has no entry-hook")?;
    let prefixes = entry_hook::prefixes(node);
    let own = EntryClaim { node: Some(node.name.clone()), hooked: prefixes.clone(), ..EntryClaim::default() };
    tracing::info!("running the entry hook");
    let routed = async {
        while probe_route(node, 1).await != Some(true) {
            sleep(ROUTE_POLL_INTERVAL).await;
        }
    };
    let hook = entry_hook::run(node, hook, &prefixes);
    tokio::pin!(routed, hook);
    let result = tokio::select! {
        () = &mut routed => {
            claim(node, own).await;
            hook.await
        }
        result = &mut hook => match result {
            Ok(()) if needs_proof && tokio::time::timeout(ROUTE_TIMEOUT, routed).await.is_err() => {
                Err(format!("it succeeded, but {} s later the network doesn't route to the node", ROUTE_TIMEOUT.as_secs()))
            }
            Ok(()) => {
                claim(node, own).await;
                Ok(())
            }
            failed => failed,
        },
    };
    if let Err(failure) = &result {
        tracing::error!(failure, log = %entry_hook::log(node).display(), "the entry hook failed");
    }
    node.path_state().set_hook_failure(result.clone().err());
    result
}

/// Makes this node the entry node, at the request of a drain.
///
/// # Errors
/// If its hook fails.
#[boxed]
pub async fn take(node: &Arc<NetworkContext>) -> Result<(), ApiError> {
    let _role = node.path_state().role.lock().await;
    // The claim must supersede the latest one.
    ping_and_update(node).await;
    let holder = holder(node);
    if holder.as_ref().is_some_and(|holder| holder.record.name == node.name) {
        return Ok(());
    }
    // Probes may be filtered, unless they have reached the present entry node.
    let needs_proof = holder.is_some_and(|holder| reports(&holder, |links| links.is_routed == Some(true)));
    run_hook(node, needs_proof).await.map_err(|failure| ApiError::new(ErrorKind::Unavailable, failure))
}

/// The nodes that can take the role over if node `name` has it, or else a warning for the operator who drains it.
///
/// # Errors
/// The warning.
pub fn plan_handover(node: &NetworkContext, name: &str) -> Result<Vec<Member>, String> {
    if holder(node).is_none_or(|holder| holder.record.name != name) {
        return Ok(Vec::new());
    }
    let mut able = successors(node, Some(name));
    able.retain(|member| !member.drained);
    if able.is_empty() {
        return Err(format!(
            "node {name} is the entry node, and no other node that is up and not drained has an entry-hook: while node \
             {name} is down, clients outside the cluster can't reach any job's address. Route the cluster's prefixes \
             to another node first"
        ));
    }
    Ok(able)
}

/// Moves the role away from node `name`, if it has it and another node can take it. Returns a note for the operator.
///
/// # Errors
/// If the hooks of all other nodes fail.
#[boxed]
pub async fn hand_over(node: Arc<NetworkContext>, name: String) -> Result<Option<String>, ApiError> {
    if holder(&node).is_some_and(|holder| holder.record.name == name) {
        // The role may have just moved, and a node that has just started may not have reported its hook yet.
        ping_and_update(&node).await;
    }
    let able = match plan_handover(&node, &name) {
        Ok(able) if able.is_empty() => return Ok(None),
        Ok(able) => able,
        Err(warning) => return Ok(Some(warning)),
    };
    let mut failures = Vec::new();
    for Member { record, .. } in able {
        let request = request::TakeEntry { from: node.name.clone() };
        let taken = match record.name == node.name {
            true => take(&node).await,
            false => node.peers.request_without_timeout(record.peer, request).await.map_err(ApiError::from),
        };
        match taken {
            Ok(()) => return Ok(Some(format!("node {} is now the entry node instead of node {name}", record.name))),
            Err(error) => failures.push(format!("on node {}: {}", record.name, error.message)),
        }
    }
    let message = format!(
        "node {name} is the entry node, and the role can't move because the entry hook failed {}",
        failures.join("; ")
    );
    let hint = format!("repair the hook, or migrate the jobs anyway: migd drain --keep-going {name}");
    Err(ApiError::new(ErrorKind::Unavailable, message).hint(hint))
}

/// Pings all nodes, and derives the topology from their responses.
async fn ping_and_update(node: &Arc<NetworkContext>) -> Vec<(Member, Result<Pong, PeerError>)> {
    let responses = ping::all(node, Some(topology_watch::own_links(node))).await;
    topology_watch::update(node).await;
    responses
}
