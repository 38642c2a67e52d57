//! What is wrong with a node, as far as it takes a daemon to find out: its uplinks, the directory, the other nodes.
//!
//! To add a check of this node, write a function that returns findings and list it in [`CHECKS`]. Checks of the machine
//! that need no daemon are in [`crate::doctor`].

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, DoctorReport, Finding, NodeAddress, Prevented, unix_ms};
use tokio::task::JoinSet;

use crate::doctor;
use crate::membership::view::Member;
use crate::network::topology_watch;
use crate::node::Node;
use crate::peer::PeerError;
use crate::peer::protocol::{DOCTOR, PeerRequest, Pong, Traits};
use crate::store::client::Place;
use crate::store::handle::Store;

/// Checks of this node that need its daemon and no other node. They may block.
const CHECKS: &[fn(&Node) -> Vec<Finding>] = &[uplinks, firewall, reverse_paths, replicas];

/// How long another node may take to answer.
const ANSWER: Duration = Duration::from_secs(2);
/// How long another node may take to examine itself.
const EXAMINATION: Duration = Duration::from_secs(20);
/// Length of a request whose packets are as long as any.
const LONG: usize = 20_000;
/// Larger differences between clocks than this confuse programs.
const CLOCKS_MS: u64 = 1000;

/// What is wrong with a node.
///
/// # Errors
/// When there is no such node, or its release can't tell.
pub async fn report(node: &Arc<Node>, name: Option<String>) -> Result<DoctorReport, ApiError> {
    let name = name.unwrap_or_else(|| node.name.clone());
    if name == node.name {
        return Ok(DoctorReport { node: Some(name), findings: examine(node).await });
    }
    let member = node.members.find(&name).await?;
    let findings = match node.peers.revision(member.peer).await {
        Ok(DOCTOR..) => node.peers.ask_within(member.peer, &PeerRequest::Doctor, EXAMINATION).await?,
        Ok(_) => {
            let message = format!("node {name} runs an older release of migd, which can't examine itself");
            return Err(ApiError::new(api::ErrorKind::Unavailable, message).hint("update migd on that node"));
        }
        Err(error) => vec![silent(&name, &member.peer.to_string(), &error).preventing(Prevented::Run)],
    };
    Ok(DoctorReport { node: Some(name), findings })
}

/// What is wrong with this node; what prevents most comes first.
pub async fn examine(node: &Arc<Node>) -> Vec<Finding> {
    let state = node.paths.root().to_owned();
    let machine = tokio::task::spawn_blocking(move || doctor::examine(&doctor::Machine::own(Some(&state)).with_unit()));
    let here = Arc::clone(node);
    let own = tokio::task::spawn_blocking(move || CHECKS.iter().flat_map(|check| check(&here)).collect::<Vec<_>>());
    let (machine, own, directory, others) = tokio::join!(machine, own, directory(&node.store), others(node));
    let mut findings = machine.unwrap_or_default();
    findings.extend(own.unwrap_or_default());
    findings.extend(directory);
    findings.extend(others);
    doctor::sort(&mut findings);
    findings
}

/// The directory, while it depends on this node.
fn replicas(node: &Node) -> Vec<Finding> {
    let alive = node.members.all().iter().filter(|member| member.is_alive()).count();
    let is_here = matches!(node.store.backend(), Some(Place::Local(_)));
    alone(&node.name, node.store.wanted_replicas(), alive).filter(|_| is_here).into_iter().collect()
}

fn alone(node: &str, wanted: usize, alive: usize) -> Option<Finding> {
    let what = format!("the cluster's directory is on node {node} alone");
    let why = "if this machine fails, no job can be started or moved, and the cluster is lost with its disk";
    let remedy = format!("on {wanted} nodes: apt install etcd-server");
    (wanted > 1 && alive >= wanted).then(|| Finding::new(what, why, remedy))
}

/// Devices on which jobs' addresses are announced.
fn uplinks(node: &Node) -> Vec<Finding> {
    let Ok(links) = sys::netlink::Netlink::open().and_then(|mut netlink| netlink.links()) else { return Vec::new() };
    let mut findings = Vec::new();
    for uplink in node.network.uplinks() {
        let (what, remedy) = match links.iter().find(|link| link.name == *uplink) {
            Some(link) if link.up => continue,
            Some(_) => (format!("the uplink {uplink} is down"), format!("ip link set {uplink} up")),
            None => (
                format!("there is no uplink {uplink} any more"),
                "restart the daemon with the present device as --uplink; `ip link` lists them".to_owned(),
            ),
        };
        findings.push(Finding::new(what, "clients on that network can't reach the jobs of this node", remedy));
    }
    findings
}

