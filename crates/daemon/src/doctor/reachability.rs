//! The checks of `migd doctor` for the way out of a job and the way in: its node's gateway, and whether the network
//! replies to a job's address.
//!
//! The node pings its router and a few known neighbours three times: from its own address, from a local job's address,
//! and from that address through the gateway. Hosts that don't reply to the node itself prove nothing.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::sockets::SocketDescription;
use api::{Finding, GatewayId, GatewayView, ShimRequest};
use rustix::net::{SendFlags, sendto};
use sys::libc;
use sys::net::netlink::Netlink;
use sys::net::packet::{FrameSocket, OffloadSocket};
use sys::net::tun;

use crate::jobs::registry::{LocalJob, Phase};
use crate::network::gateway;
use crate::node::Node;

/// The most hosts that are pinged.
const HOSTS_MAX: usize = 4;
const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_millis(300);
/// Offsets in the Ethernet frame of an echo reply.
const SOURCE_AT: usize = 26;
const DESTINATION_AT: usize = 30;
const TYPE_AT: usize = 34;
const NONCE_AT: usize = 42;
const IPV4: u16 = 0x0800;

/// The source of an echo request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Sender {
    Node,
    Job,
    Gateway,
}

/// The hosts that have replied to each [`Sender`].
#[derive(Debug, Default)]
struct Replies([Vec<Ipv4Addr>; 3]);

impl Replies {
    fn to(&self, sender: Sender) -> &[Ipv4Addr] {
        &self.0[sender as usize]
    }
}

/// Runs the checks.
pub async fn examine(node: &Arc<Node>) -> Vec<Finding> {
    let mut findings = gateway_findings(node);
    let is_here = |job: &Arc<LocalJob>| node.job_cache.get(job.id()).is_some_and(|record| record.home.is_none());
    let jobs: Vec<_> =
        node.jobs.all().into_iter().filter(|job| job.status().phase == Phase::Running).filter(is_here).collect();
    let (Some(job), Some(status)) = (jobs.first(), node.machine.gateway_status()) else { return findings };
    let address = job.file.address;
    let (here, view) = (Arc::clone(node), status.view);
    let pinged = tokio::task::spawn_blocking(move || {
        let hosts = hosts(&here, &view)?;
        let gateway = hosts.first().and_then(|host| view.translator_for(address.into(), (*host).into()));
        // Behind an exit node, the job's own packets take another path than this node's.
        let is_direct = here.network.topology().exit.is_none();
        let senders = [Some(Sender::Node), is_direct.then_some(Sender::Job), gateway.map(|_| Sender::Gateway)];
        let senders: Vec<_> = senders.into_iter().flatten().collect();
        io::Result::Ok((ping(&hosts, address, gateway, &senders)?, senders))
    });
    let Ok(Ok((replies, senders))) = pinged.await else { return findings };
    let Some(host) = replies.to(Sender::Node).first() else { return findings };
    let fails = |sender| senders.contains(&sender) && replies.to(sender).is_empty();
    let (name, prefix) = (&node.name, ipnet::Ipv4Net::new(address, job.file.prefix_length).unwrap_or_default().trunc());
    let route = format!(
        "on {host}: ip route add {prefix} via {}",
        node.address().hop_for(address.into()).unwrap_or(node.peer.ip())
    );
    let unrouted = format!(
        "the network has no route to the jobs' prefix {prefix}: {host} replies to node {name}, but not to {address}"
    );
    if fails(Sender::Gateway) {
        findings.push(Finding::new(
            format!("{host} replies to node {name}, but not through the node's gateway"),
            "jobs on that node can't open connections to hosts outside the cluster",
            "look for filters that drop packets to ports 61000 to 65535 or ICMP: tc filter show ingress dev UPLINK",
        ));
    } else if fails(Sender::Job) && !senders.contains(&Sender::Gateway) {
        let remedy = if node.machine.respects_firewall() { route } else { format!("migd cluster nat on; or {route}") };
        findings.push(Finding::new(
            unrouted,
            "jobs can't reach hosts outside the cluster, nor be reached by them",
            remedy,
        ));
    } else if fails(Sender::Job) && node.gateways.settings().is_some_and(|settings| settings.ports.is_empty()) {
        for job in &jobs {
            if let Some(port) = listening_port(job).await {
                let why = format!(
                    "no client outside the cluster can reach job {}, and no port is published",
                    job.file.spec.name
                );
                findings.push(Finding::new(
                    unrouted,
                    why,
                    format!("start the job with: migd run -p {port}:{port} ...; or {route}"),
                ));
                break;
            }
        }
    }
    findings
}

fn gateway_findings(node: &Node) -> Vec<Finding> {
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
            "the node's firewall applies to jobs, their outgoing connections are not translated, and published ports are relayed",
            "to accept that, set firewall = \"respect\" in /etc/migd/migd.toml; otherwise remove those programs. Then: systemctl restart migd",
        ));
    }
    findings
}

