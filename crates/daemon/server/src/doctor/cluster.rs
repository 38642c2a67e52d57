//! The checks of `migd doctor` that need a running daemon: uplinks, firewall, cluster store, and compatibility with
//! other nodes.
//!
//! To add a check of this node, write a function that returns findings and list it in [`local`]. Checks that need no
//! daemon are in [`crate::doctor`].

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, DoctorReport, Finding, NodeAddress, Prevented, unix_ms};
use daemon_cluster::network::context::NetworkContext;
use daemon_jobs::context::JobContext;
use daemon_node::machine::checks;
use daemon_node::node::Node;
use daemon_node::node::members::Member;
use daemon_node::peer::protocol::NodeProperties;
use daemon_node::peer::{PeerError, request};
use daemon_node::release::{self, OutdatedNode};
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;
use host::text::ShellWord;
use tokio::task::JoinSet;

use super::{dns, jobs, volumes};

/// How long another node may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long another node may take to examine itself.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(20);
/// Size of a request that is large enough to fill packets of any MTU, in bytes.
const LARGE_REQUEST_BYTES: usize = 20_000;
/// Clock skew above this is reported.
const CLOCK_SKEW_MAX_MS: u64 = 1000;

/// Runs the checks on the named node, or on this one.
///
/// # Errors
/// If there is no such node.
#[boxed]
pub async fn report(node: &Arc<JobContext>, name: Option<String>) -> Result<DoctorReport, ApiError> {
    let name = name.unwrap_or_else(|| node.name.clone());
    if name == node.name {
        return Ok(DoctorReport { node: Some(name), findings: examine(node).await });
    }
    let member = node.members.find(&name).await?;
    let findings = match node.peers.features(member.peer).await {
        Ok(_) => node.peers.request_within(member.peer, request::Doctor, DOCTOR_TIMEOUT).await?,
        Err(error) => vec![unresponsive(&node.store, &name, member.peer, &error).preventing(Prevented::Run)],
    };
    Ok(DoctorReport { node: Some(name), findings })
}

/// Runs all checks on this node, and returns the findings with the most severe first.
#[boxed]
pub async fn examine(jobs: &Arc<JobContext>) -> Vec<Finding> {
    let node = &jobs.network;
    let state = node.paths.root().to_owned();
    let machine = tokio::task::spawn_blocking(move || checks::examine(&checks::Machine::own(Some(&state)).with_unit()));
    let here = Arc::clone(node);
    let own = tokio::task::spawn_blocking(move || local(&here));
    let (machine, own, directory, failover, others) =
        tokio::join!(machine, own, store_health(&node.store), super::failover::examine(jobs), others(node));
    let mut findings = machine.unwrap_or_default();
    findings.extend(own.unwrap_or_default());
    findings.extend(jobs::check(node).await);
    findings.extend(directory);
    findings.extend(failover);
    findings.extend(default_tcp_engine(node).await);
    findings.extend(super::replicas::examine(node).await);
    findings.extend(others);
    findings.extend(super::paths::entry_node(node).await);
    findings.extend(super::reachability::examine(node).await);
    checks::sort(&mut findings);
    findings
}

/// Checks of this node that need its daemon and no other node. They may block.
fn local(node: &NetworkContext) -> Vec<Finding> {
    [
        uplinks(node),
        dns::check(node),
        firewall(node),
        reverse_paths(node),
        volumes::check(node),
        super::standby::check(node),
    ]
    .concat()
}

/// Reports a configured TCP engine that the node can't run.
async fn default_tcp_engine(node: &Node) -> Option<Finding> {
    let cause = node.check_tcp(node.tcp).await.err()?;
    Some(Finding::new(
        format!("the default TCP engine is `{}`, which node {} can't run: {cause}", node.tcp, node.name),
        "only jobs with --tcp user can start on it",
        "boot a kernel with BTF; or set tcp = \"user\" in /etc/migd/migd.toml, then: systemctl restart migd",
    ))
}