/// Rules of this machine that drop packets of jobs: of those that run here, or else of one that would get the first
/// address.
fn firewall(node: &Node) -> Vec<Finding> {
    let of_job = |job: &Arc<crate::jobs::registry::LocalJob>| {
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
        // One rule may be for both versions of the Internet Protocol.
        if !findings.iter().any(|known: &Finding| known.what == obstacle.finding.what) {
            findings.push(obstacle.finding);
        }
    }
    findings
}

/// The stricter of the values for all devices and for one counts, so migd's 0 for the jobs' devices doesn't help.
fn reverse_paths(node: &Node) -> Vec<Finding> {
    let path = "/proc/sys/net/ipv4/conf/all/rp_filter";
    let value = std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    if !node.machine.respects_firewall() || ["", "0"].contains(&value.as_str()) {
        return Vec::new();
    }
    vec![Finding::new(
        format!("the kernel checks the sources of packets on all devices (net.ipv4.conf.all.rp_filter is {value})"),
        "packets that wait while a job moves are dropped, and clients wait for a retransmission instead of milliseconds",
        doctor::set("net.ipv4.conf.all.rp_filter", "0"),
    )]
}

async fn directory(store: &Store) -> Vec<Finding> {
    let asked = match store.cluster() {
        Ok(cluster) => cluster.marked_nodes().await.map(drop).map_err(|error| store.report_error(error)),
        Err(error) => Err(error),
    };
    let Err(ApiError { message, hint, .. }) = asked else { return Vec::new() };
    let why = "running jobs go on, but none can be started or moved";
    vec![Finding::new(message, why, hint.unwrap_or_default()).preventing(Prevented::Run)]
}

/// Looks at this node beside each other one.
async fn others(node: &Arc<Node>) -> Vec<Finding> {
    let own = Arc::new(traits(node, node.address(), String::new()).await);
    let mut asked = JoinSet::new();
    for Member { record, .. } in node.members.all().into_iter().filter(|member| member.record.name != node.name) {
        let (node, own) = (Arc::clone(node), Arc::clone(&own));
        asked.spawn(async move {
            let peer = record.peer;
            if let Err(error) = node.peers.ask_within::<Pong>(peer, &PeerRequest::Ping, ANSWER).await {
                return vec![silent(&record.name, &peer.to_string(), &error)];
            }
            let mut findings = Vec::from_iter(topology_watch::obstacle(&node.network, &*node.machine, &record.name));
            if !matches!(node.peers.revision(peer).await, Ok(DOCTOR..)) {
                return findings;
            }
            let compare = |padding| PeerRequest::Compare { from: node.address(), padding };
            let began_ms = unix_ms();
            let Ok(theirs) = node.peers.ask_within::<Traits>(peer, &compare(String::new()), ANSWER * 2).await else {
                return findings;
            };
            findings.extend(differences(&record.name, &own, &theirs, (began_ms, unix_ms())));
            if let Some(reason) = theirs.unreachable {
                findings.push(one_way(&record.name, &node, &reason));
            }
            let long = node.peers.ask_within::<Traits>(peer, &compare("x".repeat(LONG)), ANSWER * 2).await;
            if let Err(PeerError::NoAnswer { .. }) = long {
                findings.push(swallowed(&record.name, &peer.ip().to_string()));
            }
            findings
        });
    }
    let mut findings: Vec<_> = asked.join_all().await.into_iter().flatten().collect();
    findings.sort_by(|a, b| a.what.cmp(&b.what));
    findings
}

fn silent(name: &str, peer: &str, error: &PeerError) -> Finding {
    let remedy = match error {
        PeerError::NotListening { .. } => format!("on node {name}: systemctl restart migd"),
        _ => format!(
            "check that the machine is up, and that no firewall drops TCP to {peer}; if the node is gone for ever: migd node \
             forget {name}"
        ),
    };
    Finding::new(format!("node {name} does not answer: {error}"), "jobs can't move to that node or from it", remedy)
}

fn one_way(name: &str, node: &Node, reason: &str) -> Finding {
    let (own, peer) = (&node.name, node.peer);
    Finding::new(
        format!("node {name} can't connect to this one: {reason}"),
        "jobs can't move from there to here",
        format!("on node {own}, let TCP connections to {peer} in: nft list ruleset | grep -n drop; iptables -S INPUT"),
    )
}

fn swallowed(name: &str, ip: &str) -> Finding {
    Finding::new(
        format!("long packets get lost between this node and node {name}"),
        "jobs can't move between them, and clients' connections hang after a move; a device on the way has a smaller MTU",
        format!(
            "find the longest that passes: ping -M do -s 1472 {ip}; then on all nodes: ip link set dev DEVICE mtu SIZE"
        ),
    )
}

