//! The daemon's operations on its host, such as starting shims and setting routes. They are behind a trait, so that
//! tests can run several daemons in one process without changing the host.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`checks`] | finds problems of the machine |
//! | [`kernel_setup`], [`gateway`] | applies the node-wide network configuration |
//! | [`node_nat`] | migd's rules in the node's own NAT |
//! | [`node_routes`] | routes from jobs to the nodes behind the tunnel |
//! | [`tunnel_check`] | probes the tunnel to other nodes |
//! | [`echo`] | pings hosts on behalf of a job |
//! | [`firewall`] | finds firewall rules that drop job traffic |
//! | [`inherited_firewall`] | lets jobs inherit the node's firewall |

pub mod checks;
pub mod echo;
pub mod firewall;
pub mod gateway;
pub mod inherited_firewall;
pub mod kernel_setup;
pub mod node_nat;
pub(crate) mod node_routes;
pub mod tunnel_check;

use std::ffi::OsStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use api::{ApiError, EnvironmentFile, Finding, JobId, Limits, NodeAddress};
use file_record::watcher::Watcher;
use host::cgroups::{self, ServiceCgroup};
use host::paths::JobPaths;
use ipnet::IpNet;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use node_net::links;
use node_net::node_settings::Firewall;
use sys::net::netlink::{Monitor, Netlink};
use tokio::process::Command;
use tracing::level_filters::LevelFilter;

use self::firewall::Obstacle;
use self::gateway::GatewayStatus;
use self::kernel_setup::{NodeNetwork, Requirements};
use self::tunnel_check::{TunnelCheck, TunnelState};
use crate::systemd;

/// How long a job's processes may take to disappear after its shim's final event.
const CGROUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay between attempts to remove a job's cgroup.
const CGROUP_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The file into which migd-jobs.service writes a random ID at each shutdown.
const LAST_SHUTDOWN: &str = "/run/migd/last-shutdown";

/// Completes when a shim has exited.
pub type ShimExit = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A running shim, as found in /proc.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningShim {
    pub job: JobId,
    /// The job's directory, which may be gone.
    pub directory: PathBuf,
    /// The shim's PID.
    pub process: u32,
}

