//! The checks of `migd doctor` for the paths between nodes and for the entry node.

use std::sync::Arc;

use api::{Finding, NodeAddress};
use cluster_addr::NodeRecord;
use daemon_cluster::network::context::NetworkContext;
use daemon_cluster::network::{entry, entry_hook, paths};
use daemon_node::machine::tunnel_check::{self, TunnelState};
use daemon_node::peer::protocol::paths::ProbeKind;
use daemon_node::topology::Reach;

/// Probes the path from another node. A link that filters job addresses is no fault as long as the tunnel works.
pub async fn between(node: &Arc<NetworkContext>, other: &NodeRecord) -> Option<Finding> {
    paths::probe_link(node, other).await;
    if !node.job_cache.all().is_empty() {
        return paths::confirm_tunnel(node, &other.name).await;
    }
    // Without jobs there is no tunnel, but the network's treatment of its datagrams can be tested.
    let is_needed = node.topology().is_tunnelled(&other.name);
    if !is_needed || paths::probe(node, other, ProbeKind::TunnelPort, false, 2 * paths::ROUNDS).await != Some(false) {
        return None;
    }
    let other = NodeAddress { name: other.name.clone(), peer: other.peer, hops: Vec::new() };
    tunnel_check::finding(&other, TunnelState::Closed)
}

/// Checks the entry hooks, and that the network routes the prefixes to a node where it has to.
pub async fn entry_node(node: &Arc<NetworkContext>) -> Vec<Finding> {
    if node.reach() == Reach::Routed {
        return Vec::new();
    }
    let mut findings = hook_failures(node);
    let prefixes: Vec<_> = entry_hook::prefixes(node).iter().map(ToString::to_string).collect();
    let prefixes = prefixes.join(" and ");
    let unreachable = "clients outside the cluster can't reach the jobs' addresses";
    let set_hook = "set entry-hook in /etc/migd/migd.toml on all nodes (see /usr/share/doc/migd/docs/guides/cloud.md), \
                    then: systemctl restart migd";
    let Some(holder) = entry::holder(node) else {
        let members = node.members.all();
        let is_filtered = members.iter().all(|member| member.links.as_ref().is_some_and(|links| links.is_mute));
        if is_filtered && !members.is_empty() && findings.is_empty() {
            let what = format!("the network filters job addresses, and routes {prefixes} to no node");
            findings.push(Finding::new(what, unreachable, set_hook));
        }
        return findings;
    };
    let name = &holder.record.name;
    let is_routed = match *name == node.name {
        true => entry::probe_route(node, 2 * paths::ROUNDS).await,
        false => holder.links.as_ref().and_then(|links| links.is_routed),
    };
    if is_routed == Some(false) {
        let remedy = match &node.options().entry_hook {
            Some(hook) => format!(
                "disable the nodes' source and destination checks, allow UDP port {} from the nodes to the prefixes, and \
                 on node {}: {}",
                node.peer.port(),
                node.name,
                entry_hook::command_line(node, hook)
            ),
            None => set_hook.to_owned(),
        };
        findings.push(Finding::new(
            format!("the network doesn't route {prefixes} to the entry node {name}"),
            unreachable,
            remedy,
        ));
    }
    if entry::successors(node, Some(name)).is_empty() && !paths::probing_members(node).is_empty() {
        let what = format!("node {name} is the entry node, and no other node has an entry hook");
        findings.push(Finding::new(what, format!("while node {name} is down, {unreachable}"), set_hook));
    }
    findings
}

fn hook_failures(node: &NetworkContext) -> Vec<Finding> {
    let why = "the entry node's role can't move to that node at a drain or a failure";
    let own = node.path_state().hook_failure().map(|failure| {
        let log = entry_hook::log(node);
        let remedy = format!("repair the hook, whose output is in {}, then: systemctl restart migd", log.display());
        Finding::new(format!("the entry hook of node {} failed: {failure}", node.name), why, remedy)
    });
    let others = paths::probing_members(node).into_iter().filter_map(|member| {
        let (name, failure) = (member.record.name, member.links?.hook_failure?);
        let what = format!("the entry hook of node {name} failed: {failure}");
        Some(Finding::new(what, why, format!("on node {name}: migd doctor")))
    });
    own.into_iter().chain(others).collect()
}
