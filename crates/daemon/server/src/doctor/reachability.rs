//! The checks of `migd doctor` for the way out of a job and the way in: its node's gateway, and whether the network
//! replies to a job's address.
//!
//! The node pings its router and a few known neighbours three times: from its own address, from a local job's address,
//! and from that address through the gateway. Hosts that don't reply to the node itself prove nothing. Without a local
//! job, it uses the prefix's first address, which no job gets.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use api::Finding;
use daemon_cluster::network::context::NetworkContext;
use daemon_cluster::network::gateway;
use daemon_node::machine::echo::{Replies, Sender};
use daemon_node::node::Node;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::protocol::EchoProbe;
use daemon_node::peer::request;
use ipnet::{IpNet, Ipv4Net};
use sys::net::netlink::Netlink;
use tokio::task::{JoinSet, spawn_blocking};

/// The most hosts that are pinged.
const HOSTS_MAX: usize = 4;
/// How long another node may take to report whether it saw a reply.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the checks.
pub async fn examine(node: &Arc<NetworkContext>) -> Vec<Finding> {
    let mut findings = gateway_findings(node);
    findings.extend(route_finding(node).await);
    findings
}

async fn route_finding(node: &Arc<NetworkContext>) -> Option<Finding> {
    let is_here = |job: &Arc<LocalJob>| node.job_cache.get(job.id()).is_some_and(|record| record.home.is_none());
    let jobs: Vec<_> =
        node.jobs.all().into_iter().filter(|job| job.status().phase == Phase::Running).filter(is_here).collect();
    let settings = node.gateways.settings()?;
    let prefixes: Vec<_> = node.store.cluster().ok()?.record().prefixes.into_iter().map(|prefix| prefix.net).collect();
    let is_probed = |prefix: &Ipv4Net| jobs.first().is_none_or(|job| prefix.contains(&job.file.address));
    let prefix =
        prefixes.iter().filter_map(|net| if let IpNet::V4(net) = net { Some(*net) } else { None }).find(is_probed)?;
    let address = jobs.first().map_or(prefix.network(), |job| job.file.address);
    let hosts = hosts(node, &prefixes).ok()?;
    let first = *hosts.first()?;
    let view = node.machine.gateway_status().map(|status| status.view).unwrap_or_default();
    let gateway = view.translator_for(address.into(), first.into());
    // Behind an exit node, the job's own packets take another path than this node's.
    let is_direct = node.topology().exit.is_none();
    let can_translate = !node.machine.respects_firewall() || node.options().nat_through_firewall;
    if jobs.is_empty() && (!is_direct || (settings.nat == Some(true) && can_translate)) {
        return None;
    }
    let senders = [Some(Sender::Node), is_direct.then_some(Sender::Job), gateway.map(|_| Sender::Gateway)];
    let senders: Vec<_> = senders.into_iter().flatten().collect();
    let mut probe = EchoProbe { address, is_unused: jobs.is_empty(), nonce: [0; 4] };
    daemon_node::ids::random(&mut probe.nonce).ok()?;
    let ping = || {
        let (hosts, senders) = (hosts.clone(), senders.clone());
        async move { spawn_blocking(move || probe.ping(&hosts, gateway, &senders)).await.ok()?.ok() }
    };
    let replies: Replies = ping().await?;
    let (name, host) = (&node.name, *replies.to(Sender::Node).first()?);
    let fails = |sender| senders.contains(&sender) && replies.to(sender).is_empty();
    if fails(Sender::Gateway) {
        return Some(Finding::new(
            format!("{host} replies to node {name}, but not through the node's gateway"),
            "jobs on that node can't open connections to hosts outside the cluster, perhaps because a tc filter drops the replies",
            format!("tc filter show ingress dev {}", node.uplinks().first()?),
        ));
    }
    // A route may lead to another node, which forwards only the addresses of jobs.
    if !fails(Sender::Job) || (probe.is_unused && tokio::join!(others_see(node, probe), ping()).0) {
        return None;
    }
    let what = format!(
        "the network has no route to the jobs' prefix {prefix}: {host} replies to node {name}, but not to {address}"
    );
    let route = format!("ip route add {prefix} via {}", node.address().hop_for(address.into())?);
    let isolated = "jobs can't reach hosts outside the cluster, nor be reached by them";
    if !can_translate {
        return Some(Finding::new(what, isolated, format!("on {host}: {route}")));
    }
    if gateway.is_none() {
        let why = format!("{isolated}. Translate their connections, or add a route on {host}: {route}");
        return Some(Finding::new(what, why, "migd cluster nat on"));
    }
    for job in jobs.iter().filter(|_| settings.ports.is_empty()) {
        if let Some(port) = listening_port(job).await {
            let job = &job.file.spec.name;
            let why = format!(
                "no client outside the cluster can reach job {job}, unless it is started with `migd run -p {port}`"
            );
            return Some(Finding::new(what, why, format!("on {host}: {route}")));
        }
    }
    None
}