/// A TCP port on which the job listens for other hosts.
async fn listening_port(job: &LocalJob) -> Option<u16> {
    let sockets: Vec<SocketDescription> = job.request(&ShimRequest::Sockets).await.ok()?;
    let mut listening = sockets.into_iter().filter(|socket| socket.state == "LISTEN").filter_map(|socket| socket.local);
    listening.find(|local| !local.ip().is_loopback()).map(|local| local.port())
}

/// The router, and neighbours on the uplinks that are not part of the cluster.
fn hosts(node: &Node, view: &GatewayView) -> io::Result<Vec<Ipv4Addr>> {
    let mut netlink = Netlink::open()?;
    // A documentation address (RFC 5737), for which only the route is looked up.
    let router = netlink.path_to([198, 51, 100, 1].into())?.and_then(|path| path.gateway);
    let mut hosts = Vec::from_iter(router);
    for link in netlink.links()?.iter().filter(|link| node.network.uplinks().contains(&link.name)) {
        hosts.extend(netlink.resolved_neighbours(link.index)?.into_iter().filter(|host| Some(*host) != router));
    }
    let is_outside =
        |host: &IpAddr| view.destinations.iter().find(|(net, _)| net.contains(host)).is_some_and(|(_, is)| *is);
    let v4 = |host| if let IpAddr::V4(host) = host { Some(host) } else { None };
    Ok(hosts.into_iter().filter(is_outside).filter_map(v4).take(HOSTS_MAX).collect())
}

/// Pings the hosts until each sender has a reply, or the rounds are over.
fn ping(hosts: &[Ipv4Addr], job: Ipv4Addr, gateway: Option<GatewayId>, senders: &[Sender]) -> io::Result<Replies> {
    let mut replies = Replies::default();
    if hosts.is_empty() {
        return Ok(replies);
    }
    let mut nonce = [0; 4];
    crate::ids::random(&mut nonce)?;
    let wanted = [(NONCE_AT as u32, u32::from_be_bytes(nonce))];
    let listener = FrameSocket::open_matching(0, libc::ETH_P_ALL as u16, ROUND / 6, &wanted)?;
    let raw = sys::socket::socket(libc::AF_INET, libc::SOCK_RAW, libc::IPPROTO_RAW)?;
    let mut to_gateway = OffloadSocket::open(api::GATEWAY_DEVICE)?;
    for _ in 0..ROUNDS {
        for (host, sender) in hosts.iter().flat_map(|host| senders.iter().map(move |sender| (*host, *sender))) {
            // The kernel fills in an unspecified source.
            let packet =
                echo_request(if sender == Sender::Node { Ipv4Addr::UNSPECIFIED } else { job }, host, nonce, sender);
            // A failed send shows as a missing reply.
            if let Some(gateway) = gateway.filter(|_| sender == Sender::Gateway) {
                let header = [&[0; tun::HEADER_LEN][..], &gateway.mac_address(), &[0; 6], &IPV4.to_be_bytes()].concat();
                let _ = to_gateway.send(IPV4, &[IoSlice::new(&header), IoSlice::new(&packet)]);
            } else {
                let _ = sendto(&raw, &packet, SendFlags::DONTWAIT, &SocketAddr::from((host, 0)));
            }
        }
        let end = Instant::now() + ROUND;
        while Instant::now() < end {
            let mut buffer = [0; 64];
            let Some(frame) = listener.receive(&mut buffer).ok().and_then(|frame| frame.get(..NONCE_AT + 5)) else {
                continue;
            };
            let address = |at: usize| Ipv4Addr::new(frame[at], frame[at + 1], frame[at + 2], frame[at + 3]);
            let sender = senders.iter().find(|sender| **sender as u8 == frame[NONCE_AT + 4]);
            let has_arrived =
                |sender: &&Sender| frame[TYPE_AT] == 0 && (**sender == Sender::Node || address(DESTINATION_AT) == job);
            if let Some(sender) = sender.filter(has_arrived) {
                replies.0[*sender as usize].push(address(SOURCE_AT));
            }
            if senders.iter().all(|sender| !replies.to(*sender).is_empty()) {
                return Ok(replies);
            }
        }
    }
    Ok(replies)
}

/// An IP packet with an echo request (RFC 792), whose data are the nonce and the sender.
fn echo_request(from: Ipv4Addr, to: Ipv4Addr, nonce: [u8; 4], sender: Sender) -> Vec<u8> {
    let with_checksum = |mut bytes: Vec<u8>, at: usize| {
        let sum: u32 = bytes.chunks_exact(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
        let folded = (sum & 0xffff) + (sum >> 16);
        bytes[at..at + 2].copy_from_slice(&(!((folded + (folded >> 16)) as u16)).to_be_bytes());
        bytes
    };
    let header = [&[0x45, 0, 0, 34, 0, 0, 0, 0, 64, 1, 0, 0][..], &from.octets(), &to.octets()].concat();
    let message = [&[8, 0, 0, 0, nonce[0], sender as u8, 0, 1][..], &nonce, &[sender as u8, 0]].concat();
    [with_checksum(header, 10), with_checksum(message, 2)].concat()
}