/// The host on which a daemon runs.
pub trait Machine: Send + Sync + 'static {
    /// Starts the shim of the job in this directory, with `listener` as its socket. A new job gets `environment`; a
    /// received job has its own.
    ///
    /// # Errors
    /// If the shim can't be executed.
    fn start_shim(&self, job: &JobPaths, listener: UnixListener, environment: EnvironmentFile) -> io::Result<ShimExit>;

    /// Refuses limits that the machine can't set.
    ///
    /// # Errors
    /// The missing feature, with a remedy.
    fn refuse_limits(&self, limits: &Limits) -> Result<(), ApiError>;

    /// Checks that the machine can run the kernel TCP engine. It may block for tens of milliseconds.
    ///
    /// # Errors
    /// The missing feature.
    fn check_kernel_tcp(&self) -> io::Result<()>;

    /// Whether a new etcd must prove that it is fast enough here before it gets the store.
    fn needs_etcd_trial(&self) -> bool {
        true
    }

    /// Routes an address to another node; a local job's own route takes precedence. If `is_carried`, also proxies ARP
    /// or NDP for it. Returns whether proxying has just begun, so that the address must be announced.
    ///
    /// # Errors
    /// If the kernel refuses.
    fn route_via(&self, address: IpAddr, node: &NodeAddress, is_carried: bool) -> io::Result<bool>;

    /// Drops packets to the address of a checkpointed job, until [`Machine::route_via`] or [`Machine::unroute`].
    ///
    /// # Errors
    /// If the kernel refuses.
    fn blackhole(&self, _address: IpAddr) -> io::Result<()> {
        Ok(())
    }

    /// Announces these addresses to the neighbours by gratuitous ARP or unsolicited NDP.
    fn announce(&self, addresses: &[IpAddr]);

    /// Removes the route of [`Machine::route_via`]. If the job `is_here`, the proxy entry is left to its shim.
    ///
    /// # Errors
    /// If the kernel refuses.
    fn unroute(&self, address: IpAddr, is_here: bool) -> io::Result<()>;

    /// The subnets of the uplinks.
    fn uplink_networks(&self) -> Vec<IpNet>;

    /// Whether an address is reachable without a router.
    ///
    /// # Errors
    /// If there is no route.
    fn is_on_link(&self, address: IpAddr) -> io::Result<bool>;

    /// The addresses that this or a previous daemon has routed with [`Machine::route_via`].
    fn routed_addresses(&self) -> Vec<IpAddr>;

    /// Configures the kernel's network for jobs, and repairs changes that other programs have made.
    ///
    /// # Errors
    /// If a netlink request fails.
    fn configure_network(&self, needs: &Requirements) -> io::Result<()>;

    /// Undoes [`Machine::configure_network`], unless there are still jobs here.
    ///
    /// # Errors
    /// If a netlink request fails.
    fn restore_network(&self) -> io::Result<()>;

    /// The state of the tunnel to a node.
    fn tunnel_state(&self, node: &NodeAddress) -> TunnelState;

    /// The state of the gateway, while the cluster has jobs.
    fn gateway_status(&self) -> Option<GatewayStatus> {
        None
    }

    /// The filters of other programs that keep migd's eBPF programs from running.
    fn shadowing_filters(&self) -> Option<String> {
        None
    }

    /// Whether a firewall has appeared or gone since [`Machine::configure_network`]. iptables-legacy sends no notification.
    fn has_firewall_changed(&self) -> bool {
        false
    }

    /// Subscribes to netlink notifications of changes that may undo the configuration.
    fn watch_network(&self) -> Vec<io::Result<Monitor>> {
        Vec::new()
    }

    /// Removes the routes and proxy entries that a dead shim left behind.
    ///
    /// # Errors
    /// If the kernel refuses.
    fn clean_up(&self, addresses: &[IpAddr], uplinks: &[String]) -> io::Result<()>;

    /// Runs the machine checks of `migd doctor` for this state directory, except those that query systemd.
    fn faults(&self, state: &Path) -> Vec<Finding>;

    /// Whether the machine's firewall sees the packets between jobs and their clients.
    fn respects_firewall(&self) -> bool;

    /// Rules of the machine's firewall that drop packets of the job with this address.
    fn obstacles(&self, job: IpAddr) -> Vec<Obstacle>;

    /// All shims of this node, even of jobs whose files are gone.
    fn shims(&self) -> Vec<RunningShim>;

    /// Removes the cgroup of a job whose shim has exited, once the cgroup is empty.
    fn remove_cgroup(&self, job: JobId) -> ShimExit;
}

/// The real host.
#[derive(Debug)]
pub struct Linux {
    network: NodeNetwork,
    tunnel: TunnelCheck,
    net_threads: api::NetThreads,
    /// Whether the kernel TCP engine has passed its self-test. A failure isn't kept, because it may be transient.
    has_kernel_tcp: AtomicBool,
    watcher: Watcher,
}

impl Linux {
    pub fn new(network: NodeNetwork, net_threads: api::NetThreads) -> Linux {
        Linux {
            network,
            tunnel: TunnelCheck::default(),
            net_threads,
            has_kernel_tcp: AtomicBool::new(false),
            watcher: Watcher::default(),
        }
    }
}

impl Machine for Linux {
    /// The shim gets its listening socket as standard input, creates its own session, and outlives the daemon.
    fn start_shim(&self, job: &JobPaths, listener: UnixListener, environment: EnvironmentFile) -> io::Result<ShimExit> {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(job.shim_log())?;
        if !api::StorageFile::read(job)?.storage.has_images() {
            let state = job.root().ancestors().nth(2).map(host::paths::StatePaths::new);
            // Without it, the shim reads the job's file operations itself.
            if let Some(Err(error)) = state.map(|state| self.watcher.ensure(&state.watcher())) {
                tracing::warn!(%error, "can't start the watcher of file operations");
            }
        }
        // Execute the running binary even if its file was replaced: daemon and shim must speak the same protocol.
        let mut shim = Command::new("/proc/self/exe")
            .arg0("migd")
            .arg("shim")
            .arg("--dir")
            .arg(job.root())
            .arg("--firewall")
            .arg(self.network.firewall().to_string())
            .arg("--log")
            .arg(LevelFilter::current().to_string())
            .args(self.network.packet_max().map(|bytes| format!("--packet-max={bytes}")))
            .arg(format!("--net-threads={}", self.net_threads))
            .current_dir("/")
            .env_remove(systemd::SOCKET)
            .stdin(Stdio::from(OwnedFd::from(listener)))
            .stdout(Stdio::from(OwnedFd::from(environment)))
            .stderr(Stdio::from(log))
            .kill_on_drop(false)
            .spawn()?;
        Ok(Box::pin(async move {
            // Reaps the shim, so that it doesn't remain as a zombie.
            match shim.wait().await {
                Ok(status) => tracing::debug!(%status, "a shim exited"),
                Err(error) => tracing::warn!(%error, "can't wait for a shim"),
            }
        }))
    }