/// Reports uplinks that are down or missing.
fn uplinks(node: &NetworkContext) -> Vec<Finding> {
    let Ok(links) = sys::net::netlink::Netlink::open().and_then(|mut netlink| netlink.links()) else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    for uplink in node.uplinks() {
        let (what, remedy) = match links.iter().find(|link| link.name == *uplink) {
            Some(link) if link.up => continue,
            Some(_) => (format!("the uplink {uplink} is down"), format!("ip link set {} up", ShellWord(uplink))),
            None => (
                format!("the uplink {uplink} no longer exists"),
                "restart the daemon with the current interface as --uplink; `ip link` lists them".to_owned(),
            ),
        };
        findings.push(Finding::new(what, "clients on that network can't reach the jobs of this node", remedy));
    }
    findings
}

/// Reports firewall rules that drop job traffic. Uses the addresses of a local job, or else the first address of each
/// prefix.
fn firewall(node: &Node) -> Vec<Finding> {
    let of_job = |job: &Arc<daemon_node::node::registry::LocalJob>| {
        node.job_cache.get(job.id()).map(|record| record.addresses().collect())
    };
    let addresses: Vec<IpAddr> = node.jobs.all().iter().find_map(of_job).unwrap_or_else(|| {
        let cluster = node.store.cluster().map(|cluster| cluster.record());
        cluster
            .into_iter()
            .flat_map(|cluster| cluster.prefixes)
            .filter_map(|prefix| prefix.net.hosts().next())
            .collect()
    });
    let mut findings = Vec::new();
    for obstacle in addresses.into_iter().flat_map(|address| node.machine.obstacles(address)) {
        // One rule may match both IPv4 and IPv6.
        if !findings.iter().any(|known: &Finding| known.what == obstacle.finding.what) {
            findings.push(obstacle.finding);
        }
    }
    findings
}

/// The kernel uses the larger of the `all` and per-interface values, so migd's 0 on the jobs' interfaces is not enough.
fn reverse_paths(node: &Node) -> Vec<Finding> {
    let path = "/proc/sys/net/ipv4/conf/all/rp_filter";
    let value = std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    if !node.machine.respects_firewall() || ["", "0"].contains(&value.as_str()) {
        return Vec::new();
    }
    vec![Finding::new(
        format!("reverse path filtering is enabled on all interfaces (net.ipv4.conf.all.rp_filter is {value})"),
        "packets queued during a migration are dropped, so clients stall until they retransmit",
        checks::set("net.ipv4.conf.all.rp_filter", "0"),
    )]
}

async fn store_health(store: &Store) -> Vec<Finding> {
    let asked = match store.cluster() {
        Ok(cluster) => cluster.marked_nodes().await.map(drop).map_err(|error| store.report_error(error)),
        Err(error) => Err(error),
    };
    let Err(ApiError { message, hint, .. }) = asked else { return Vec::new() };
    let why = "running jobs are not affected, but none can be started or moved";
    vec![Finding::new(message, why, hint.unwrap_or_default()).preventing(Prevented::Run)]
}

