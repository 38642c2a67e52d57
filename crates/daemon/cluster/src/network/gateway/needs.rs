//! Derives the gateway's required configuration from the cached settings and the cluster's nodes.

use std::net::SocketAddr;

use api::{GatewayId, NodeAddress};
use cluster_addr::NodeRecord;
use daemon_node::machine::gateway::GatewayNeeds;
use daemon_node::node::members::Member;
use daemon_node::peer::protocol::PortRecord;
use daemon_node::timing::TIMING;
use node_net::gateway::PortForward;

use crate::network::context::NetworkContext;

/// The other nodes, and whether each is reached through the tunnel.
pub fn peers(node: &NetworkContext) -> Vec<(NodeAddress, bool)> {
    let topology = node.topology();
    let others = node.members.filter_map(|member| (member.record.name != node.name).then(|| member.record.clone()));
    let describe = |NodeRecord { name, peer, hops }| {
        let is_tunnelled = topology.is_tunnelled(&name);
        (NodeAddress { name, peer, hops }, is_tunnelled)
    };
    others.into_iter().map(describe).collect()
}

/// The required state of the gateway; `None` until the store has been read.
pub fn of_gateway(node: &NetworkContext) -> Option<GatewayNeeds> {
    let forward = |record: &PortRecord, address| {
        let to = SocketAddr::new(address, record.port.job_port);
        let mut forward = PortForward::new(record.port.transport as u8, record.port.node_port, to);
        forward.clients = record.clients();
        forward
    };
    let is_down =
        |member: &Member| member.silence().unwrap_or_else(|| node.gateways.started.elapsed()) > TIMING.replace_after;
    let down = node.members.filter_map(|member| {
        (member.record.name != node.name && is_down(member)).then(|| GatewayId::of_node(member.record.peer.ip()))
    });
    let state = node.gateways.state();
    let settings = state.settings.as_ref()?;
    // The gateway must not take the packets of a program that has the port.
    let bound = settings.ports.iter().filter(|(port, _)| !state.unbound.contains_key(port)).map(|(_, record)| record);
    // It captures a port on all addresses, so only the proxy serves one with a single address.
    let bound = bound.filter(|record| record.port.address.is_none());
    Some(GatewayNeeds {
        is_used: settings.nat.is_some() || !settings.ports.is_empty(),
        translates: settings.nat == Some(true),
        ports: bound.flat_map(|record| record.addresses.iter().map(|address| forward(record, *address))).collect(),
        routed: node.entry(),
        down: down.into_iter().collect(),
        inherits_firewall: settings.inherits_firewall,
    })
}