    fn refuse_limits(&self, limits: &Limits) -> Result<(), ApiError> {
        Ok(cgroups::check_limits(limits)?)
    }

    fn check_kernel_tcp(&self) -> io::Result<()> {
        if !self.has_kernel_tcp.load(Ordering::Relaxed) {
            sys::net::kernel_tcp::check()?;
            self.has_kernel_tcp.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn route_via(&self, address: IpAddr, node: &NodeAddress, is_carried: bool) -> io::Result<bool> {
        if is_carried {
            return links::start_proxying(address, node, self.network.uplinks());
        }
        links::route_to_node(address, node)?;
        links::stop_proxying(address, self.network.uplinks())?;
        Ok(false)
    }

    fn blackhole(&self, address: IpAddr) -> io::Result<()> {
        links::stop_proxying(address, self.network.uplinks())?;
        links::blackhole(address)
    }

    fn announce(&self, addresses: &[IpAddr]) {
        if let Err(error) = links::announce(addresses, self.network.uplinks()) {
            tracing::warn!(?addresses, %error, "can't announce addresses of jobs");
        }
    }

    fn unroute(&self, address: IpAddr, is_here: bool) -> io::Result<()> {
        links::remove_remote_route(address)?;
        links::stop_proxying(address, if is_here { &[] } else { self.network.uplinks() })
    }

    fn uplink_networks(&self) -> Vec<IpNet> {
        self.network.uplink_networks().unwrap_or_else(|error| {
            tracing::warn!(%error, "can't list the machine's networks");
            Vec::new()
        })
    }

    fn is_on_link(&self, address: IpAddr) -> io::Result<bool> {
        Netlink::open()?.is_on_link(address)
    }

    fn routed_addresses(&self) -> Vec<IpAddr> {
        routed_addresses()
    }

    fn configure_network(&self, needs: &Requirements) -> io::Result<()> {
        let kept = self.network.apply(needs);
        if needs.tunnel.is_some() && self.network.tunnel_failure().is_none() {
            self.tunnel.start();
        }
        kept
    }

    fn tunnel_state(&self, node: &NodeAddress) -> TunnelState {
        self.network.tunnel_failure().map_or_else(|| self.tunnel.tunnel_state(node), TunnelState::Missing)
    }

    fn restore_network(&self) -> io::Result<()> {
        self.network.undo()
    }

    fn gateway_status(&self) -> Option<GatewayStatus> {
        self.network.gateway_status()
    }

    fn shadowing_filters(&self) -> Option<String> {
        self.network.shadowing_filters()
    }

    fn has_firewall_changed(&self) -> bool {
        self.network.has_firewall_changed()
    }

    fn watch_network(&self) -> Vec<io::Result<Monitor>> {
        vec![Monitor::open(), Monitor::open_nftables()]
    }

    fn clean_up(&self, addresses: &[IpAddr], uplinks: &[String]) -> io::Result<()> {
        links::clean_up(addresses, uplinks)
    }

    fn faults(&self, state: &Path) -> Vec<Finding> {
        checks::examine(&checks::Machine::own(Some(state)))
    }

    fn respects_firewall(&self) -> bool {
        self.network.firewall() == Firewall::Respect
    }

    fn obstacles(&self, job: IpAddr) -> Vec<Obstacle> {
        firewall::obstacles(job, self.network.uplinks(), self.network.firewall()).unwrap_or_else(|error| {
            tracing::warn!(%error, "can't read the rules of this machine's firewall");
            Vec::new()
        })
    }

    fn shims(&self) -> Vec<RunningShim> {
        shims()
    }

    fn remove_cgroup(&self, job: JobId) -> ShimExit {
        Box::pin(async move {
            let Some(service) = ServiceCgroup::find() else { return };
            let began = Instant::now();
            while let Err(error) = service.remove_job(job.as_str()) {
                if began.elapsed() > CGROUP_TIMEOUT {
                    // The job may have come back meanwhile. Otherwise the daemon's next start removes the group.
                    tracing::debug!(%job, %error, "can't remove the job's cgroup");
                    return;
                }
                tokio::time::sleep(CGROUP_RETRY_DELAY).await;
            }
        })
    }
}

/// All shims of this node.
pub fn shims() -> Vec<RunningShim> {
    // The nodes of a lab are network namespaces of one machine.
    let network = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let own = network("self");
    let proc = sys::proc::Proc::own();
    let shim = |process: u32| {
        let line = std::fs::read(format!("/proc/{process}/cmdline")).ok()?;
        let (job, directory) = shim_of(&line)?;
        (network(&process.to_string()) == own).then_some(RunningShim { job, directory, process })
    };
    proc.processes().unwrap_or_default().into_iter().filter_map(shim).collect()
}

/// Blocks until the process of this pidfd has exited. Returns `false` if it still runs at the deadline.
pub fn wait_for_exit(process: BorrowedFd<'_>, deadline: Instant) -> bool {
    loop {
        let left = PollTimeout::try_from(deadline.saturating_duration_since(Instant::now()));
        match poll(&mut [PollFd::new(process, PollFlags::POLLIN)], left.unwrap_or(PollTimeout::MAX)) {
            Err(nix::errno::Errno::EINTR) => {}
            ready => return ready == Ok(1),
        }
    }
}

/// The job ID and directory of a shim with this /proc/PID/cmdline; `None` for other programs. See
/// [`Machine::start_shim`].
pub fn shim_of(line: &[u8]) -> Option<(JobId, PathBuf)> {
    let words: Vec<_> = line.split(|byte| *byte == 0).collect();
    let [b"migd", b"shim", b"--dir", directory, ..] = words[..] else { return None };
    let directory = PathBuf::from(OsStr::from_bytes(directory));
    Some((directory.file_name()?.to_str()?.parse().ok()?, directory))
}

/// Addresses of other nodes' jobs to which this machine has a route.
pub fn routed_addresses() -> Vec<IpAddr> {
    let v4 = std::fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default();
    let v6 = std::fs::read_to_string("/proc/thread-self/net/ipv6_route").unwrap_or_default();
    let v4 = routed_in(&v4).map(IpAddr::V4);
    v4.chain(routed6_in(&v6).map(IpAddr::V6)).collect()
}

/// Addresses with host routes at migd's metric in /proc/net/route, where numbers are hexadecimal and addresses are
/// words in the machine's byte order.
fn routed_in(table: &str) -> impl Iterator<Item = Ipv4Addr> {
    table.lines().skip(1).filter_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let destination = u32::from_str_radix(fields.get(1)?, 16).ok()?;
        let metric: u32 = fields.get(6)?.parse().ok()?;
        let mask = *fields.get(7)?;
        let ours = mask.eq_ignore_ascii_case("FFFFFFFF") && metric == links::REMOTE_METRIC;
        ours.then(|| Ipv4Addr::from(destination.to_ne_bytes()))
    })
}