/// Checks connectivity and compatibility with each other node.
async fn others(node: &Arc<NetworkContext>) -> Vec<Finding> {
    let own = Arc::new(properties(node, node.address(), String::new()).await);
    let mut asked = JoinSet::new();
    for Member { record, .. } in node.members.all().into_iter().filter(|member| member.record.name != node.name) {
        let (node, own) = (Arc::clone(node), Arc::clone(&own));
        asked.spawn(async move {
            let peer = record.peer;
            if let Err(error) = node.peers.request_within(peer, request::Ping, RESPONSE_TIMEOUT).await {
                return vec![unresponsive(&node.store, &record.name, peer, &error)];
            }
            let mut findings = Vec::from_iter(super::paths::between(&node, &record).await);
            let compare = |padding| request::Compare { from: node.address(), padding };
            let began_ms = unix_ms();
            let Ok(theirs) = node.peers.request_within(peer, compare(String::new()), RESPONSE_TIMEOUT * 2).await else {
                return findings;
            };
            findings.extend(differences(&record.name, &own, &theirs, (began_ms, unix_ms())));
            if let Some(reason) = theirs.unreachable {
                findings.push(unreachable_from(&record.name, &node, &reason));
            }
            let long =
                node.peers.request_within(peer, compare("x".repeat(LARGE_REQUEST_BYTES)), RESPONSE_TIMEOUT * 2).await;
            if let Err(PeerError::NoAnswer { .. }) = long {
                findings.push(mtu_black_hole(&record.name, &peer.ip().to_string()));
            }
            findings
        });
    }
    let mut findings: Vec<_> = asked.join_all().await.into_iter().flatten().collect();
    findings.sort_by(|a, b| a.what.cmp(&b.what));
    findings
}

fn unresponsive(store: &Store, name: &str, peer: SocketAddr, error: &PeerError) -> Finding {
    // Forgetting a node needs the store.
    let if_gone = store.recovery_hint().filter(|_| store.server_address() == Some(peer));
    let if_gone = if_gone.unwrap_or_else(|| format!("if the node is permanently gone: migd node forget {name}"));
    let remedy = match error {
        PeerError::Outdated(OutdatedNode { version, .. }) => {
            let what = format!("node {name} runs migd {version}, which migd {} doesn't work with", release::VERSION);
            return Finding::new(
                what,
                "that node counts as down",
                format!("upgrade it to {} first", release::PREVIOUS),
            );
        }
        PeerError::NotListening { .. } => format!("on node {name}: systemctl restart migd"),
        _ => format!("check that the machine is up, and that no firewall drops TCP to {peer}; {if_gone}"),
    };
    Finding::new(format!("node {name} does not respond: {error}"), "jobs can't move to or from that node", remedy)
}

fn unreachable_from(name: &str, node: &Node, reason: &str) -> Finding {
    let (own, peer) = (&node.name, node.peer);
    Finding::new(
        format!("node {name} can't connect to node {own}: {reason}"),
        "jobs can't move in that direction",
        format!("on node {own}, allow TCP connections to {peer}: nft list ruleset | grep -n drop; iptables -S INPUT"),
    )
}

fn mtu_black_hole(name: &str, ip: &str) -> Finding {
    Finding::new(
        format!("large packets are lost between this node and node {name}"),
        "jobs can't move between them, and client connections hang after a migration; a device on the path \
         has a smaller MTU",
        format!(
            "find the largest size that passes: ping -M do -s 1472 {ip}; then on all nodes: ip link set dev \
             DEVICE mtu SIZE"
        ),
    )
}