/// Whether another node receives a reply to the probe, or can't tell.
async fn others_see(node: &Arc<Node>, probe: EchoProbe) -> bool {
    let mut asked = JoinSet::new();
    for member in node.members.all().into_iter().filter(|member| member.record.name != node.name) {
        let (node, request) = (Arc::clone(node), request::WatchEcho(probe));
        asked.spawn(async move { node.peers.request_within(member.record.peer, request, WATCH_TIMEOUT).await });
    }
    asked.join_all().await.into_iter().any(|has_seen| has_seen.unwrap_or(true))
}

fn gateway_findings(node: &NetworkContext) -> Vec<Finding> {
    let (name, health) = (&node.name, gateway::health(node));
    let mut findings: Vec<_> = health.failure.iter().map(|failure| gateway::failure_finding(name, failure)).collect();
    for (record, error) in health.unbound {
        let (port, transport) = (record.port.node_port, record.port.transport);
        findings.push(Finding::new(
            format!("node {name} can't bind port {port}/{transport} of job {}: {error}", record.name),
            "clients can't reach the job through that node",
            format!("stop the program that has the port: ss -tulpn sport = {port}"),
        ));
    }
    for (job, holder) in node.gateways.conflicts() {
        let (port, transport) = (holder.port.node_port, holder.port.transport);
        findings.push(Finding::new(
            format!("job {job} publishes port {port}/{transport}, which job {} has", holder.name),
            format!("none of the ports of job {job} is published"),
            format!("migd kill {}", holder.name),
        ));
    }
    if let Some(filters) = node.machine.shadowing_filters() {
        findings.push(Finding::new(
            format!("other programs keep migd's eBPF programs on node {name} from running ({filters})"),
            "the node's forward chains apply to jobs, their outgoing connections are not translated, and published ports are relayed",
            "to accept that, set firewall = \"respect\" in /etc/migd/migd.toml; otherwise remove those programs. Then: systemctl restart migd",
        ));
    }
    findings
}

/// A TCP port on which the job listens for other hosts.
async fn listening_port(job: &LocalJob) -> Option<u16> {
    let sockets = job.shim().sockets().await.ok()?;
    let mut listening = sockets.into_iter().filter(|socket| socket.state == "LISTEN").filter_map(|socket| socket.local);
    listening.find(|local| !local.ip().is_loopback()).map(|local| local.port())
}

/// The router and the neighbours on the uplinks, except nodes and addresses in the `prefixes`.
fn hosts(node: &NetworkContext, prefixes: &[IpNet]) -> io::Result<Vec<Ipv4Addr>> {
    let mut netlink = Netlink::open()?;
    let mut uplinks = netlink.links()?;
    uplinks.retain(|link| node.uplinks().contains(&link.name));
    // A documentation address (RFC 5737), for which only the route is looked up.
    let path = netlink.path_to([198, 51, 100, 1].into())?;
    let router = path.filter(|path| uplinks.iter().any(|link| link.index == path.device)).and_then(|path| path.gateway);
    let mut hosts = Vec::from_iter(router);
    for link in &uplinks {
        hosts.extend(netlink.resolved_neighbours(link.index)?.into_iter().filter(|host| Some(*host) != router));
    }
    let members = node.members.all();
    hosts.retain(|host| {
        !prefixes.iter().any(|prefix| prefix.contains(host))
            && !members.iter().any(|member| member.record.hop_for(*host) == Some(*host))
    });
    let v4 = |host| match host {
        IpAddr::V4(host) if !host.is_link_local() => Some(host),
        _ => None,
    };
    Ok(hosts.into_iter().filter_map(v4).take(HOSTS_MAX).collect())
}
