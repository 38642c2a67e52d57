//! Finds out whether pods would work on this node, before it gets its label.

use std::net::{Ipv4Addr, TcpStream};

use anyhow::{Context, bail, ensure};
use api::DoctorReport;
use ipnet::IpNet;
use sha2::{Digest, Sha256};
use sys::net::netlink::Netlink;

use super::{daemon, machine};

/// The interfaces of the CNI plug-ins that can replace kube-proxy.
const PROXY_REPLACEMENTS: [(&str, &str); 2] = [("cilium_host", "Cilium"), ("bpfin.cali", "Calico's eBPF data plane")];
/// The ports of kube-proxy's health check and metrics.
const PROXY_PORTS: [u16; 2] = [10256, 10249];

/// Refuses a network in which pods with addresses from `prefix` would lose connections.
pub fn check_network(prefix: IpNet, pod_ranges: &[IpNet]) -> anyhow::Result<()> {
    let mut netlink = Netlink::open()?;
    let own = netlink.networks()?.into_iter().filter_map(|(_, (address, length))| IpNet::new(address, length).ok());
    // An unused part of the nodes' subnet works.
    let ranges = pod_ranges.iter().copied().filter(|range| range.contains(&prefix) || prefix.contains(range));
    if let Some(used) = own.filter(|own| prefix.contains(&own.addr())).chain(ranges).next() {
        bail!("network.prefix {prefix} overlaps the node's network {used}; install migd with an unused range");
    }
    for (interface, product) in PROXY_REPLACEMENTS {
        let has_proxy = || PROXY_PORTS.iter().any(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_ok());
        ensure!(
            netlink.find_link(interface)?.is_none() || has_proxy(),
            "it has {product} without kube-proxy, whose connections through Services can't migrate; run kube-proxy"
        );
    }
    Ok(())
}

/// Refuses a machine on which `migd doctor` finds that something is impossible. It needs no daemon.
pub async fn check_machine() -> anyhow::Result<()> {
    let doctor = || Ok(machine::command(daemon::program("migd")).args(["doctor", "--json"]).output()?);
    let output = machine::enter(doctor).await.context("can't run migd")?;
    let failure = || format!("migd doesn't run: {}", String::from_utf8_lossy(&output.stderr).trim());
    let report: DoctorReport = serde_json::from_slice(&output.stdout).with_context(failure)?;
    // The trial job shows whether jobs can run.
    let is_fatal = |prevented| matches!(prevented, api::Prevented::Daemon | api::Prevented::Move);
    let fault = report.findings.into_iter().find(|finding| finding.prevents.is_some_and(is_fatal));
    fault.map_or(Ok(()), |it| bail!("{}, so {}; {}", it.what, it.why, it.remedy))
}

/// Runs a job that writes to a managed volume.
pub async fn run_job(node: &str) -> anyhow::Result<()> {
    let name = format!("trial-{:.12}", hex::encode(Sha256::digest(node)));
    let trial = move || {
        let migd = |line: String| machine::run(daemon::program("migd"), &Vec::from_iter(line.split(' ')));
        let clean_up = || [format!("rm --force {name}"), format!("volume rm {name}")].map(migd);
        // An earlier agent may have been killed here.
        let _ = clean_up();
        let ran = migd(format!("run --name {name} --volume {name}:/tmp -- touch /tmp/file"));
        let [job, volume] = clean_up();
        ran.and(job).and(volume).map(drop)
    };
    machine::enter(trial).await.context("a trial job has failed")
}