/// The same for /proc/net/ipv6_route: destination and its length, source and its length, next hop, metric, all in
/// hexadecimal.
fn routed6_in(table: &str) -> impl Iterator<Item = Ipv6Addr> {
    table.lines().filter_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let destination = u128::from_str_radix(fields.first()?, 16).ok()?;
        let length = u8::from_str_radix(fields.get(1)?, 16).ok()?;
        let metric = u32::from_str_radix(fields.get(5)?, 16).ok()?;
        (length == 128 && metric == links::REMOTE_METRIC).then(|| Ipv6Addr::from(destination))
    })
}

/// An ID that changes at every reboot, also at a soft reboot of systemd, which keeps the kernel and /run.
pub fn boot_id() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let shutdown = std::fs::read_to_string(LAST_SHUTDOWN).unwrap_or_default();
    Some(id.trim().to_owned() + shutdown.trim())
}

/// Whether a network interface with this name exists.
///
/// # Errors
/// If rtnetlink fails.
pub fn has_device(name: &str) -> io::Result<bool> {
    Ok(Netlink::open()?.find_link(name)?.is_some())
}

/// The IPv6 addresses at which other machines reach this one on the networks of these devices: global ones, neither
/// temporary nor deprecated nor tentative.
pub fn global_addresses6(uplinks: &[String]) -> Vec<Ipv6Addr> {
    let table = std::fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap_or_default();
    global_in(&table, uplinks)
}