/// Reports incompatibilities between this node and another. The two times bracket the request that returned `theirs`.
fn differences(
    name: &str,
    own: &NodeProperties,
    theirs: &NodeProperties,
    (sent_ms, received_ms): (u64, u64),
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let lacking = [
        (theirs.machine.lacks(&own.machine), format!("from this node to node {name}")),
        (own.machine.lacks(&theirs.machine), format!("from node {name} to this node")),
    ];
    for (why, mode) in lacking {
        let Some(why) = why else { continue };
        findings.push(Finding::new(
            format!("jobs can't move {mode}: {why}"),
            "programs detect CPU features when they start, and would crash without them",
            "set cpu-baseline = \"x86-64-v3\" in /etc/migd/migd.toml on all nodes, then: systemctl restart \
             migd; it applies to jobs started afterwards. Or give all virtual machines the same CPU model",
        ));
    }
    let apart = theirs.clock_ms.abs_diff(theirs.clock_ms.clamp(sent_ms, received_ms.max(sent_ms)));
    if apart > CLOCK_SKEW_MAX_MS {
        findings.push(Finding::new(
            format!("the clocks of this node and node {name} are {:.1} s apart", apart as f64 / 1000.0),
            "the time jumps for a migrated program, which may expire its sessions, leases and timers",
            "on both nodes: apt-get install chrony && chronyc makestep; timedatectl shows whether it works",
        ));
    }
    if let (Some(own), Some(their)) = (own.mtu, theirs.mtu)
        && own != their
    {
        findings.push(Finding::new(
            format!("the uplinks have different MTUs: {own} bytes here, {their} on node {name}"),
            "after a migration to the node with the smaller MTU, a job's connections send packets that are \
             too large",
            format!("ip link set dev DEVICE mtu {} on both nodes", own.min(their)),
        ));
    }
    if own.pid_max < theirs.pid_max {
        findings.push(Finding::new(
            format!("kernel.pid_max is lower on this node than on node {name}: {} and {}", own.pid_max, theirs.pid_max),
            "a job with a higher PID can't move to this node, because processes keep their PIDs",
            format!(
                "sysctl -w kernel.pid_max={0} && echo kernel.pid_max={0} >> /etc/sysctl.d/60-migd.conf",
                theirs.pid_max
            ),
        ));
    }
    findings
}

/// The properties of this node that must be compatible with other nodes; the response to [`request::Compare`].
#[boxed]
pub async fn properties(node: &NetworkContext, from: NodeAddress, padding: String) -> NodeProperties {
    let unreachable = match from.name == node.name {
        true => None,
        false => node.peers.connect(from.peer).await.err().map(|error| error.to_string()),
    };
    let links = sys::net::netlink::Netlink::open().and_then(|mut netlink| netlink.links()).unwrap_or_default();
    let mtus = links.iter().filter(|link| node.uplinks().contains(&link.name)).map(|link| link.mtu);
    let pid_max = std::fs::read_to_string("/proc/sys/kernel/pid_max").unwrap_or_default();
    let mut machine = checkpoint::Machine::own();
    if let Some(baseline) = node.cpu_baseline {
        machine.limit(|feature| baseline.has(feature), baseline.xstate_features());
    }
    NodeProperties {
        machine,
        mtu: mtus.min(),
        pid_max: pid_max.trim().parse().unwrap_or(0),
        unreachable,
        padding,
        clock_ms: unix_ms(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incompatible_nodes_are_reported_with_a_remedy() {
        let machine = checkpoint::Machine {
            kernel: "6.12.1".into(),
            vdso: 1,
            cpu_features: vec!["avx2".into()],
            hidden_cpu_features: Vec::new(),
            xstate_features: 7,
        };
        let own = NodeProperties {
            machine,
            clock_ms: 5000,
            mtu: Some(1500),
            pid_max: 32768,
            unreachable: None,
            padding: "".into(),
        };
        assert_eq!(differences("b", &own, &own, (4990, 5010)), []);
        let newer = checkpoint::Machine {
            kernel: "6.18.0".into(),
            vdso: 2,
            cpu_features: vec!["avx2".into(), "avx512f".into()],
            hidden_cpu_features: Vec::new(),
            xstate_features: 7,
        };
        let theirs =
            NodeProperties { machine: newer, clock_ms: 95_000, mtu: Some(9000), pid_max: 4_194_304, ..own.clone() };
        let findings = differences("b", &own, &theirs, (4990, 5000));
        let expected = [
            ("from node b to this node: ", "same CPU model"),
            ("90.0 s apart", "chrony"),
            ("1500 bytes here, 9000 on node b", "mtu 1500"),
            ("kernel.pid_max is lower", "kernel.pid_max=4194304"),
        ];
        assert_eq!(findings.len(), expected.len(), "{findings:#?}");
        for (finding, (what, remedy)) in findings.iter().zip(expected) {
            assert!(finding.what.contains(what) && finding.remedy.contains(remedy), "{finding:#?}");
        }
    }
}
