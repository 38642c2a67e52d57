//! The node-wide network configuration for jobs: sysctls, eBPF programs on the ingress interfaces, the tunnel, and
//! routing rules. The previous state is saved in the state directory, so that any later daemon can restore it when the
//! last job is gone.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::NodeAddress;
use host::firewall::ProbeKey;
use ipnet::IpNet;
use node_net::bypass::{self, Network};
use node_net::gateway::{self, GatewayRecord, GatewaySpec, Paths};
use node_net::links::{belongs_to_job, is_job_device};
use node_net::node_settings::{self, Change, Firewall};
use node_net::shadowing;
use node_net::tunnel::{self, Tunnel};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use sys::net::netlink::{Chain, ForwardingFilter, Link, Netfilter, Netlink, PolicyRoute, TcHook};
use sys::net::receive_offload;

use super::gateway::{GatewayNeeds, GatewayStatus, KernelGateway};
use super::inherited_firewall::{FirewallMode, InheritedFirewall};
use super::node_nat::{NatOptions, NodeNat};
use super::node_routes::NodeRoutes;
use crate::state_dir::write_json;

/// The name of migd's nftables table.
const TABLE: &str = "migd";
/// The nftables table that restricts the tunnel to the cluster's nodes.
const TUNNEL_TABLE: &str = "migd-tunnel";

/// Priority of the routing rules that restrict forwarding. They follow the local table's rule and precede all others.
const FILTER_PRIORITY: u32 = 7070;

/// The routing table for packets from jobs to clients outside this machine's subnets.
const EXIT_TABLE: u32 = 7070;
/// Priority of the rules that select that table, ahead of the forwarding restrictions. Also the metric of its routes.
pub const EXIT_PRIORITY: u32 = FILTER_PRIORITY - 1;

/// The network configuration that jobs require.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirements {
    /// The prefixes of the jobs' addresses.
    pub networks: Vec<Network>,
    /// The tunnel, if nodes are reached through it.
    pub tunnel: Option<Tunnel>,
    /// The largest packet that passes through the tunnel to every node without fragmentation, if known.
    pub packet_max: Option<u32>,
    /// The node through which jobs' packets leave, if that is not this one.
    pub exit: Option<Exit>,
    /// The other nodes, and whether each is reached through the tunnel.
    pub peers: Vec<(NodeAddress, bool)>,
    /// The gateway's configuration; `None` while it is unknown.
    pub gateway: Option<GatewayNeeds>,
    pub nat: NatOptions,
}

/// Another node through which packets of jobs leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    pub node: NodeAddress,
    /// Whether packets to the uplinks' own subnets also leave through that node.
    pub even_to_neighbours: bool,
}

/// Applies and undoes the node-wide network configuration.
#[derive(Debug)]
pub struct NodeNetwork {
    /// The file in which the previous state is saved.
    file: PathBuf,
    uplinks: Vec<String>,
    /// The addresses at which other nodes reach this one, and send it packets for jobs.
    addresses: Vec<IpAddr>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The configured mode, or `Respect` if the kernel has refused the eBPF programs.
    firewall: Firewall,
    before: UndoLog,
    /// The interfaces to which this daemon has attached programs, with the prefixes that each was built for.
    attached: Vec<(Link, Vec<Network>)>,
    /// The uplink indexes that the programs on the jobs' interfaces were built for.
    job_uplinks: Vec<u32>,
    /// The chains of [`NodeNat`] that this daemon has installed.
    translations: Vec<Chain>,
    /// The largest job packet that fits through the tunnel.
    packet_max: Option<u32>,
    /// Why there is no tunnel although one is needed.
    tunnel_failure: Option<String>,
    /// The tunnel's input filter that this daemon has installed.
    tunnel_filter: Option<Chain>,
    /// The interfaces on which these filters of other programs were found to let migd's run.
    harmless_filters: Vec<(u32, Vec<String>)>,
    /// The filters of other programs that caused the fallback to `Respect`.
    shadowing_filters: Option<String>,
    gateway: KernelGateway,
    inherited: InheritedFirewall,
}