/// Parses /proc/net/if_inet6: address, index, length, scope, flags (all hexadecimal) and device.
fn global_in(table: &str, uplinks: &[String]) -> Vec<Ipv6Addr> {
    /// linux/if_addr.h: IFA_F_TEMPORARY, IFA_F_DADFAILED, IFA_F_DEPRECATED, IFA_F_TENTATIVE.
    const PASSING: u8 = 0x01 | 0x08 | 0x20 | 0x40;
    let address = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let bits = u128::from_str_radix(fields.first()?, 16).ok()?;
        let scope = u8::from_str_radix(fields.get(3)?, 16).ok()?;
        let flags = u8::from_str_radix(fields.get(4)?, 16).ok()?;
        let here = uplinks.iter().any(|uplink| Some(&uplink.as_str()) == fields.get(5));
        (here && scope == 0 && flags & PASSING == 0).then(|| Ipv6Addr::from(bits))
    };
    table.lines().filter_map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_routes_of_our_metric_are_ours() {
        let [a, b, c] = [[10, 77, 0, 5], [10, 77, 0, 6], [10, 77, 0, 0]].map(u32::from_ne_bytes);
        let table = format!(
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
             eth0\t{a:08X}\t0263630A\t0007\t0\t0\t100\tFFFFFFFF\t0\t0\t0\n\
             mig0\t{b:08X}\t00000000\t0005\t0\t0\t0\tFFFFFFFF\t0\t0\t0\n\
             eth0\t{c:08X}\t00000000\t0001\t0\t0\t100\t0000FFFF\t0\t0\t0\nnonsense\n"
        );
        assert_eq!(routed_in(&table).collect::<Vec<_>>(), [Ipv4Addr::new(10, 77, 0, 5)]);
    }

    #[test]
    fn shims_are_known_by_their_command_lines() {
        let found = shim_of(b"migd\0shim\0--dir\0/var/lib/migd/jobs/0123456789abcdef01234567\0");
        assert_eq!(
            found,
            Some(("0123456789abcdef01234567".parse().unwrap(), "/var/lib/migd/jobs/0123456789abcdef01234567".into()))
        );
        for other in [&b""[..], b"migd\0shim\0", b"migd\0daemon\0--dir\0/x\0", b"vi\0shim\0--dir\0/x\0"] {
            assert_eq!(shim_of(other), None);
        }
    }

    #[test]
    fn only_ipv6_host_routes_of_our_metric_are_ours() {
        let table = "\
fd770000000000000000000000000005 80 00000000000000000000000000000000 00 fd990000000000000000000000000002 00000064 0 0 3 eth0
fd770000000000000000000000000006 80 00000000000000000000000000000000 00 00000000000000000000000000000000 00000032 0 0 1 mig0
fd770000000000000000000000000000 40 00000000000000000000000000000000 00 00000000000000000000000000000000 00000064 0 0 1 eth0
nonsense";
        assert_eq!(routed6_in(table).collect::<Vec<_>>(), ["fd77::5".parse::<Ipv6Addr>().unwrap()]);
    }

    #[test]
    fn stable_global_addresses_are_found() {
        let table = "\
00000000000000000000000000000001 01 80 10 80       lo
fd990000000000000000000000000001 02 40 00 80     eth0
fd990000000000000000000000000007 02 40 00 01     eth0
fd980000000000000000000000000001 03 40 00 80     eth1
fe80000000000000c0ffeefffe000001 02 40 20 80     eth0";
        assert_eq!(global_in(table, &["eth0".into()]), ["fd99::1".parse::<Ipv6Addr>().unwrap()]);
    }
}