/// How a node differs from this one, which asked and had its answer at these times.
fn differences(name: &str, own: &Traits, theirs: &Traits, (asked_ms, answered_ms): (u64, u64)) -> Vec<Finding> {
    let mut findings = Vec::new();
    let lacking = [
        (theirs.machine.lacks(&own.machine), format!("from this node to node {name}")),
        (own.machine.lacks(&theirs.machine), format!("from node {name} to this node")),
    ];
    for (why, way) in lacking {
        let Some(why) = why else { continue };
        findings.push(Finding::new(
            format!("jobs can't move {way}: {why}"),
            "programs have found out at their start what the processor can do, and would crash",
            "let jobs be content with less: cpu-baseline = \"x86-64-v3\" in /etc/migd/migd.toml of all nodes, then: systemctl restart migd; it counts for jobs that start afterwards. Or give virtual machines one processor model",
        ));
    }
    let apart = theirs.clock_ms.abs_diff(theirs.clock_ms.clamp(asked_ms, answered_ms.max(asked_ms)));
    if apart > CLOCKS_MS {
        findings.push(Finding::new(
            format!("the clocks of this node and node {name} are {:.1} s apart", apart as f64 / 1000.0),
            "the time jumps for a program that moves, which may end its sessions, leases and timers",
            "on both nodes: apt-get install chrony && chronyc makestep; timedatectl shows whether it works",
        ));
    }
    if let (Some(own), Some(their)) = (own.mtu, theirs.mtu)
        && own != their
    {
        findings.push(Finding::new(
            format!("the uplinks have different MTUs: {own} bytes here, {their} on node {name}"),
            "after a move to the smaller one, a job's connections send packets that are too long",
            format!("ip link set dev DEVICE mtu {} on both nodes", own.min(their)),
        ));
    }
    if own.pid_max < theirs.pid_max {
        findings.push(Finding::new(
            format!("this node has fewer process numbers than node {name}: {} and {}", own.pid_max, theirs.pid_max),
            "a job with a higher number can't move here, because its processes keep their numbers",
            format!(
                "sysctl -w kernel.pid_max={0} && echo kernel.pid_max={0} >> /etc/sysctl.d/60-migd.conf",
                theirs.pid_max
            ),
        ));
    }
    findings
}

/// What of this node has to fit to others; answers [`PeerRequest::Compare`].
pub async fn traits(node: &Node, from: NodeAddress, padding: String) -> Traits {
    let unreachable = match from.name == node.name {
        true => None,
        false => node.peers.connect(from.peer).await.err().map(|error| error.to_string()),
    };
    let links = sys::netlink::Netlink::open().and_then(|mut netlink| netlink.links()).unwrap_or_default();
    let mtus = links.iter().filter(|link| node.network.uplinks().contains(&link.name)).map(|link| link.mtu);
    let pid_max = std::fs::read_to_string("/proc/sys/kernel/pid_max").unwrap_or_default();
    let mut machine = checkpoint::Machine::own();
    if let Some(baseline) = node.cpu_baseline {
        machine.limit(|feature| baseline.has(feature), baseline.xstate_features());
    }
    Traits {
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
    fn a_directory_on_one_node_is_found_once_there_could_be_more() {
        assert!(alone("a", 3, 2).is_none());
        assert!(alone("a", 1, 5).is_none(), "as the operator wants it");
        assert!(alone("a", 3, 3).is_some_and(|finding| finding.remedy.contains("on 3 nodes")));
    }

    #[test]
    fn nodes_that_do_not_fit_are_named_with_a_remedy() {
        let machine = checkpoint::Machine {
            kernel: "6.12.1".into(),
            vdso: 1,
            cpu_features: vec!["avx2".into()],
            hidden_cpu_features: Vec::new(),
            xstate_features: 7,
        };
        let own =
            Traits { machine, clock_ms: 5000, mtu: Some(1500), pid_max: 32768, unreachable: None, padding: "".into() };
        assert_eq!(differences("b", &own, &own, (4990, 5010)), []);
        let newer = checkpoint::Machine {
            kernel: "6.18.0".into(),
            vdso: 2,
            cpu_features: vec!["avx2".into(), "avx512f".into()],
            hidden_cpu_features: Vec::new(),
            xstate_features: 7,
        };
        let theirs = Traits { machine: newer, clock_ms: 95_000, mtu: Some(9000), pid_max: 4_194_304, ..own.clone() };
        let findings = differences("b", &own, &theirs, (4990, 5000));
        let expected = [
            ("from node b to this node: its processor lacks avx512f", "one processor model"),
            ("90.0 s apart", "chrony"),
            ("1500 bytes here, 9000 on node b", "mtu 1500"),
            ("fewer process numbers", "kernel.pid_max=4194304"),
        ];
        assert_eq!(findings.len(), expected.len(), "{findings:#?}");
        for (finding, (what, remedy)) in findings.iter().zip(expected) {
            assert!(finding.what.contains(what) && finding.remedy.contains(remedy), "{finding:#?}");
        }
    }
}