/// The changes to undo. Saved as JSON.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct UndoLog {
    /// The boot ID. A reboot undoes all changes, so a record from another boot is ignored.
    boot: String,
    settings: Vec<Change>,
    /// The interfaces to which programs are attached.
    programs: Vec<String>,
    /// The interfaces to which a clsact qdisc was added.
    hooks: Vec<String>,
    /// The interfaces on which large receive offload was disabled, because merged packets can't be forwarded.
    receive_offload: Vec<String>,
    /// The rules that restrict forwarding on interfaces that didn't forward before.
    guards: Vec<ForwardingFilter>,
    /// Whether the rules of [`NodeNat`] are installed.
    translations: bool,
    /// Whether there is a tunnel to other nodes.
    tunnel: bool,
    /// The policy route to the exit node.
    detour: Option<PolicyRoute>,
    /// The routes from jobs to the addresses of nodes behind the tunnel.
    node_routes: NodeRoutes,
    gateway: Option<GatewayRecord>,
    /// The key of the firewall probes, while jobs inherit the node's firewall.
    probe_key: Option<ProbeKey>,
}

impl NodeNetwork {
    /// Loads the saved state from `file`, if there is one from the current boot.
    pub fn new(mode: Option<FirewallMode>, uplinks: Vec<String>, addresses: Vec<IpAddr>, file: PathBuf) -> NodeNetwork {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned();
        let saved = fs::read(&file).ok().and_then(|text| serde_json::from_slice::<UndoLog>(&text).ok());
        let before = saved.filter(|before| before.boot == boot).unwrap_or(UndoLog { boot, ..UndoLog::default() });
        let own = addresses.first().copied().unwrap_or([0; 4].into());
        let gateway = KernelGateway::new(own, file.parent().unwrap_or(&file));
        NodeNetwork {
            file,
            uplinks,
            addresses,
            state: Mutex::new(State {
                firewall: FirewallMode::forwarding(mode),
                before,
                attached: Vec::new(),
                job_uplinks: Vec::new(),
                translations: Vec::new(),
                packet_max: None,
                tunnel_failure: None,
                tunnel_filter: None,
                harmless_filters: Vec::new(),
                shadowing_filters: None,
                gateway,
                inherited: InheritedFirewall::new(mode),
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // The state only records what was done, so after a panic a step is at worst repeated.
        let wait = || self.state.lock();
        self.state.try_lock().unwrap_or_else(|| crate::task::block(wait))
    }

    /// Whether the node's firewall sees jobs' packets.
    pub(crate) fn firewall(&self) -> Firewall {
        self.state().firewall
    }

    /// Whether a firewall that jobs inherit has appeared or gone since [`NodeNetwork::apply`].
    pub(crate) fn has_firewall_changed(&self) -> bool {
        self.state().inherited.is_outdated()
    }

    /// The devices through which clients reach jobs.
    pub(crate) fn uplinks(&self) -> &[String] {
        &self.uplinks
    }

    /// The longest packet of jobs that fits through the tunnel, if there is one.
    pub(crate) fn packet_max(&self) -> Option<u32> {
        self.state().packet_max
    }

    /// Why there is no tunnel to other nodes, although one is needed.
    pub(crate) fn tunnel_failure(&self) -> Option<String> {
        self.state().tunnel_failure.clone()
    }

    /// The state of the gateway, while the cluster has jobs.
    pub(crate) fn gateway_status(&self) -> Option<GatewayStatus> {
        self.state().gateway.status()
    }

    /// The filters of other programs that keep migd's from running.
    pub(crate) fn shadowing_filters(&self) -> Option<String> {
        self.state().shadowing_filters.clone()
    }

    /// The subnets of the uplinks or, without uplinks, those of the interface that has the peer address.
    ///
    /// # Errors
    /// If a netlink request fails.
    pub(crate) fn uplink_networks(&self) -> io::Result<Vec<IpNet>> {
        let mut netlink = Netlink::open()?;
        let mut devices = self.ingress_links(&mut netlink)?;
        devices.retain(|link| self.uplinks.is_empty() || self.uplinks.contains(&link.name));
        let of_uplink = |(device, _): &(u32, Network)| devices.iter().any(|link| link.index == *device);
        let networks = netlink.networks()?.into_iter().filter(of_uplink);
        let mut networks: Vec<_> =
            networks.filter_map(|(_, (address, length))| Some(IpNet::new(address, length).ok()?.trunc())).collect();
        networks.sort();
        networks.dedup();
        Ok(networks)
    }

    /// Applies the configuration. Calling it again repairs changes by other programs.
    ///
    /// # Errors
    /// If a netlink request fails.
    pub(crate) fn apply(&self, needs: &Requirements) -> io::Result<()> {
        let state = &mut *self.state();
        let known = state.before.clone();
        let networks = &needs.networks;
        let result = self.apply_tunnel(state, needs);
        state.tunnel_failure = result.as_ref().err().map(ToString::to_string);
        let result = result.and(self.prepare(state, needs));
        let result = result.and(filter_tunnel(state, needs));
        let result = result.and(self.translate(state, needs));
        let result = result.and(self.apply_gateway(state, needs));
        let result = result.and(self.apply_exit_route(state, needs));
        let result = result.and(state.before.node_routes.apply(networks, needs.tunnel.as_ref(), EXIT_PRIORITY));
        if state.before != known {
            self.save(&state.before);
        }
        result
    }

    /// Creates or removes the tunnel to other nodes. It has the MTU of the uplinks.
    fn apply_tunnel(&self, state: &mut State, needs: &Requirements) -> io::Result<()> {
        let mut netlink = Netlink::open()?;
        let Some(tunnel) = &needs.tunnel else {
            remove_tunnel(state, &mut netlink)?;
            state.packet_max = None;
            return Ok(());
        };
        let mtu = self.ingress_links(&mut netlink)?.iter().map(|link| link.mtu).min().unwrap_or(1500);
        state.before.tunnel = true;
        state.packet_max = needs.packet_max.into_iter().chain([tunnel::inner_mtu(mtu, tunnel.local.ip())]).min();
        tunnel::ensure(&mut netlink, tunnel, mtu).map(drop)
    }

    fn apply_gateway(&self, state: &mut State, needs: &Requirements) -> io::Result<()> {
        let inherits = needs.gateway.as_ref().map(|wanted| wanted.inherits_firewall);
        let filtering = state.inherited.apply(&mut state.before.probe_key, inherits);
        let Some(wanted) = &needs.gateway else { return state.gateway.set_filtering(filtering) };
        let mut netlink = Netlink::open()?;
        let ingress_links = self.ingress_links(&mut netlink)?;
        let mut spec = GatewaySpec::default();
        spec.jobs = needs.networks.iter().filter_map(|(address, length)| IpNet::new(*address, *length).ok()).collect();
        spec.job_mtu = ingress_links.iter().map(|link| link.mtu).min().unwrap_or(1500);
        spec.cluster_links = ingress_links.iter().map(|link| link.index).collect();
        spec.through_node = state.translates_through_node(needs);
        spec.captures = state.firewall == Firewall::Bypass || spec.through_node;
        spec.translates = wanted.translates && spec.captures;
        spec.peers.clone_from(&needs.peers);
        spec.ports = if spec.through_node { Vec::new() } else { wanted.ports.clone() };
        let paths = Paths::read(&mut netlink, &spec.jobs)?;
        if spec.captures && (wanted.is_used || state.before.gateway.is_some()) {
            paths.interfaces().iter().try_for_each(|link| prepare_link(state, &mut netlink, link))?;
        }
        state.gateway.apply(&mut state.before.gateway, wanted, &spec, &paths, &needs.nat, filtering)
    }

    /// Installs or removes the policy route that sends jobs' packets through the exit node.
    fn apply_exit_route(&self, state: &mut State, needs: &Requirements) -> io::Result<()> {
        let mut netlink = Netlink::open()?;
        let former = state.before.detour.take();
        let Some(exit) = &needs.exit else {
            return former.map_or(Ok(()), |former| netlink.delete_policy_route(&former));
        };
        let mut except = needs.networks.clone();
        if exit.even_to_neighbours {
            except.extend(netlink.host_only_networks()?);
        } else {
            except.extend(netlink.networks()?.into_iter().map(|(_, network)| network));
        }
        let mut except: Vec<_> = except.into_iter().filter_map(network_address).collect();
        except.sort();
        except.dedup();
        let mut hop_for = |any: IpAddr| {
            let is_needed = needs.networks.iter().any(|(address, _)| address.is_ipv4() == any.is_ipv4());
            if is_needed { tunnel::hop_to(&mut netlink, &exit.node, any) } else { Ok(None) }
        };
        let hops = [hop_for([0; 4].into())?, hop_for([0; 16].into())?];
        let detour =
            PolicyRoute { from: needs.networks.clone(), except, hops, table: EXIT_TABLE, priority: EXIT_PRIORITY };
        // Record it first, so that a partial failure is undone too.
        state.before.detour = Some(detour.clone());
        netlink.set_policy_route(&detour, former.as_ref())
    }

    fn prepare(&self, state: &mut State, needs: &Requirements) -> io::Result<()> {
        let (mut netlink, networks) = (Netlink::open()?, &needs.networks);
        let mut ingress_links = self.ingress_links(&mut netlink)?;
        let uplinks: Vec<_> = ingress_links.iter().map(|link| link.index).collect();
        ingress_links.extend(netlink.find_link(tunnel::DEVICE)?);
        if state.firewall == Firewall::Bypass {
            make_settings(state, &ingress_links);
            if self.attach(state, &mut netlink, &ingress_links, &uplinks, networks)?
                && !is_shadowed(state, &mut netlink, &ingress_links, networks)?
            {
                attach_to_jobs(state, &mut netlink, &ingress_links)?;
                undo_outdated_settings(state, &ingress_links);
                return restrict_forwarding(state, &mut netlink, &[], &[], networks);
            }
            state.firewall = Firewall::Respect;
        }
        let (mut links, mut forwarded) = (netlink.links()?, networks.clone());
        if needs.nat.through_firewall {
            links.iter().try_for_each(|link| bypass::detach(&mut netlink, link))?;
            state.attached.clear();
            links.retain(|link| link.name != api::GATEWAY_DEVICE);
            forwarded.extend(host::gateway::NETWORKS);
        } else {
            detach(state, &mut netlink)?;
        }
        // Restrict forwarding before enabling it, so that only job traffic is ever forwarded.
        restrict_forwarding(state, &mut netlink, &links, &ingress_links, &forwarded)?;
        if needs.nat.through_firewall {
            // The gateway's program looks up routes as if for this interface.
            ingress_links.push(netlink.link("lo")?);
        }
        make_settings(state, &ingress_links);
        undo_outdated_settings(state, &ingress_links);
        Ok(())
    }

    /// The ingress interfaces: the uplinks, and the interface that has the peer address.
    fn ingress_links(&self, netlink: &mut Netlink) -> io::Result<Vec<Link>> {
        let mut links = netlink.find_links(&self.uplinks)?;
        if let Some(address) = self.addresses.first()
            && let Some(index) = netlink.device_of(*address)?
        {
            links.extend(netlink.link_at(index)?);
        }
        links.retain(|link| link.name != "lo");
        links.sort_by_key(|link| link.index);
        links.dedup_by_key(|link| link.index);
        Ok(links)
    }

    /// Attaches an eBPF program to each ingress interface that lacks it. Returns `false` if the kernel refuses the
    /// program.
    fn attach(
        &self,
        state: &mut State,
        netlink: &mut Netlink,
        ingress_links: &[Link],
        uplinks: &[u32],
        networks: &[Network],
    ) -> io::Result<bool> {
        for link in ingress_links {
            let is_current = state.attached.iter().any(|(known, of)| is_same(known, link) && of == networks);
            if is_current && bypass::is_attached(netlink, link)? {
                continue;
            }
            prepare_link(state, netlink, link)?;
            let attached = if link.name == tunnel::DEVICE {
                bypass::attach_to_tunnel(netlink, link, networks, uplinks)
            } else {
                bypass::attach_to_uplink(netlink, link, networks, self.uplinks.contains(&link.name))
            };
            if let Err(error) = attached {
                tracing::warn!(
                    %error, device = link.name,
                    "the kernel refused the eBPF program for job traffic; falling back to kernel forwarding, \
                     so the node's firewall must accept that traffic"
                );
                return Ok(false);
            }
            state.attached.retain(|(known, _)| known.name != link.name);
            state.attached.push((link.clone(), networks.to_vec()));
        }
        Ok(true)
    }

    /// Installs the rules of [`NodeNat`], and restores them after a flush of the rule set.
    fn translate(&self, state: &mut State, needs: &Requirements) -> io::Result<()> {
        let nat = NodeNat {
            options: &needs.nat,
            jobs: &needs.networks,
            containers: &Netlink::open()?.host_only_networks()?,
            addresses: &self.addresses,
            masquerades_gateway: state.translates_through_node(needs),
        };
        let wanted = nat.chains(TABLE);
        if wanted.is_empty() && !state.before.translations {
            return Ok(());
        }
        let mut netfilter = Netfilter::open()?;
        let installed = netfilter.count_rules(TABLE, [0; 4].into())? + netfilter.count_rules(TABLE, [0; 16].into())?;
        if wanted != state.translations || installed != wanted.iter().map(|chain| chain.rules.len()).sum::<usize>() {
            state.before.translations = !wanted.is_empty();
            netfilter.set_tables(TABLE, &wanted)?;
            state.translations = wanted;
        }
        Ok(())
    }

    /// Undoes everything, unless jobs still have devices here.
    ///
    /// # Errors
    /// If a netlink request fails.
    pub(crate) fn undo(&self) -> io::Result<()> {
        let state = &mut *self.state();
        let mut netlink = Netlink::open()?;
        if state.before.is_empty() || netlink.links()?.iter().any(|link| is_job_device(&link.name)) {
            return Ok(());
        }
        if let Some(detour) = state.before.detour.take() {
            netlink.delete_policy_route(&detour)?;
        }
        state.before.node_routes.apply(&[], None, EXIT_PRIORITY)?;
        detach(state, &mut netlink)?;
        remove_tunnel(state, &mut netlink)?;
        if state.before.gateway.take().is_some() {
            gateway::remove(&mut netlink)?;
        }
        state.gateway.forget();
        state.inherited.remove(&mut state.before.probe_key);
        if state.before.translations {
            Netfilter::open()?.set_tables(TABLE, &[])?;
            state.before.translations = false;
            state.translations.clear();
        }
        node_settings::undo(&state.before.settings);
        state.before.settings.clear();
        restrict_forwarding(state, &mut netlink, &[], &[], &[])?;
        self.save(&state.before);
        tracing::info!("no jobs are left; restored the previous network configuration");
        Ok(())
    }

    fn save(&self, before: &UndoLog) {
        let path: &Path = &self.file;
        let saved = if before.is_empty() {
            fs::remove_file(path)
                .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
        } else {
            write_json(path, before)
        };
        if let Err(error) = saved {
            tracing::warn!(path = %path.display(), %error, "can't save the previous network configuration");
        }
    }
}

/// Prepares an interface for a program that redirects its packets.
fn prepare_link(state: &mut State, netlink: &mut Netlink, link: &Link) -> io::Result<()> {
    if netlink.add_clsact(link.index)? {
        note(&mut state.before.hooks, link);
    }
    note(&mut state.before.programs, link);
    // Most interfaces don't support large receive offload, so errors are ignored.
    if receive_offload::set(&link.name, false).unwrap_or(false) {
        note(&mut state.before.receive_offload, link);
    }
    Ok(())
}

/// Whether filters of other programs keep migd's from running on one of the interfaces. Tests each set of filters once.
fn is_shadowed(state: &mut State, netlink: &mut Netlink, links: &[Link], networks: &[Network]) -> io::Result<bool> {
    let Some(&(IpAddr::V4(job), _)) = networks.first() else { return Ok(false) };
    for link in links.iter().filter(|link| link.up) {
        let found = (link.index, shadowing::earlier_filters(netlink, link)?);
        if found.1.is_empty() || state.harmless_filters.contains(&found) {
            continue;
        }
        let tested = shadowing::is_shadowed(netlink, link, job);
        if tested
            .inspect_err(|error| tracing::warn!(%error, "can't test the tc filters of other programs"))
            .unwrap_or(false)
        {
            let filters = format!("{}: {}", link.name, found.1.join(", "));
            tracing::warn!(
                filters,
                "other programs keep the eBPF program for job traffic from running; falling back to kernel forwarding"
            );
            state.shadowing_filters = Some(filters);
            return Ok(true);
        }
        state.harmless_filters.retain(|(device, _)| *device != link.index);
        state.harmless_filters.push(found);
    }
    Ok(false)
}

/// Restricts the tunnel to the cluster's nodes, and restores the rules after a flush of the rule set.
fn filter_tunnel(state: &mut State, needs: &Requirements) -> io::Result<()> {
    let Some(Tunnel { local, .. }) = needs.tunnel else { return Ok(()) };
    let wanted = tunnel::input_filter(local, needs.peers.iter().map(|(node, _)| node.peer.ip()));
    let mut netfilter = Netfilter::open()?;
    if state.tunnel_filter.as_ref() != Some(&wanted)
        || netfilter.count_rules(TUNNEL_TABLE, local.ip())? != wanted.rules.len()
    {
        netfilter.set_tables(TUNNEL_TABLE, std::slice::from_ref(&wanted))?;
        state.tunnel_filter = Some(wanted);
    }
    Ok(())
}

fn remove_tunnel(state: &mut State, netlink: &mut Netlink) -> io::Result<()> {
    if std::mem::take(&mut state.before.tunnel) {
        tunnel::remove(netlink)?;
        state.tunnel_filter = None;
        if let Err(error) = Netfilter::open().and_then(|mut netfilter| netfilter.set_tables(TUNNEL_TABLE, &[])) {
            tracing::debug!(%error, "can't remove the tunnel's filter");
        }
    }
    Ok(())
}

fn make_settings(state: &mut State, ingress_links: &[Link]) {
    let ingress_links: Vec<_> = ingress_links.iter().map(|link| link.name.clone()).collect();
    for change in node_settings::apply(state.firewall, &ingress_links) {
        // Keep the earliest saved value, which is the one to restore.
        if !state.before.settings.iter().any(|known| known.name == change.name) {
            state.before.settings.push(change);
        }
    }
}

/// Undoes the sysctls that a previous daemon set for a different `--firewall` mode.
fn undo_outdated_settings(state: &mut State, ingress_links: &[Link]) {
    let names: Vec<_> = ingress_links.iter().map(|link| link.name.clone()).collect();
    let outdated = node_settings::take_outdated(&mut state.before.settings, state.firewall, &names);
    if !outdated.is_empty() {
        node_settings::undo(&outdated);
        // Disabling forwarding globally also disables it on each interface, so apply the settings again.
        make_settings(state, ingress_links);
    }
}

/// Attaches programs to the jobs' interfaces. Each shim does this too, but it may be of an older release, or have
/// started with a different `--firewall` mode.
fn attach_to_jobs(state: &mut State, netlink: &mut Netlink, ingress_links: &[Link]) -> io::Result<()> {
    let links = netlink.links()?;
    let uplinks: Vec<_> = ingress_links.iter().map(|link| link.index).collect();
    let has_changed = std::mem::replace(&mut state.job_uplinks, uplinks.clone()) != uplinks;
    state.attached.retain(|(known, _)| {
        links.iter().any(|link| is_same(known, link)) && !(has_changed && is_job_device(&known.name))
    });
    for link in links.into_iter().filter(|link| is_job_device(&link.name)) {
        let is_current = state.attached.iter().any(|(known, _)| is_same(known, &link));
        if is_current && bypass::is_attached(netlink, &link)? {
            continue;
        }
        match bypass::attach_to_job(netlink, &link, &uplinks) {
            Ok(()) if is_current => {}
            Ok(()) => state.attached.push((link, Vec::new())),
            // For example, the job has just exited.
            Err(error) => tracing::debug!(%error, device = link.name, "can't attach a program"),
        }
    }
    Ok(())
}

/// Restricts forwarding to job traffic, unless the machine already forwarded before. This applies to the ingress
/// interfaces for IPv4, and to all interfaces for IPv6.
fn restrict_forwarding(
    state: &mut State,
    netlink: &mut Netlink,
    links: &[Link],
    ingress_links: &[Link],
    networks: &[Network],
) -> io::Result<()> {
    let mut wanted = Vec::new();
    for v4 in [true, false] {
        let of_version: Vec<_> = networks.iter().copied().filter(|(address, _)| address.is_ipv4() == v4).collect();
        if !of_version.is_empty() && !node_settings::forwards_for_all(v4, &state.before.settings) {
            let guard = |link: &Link| ForwardingFilter {
                device: link.name.clone(),
                networks: of_version.clone(),
                both_ways: link.name == tunnel::DEVICE,
                priority: FILTER_PRIORITY,
            };
            let is_outside = |link: &&Link| link.name != "lo" && !belongs_to_job(&link.name);
            let forwarding = if v4 { ingress_links } else { links };
            wanted.extend(forwarding.iter().filter(is_outside).map(guard));
        }
    }
    for guard in state.before.guards.iter().filter(|guard| !wanted.contains(guard)) {
        netlink.delete_forwarding_filter(guard)?;
    }
    for guard in &wanted {
        netlink.add_forwarding_filter(guard)?;
    }
    state.before.guards = wanted;
    Ok(())
}

fn detach(state: &mut State, netlink: &mut Netlink) -> io::Result<()> {
    for link in netlink.links()? {
        bypass::detach(netlink, &link)?;
        gateway::detach(netlink, &link)?;
        // Removing the qdisc would remove the operator's filters with it.
        if state.before.hooks.contains(&link.name)
            && netlink.filters(TcHook::Ingress, link.index)?.is_empty()
            && netlink.filters(TcHook::Egress, link.index)?.is_empty()
        {
            netlink.remove_clsact(link.index)?;
        }
    }
    for device in state.before.receive_offload.drain(..) {
        if let Err(error) = receive_offload::set(&device, true) {
            tracing::debug!(%error, device, "can't switch large receive offload on again");
        }
    }
    state.before.hooks.clear();
    state.before.programs.clear();
    state.attached.clear();
    Ok(())
}

impl State {
    fn translates_through_node(&self, needs: &Requirements) -> bool {
        self.firewall == Firewall::Respect && needs.nat.through_firewall
    }
}

impl UndoLog {
    fn is_empty(&self) -> bool {
        *self == UndoLog { boot: self.boot.clone(), ..UndoLog::default() }
    }
}

/// Clears the host bits of a network's address.
fn network_address((address, length): Network) -> Option<Network> {
    let network = IpNet::new(address, length).ok()?.trunc();
    Some((network.addr(), length))
}

fn note(devices: &mut Vec<String>, link: &Link) {
    if !devices.contains(&link.name) {
        devices.push(link.name.clone());
    }
}

/// Whether a program built for the one interface also fits the other.
fn is_same(known: &Link, link: &Link) -> bool {
    (known.index, known.ethernet) == (link.index, link.ethernet)
}
