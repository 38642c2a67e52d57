//! Applies the gateway's configuration to the kernel, and describes the result to the shims.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use api::{GatewayId, GatewayView, NodeAddress, Transport};
use host::firewall::Filtering;
use ipnet::IpNet;
use node_net::gateway::{Gateway, GatewayRecord, GatewaySpec, Paths, PortForward};

use super::node_nat::NatOptions;
use crate::state_dir::write_json;

const LINK_LOCAL: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16);

/// What the cluster requires of this node's gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewayNeeds {
    /// Whether the cluster uses gateways. One that exists stays regardless, because connections may depend on it.
    pub is_used: bool,
    /// Whether new outgoing connections are translated.
    pub translates: bool,
    pub ports: Vec<PortForward>,
    /// The subnets in which the network delivers jobs' addresses.
    pub routed: Vec<IpNet>,
    /// The gateways of nodes that have not responded for a while.
    pub down: Vec<GatewayId>,
    /// Whether jobs inherit the firewall of a node that has no `--firewall` option.
    pub inherits_firewall: bool,
}

/// The state of this node's gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewayStatus {
    /// What the shims were told.
    pub view: GatewayView,
    /// Why the gateway could not be configured.
    pub failure: Option<String>,
}

/// This node's gateway.
#[derive(Debug)]
pub(crate) struct KernelGateway {
    gateway: Gateway,
    /// The file of the [`GatewayView`].
    file: PathBuf,
    /// `None` until the file has been written.
    status: Option<GatewayStatus>,
}

impl KernelGateway {
    pub(crate) fn new(node: IpAddr, state: &Path) -> KernelGateway {
        KernelGateway { gateway: Gateway::new(node), file: GatewayView::path(state), status: None }
    }

    pub(crate) fn status(&self) -> Option<GatewayStatus> {
        self.status.clone()
    }

    /// Configures the gateway, if there is one, and writes the shims' view.
    pub(crate) fn apply(
        &mut self,
        record: &mut Option<GatewayRecord>,
        needs: &GatewayNeeds,
        spec: &GatewaySpec,
        paths: &Paths,
        nat: &NatOptions,
        filtering: Filtering,
    ) -> io::Result<()> {
        let result = if needs.is_used || record.is_some() { self.gateway.apply(record, spec, paths) } else { Ok(()) };
        let peers = || spec.peers.iter().map(|(node, _)| node);
        let addresses = |node: &NodeAddress| [vec![node.peer.ip()], node.hops.clone()].concat();
        let mut view = GatewayView { nodes: peers().flat_map(addresses).collect(), ..Default::default() };
        let inside = spec.jobs.iter().copied().chain(view.nodes.iter().copied().map(IpNet::from));
        let inside = inside.chain(nat.direct.iter().filter_map(|(address, length)| IpNet::new(*address, *length).ok()));
        // A node that masquerades its gateway does so for link-local servers too, as for its containers.
        let is_masqueraded = |network: &IpNet| spec.through_node && *network == LINK_LOCAL;
        let outside =
            paths.destinations().filter(|(network, is_translated)| *is_translated || !is_masqueraded(network));
        view.destinations = inside.map(|network| (network, false)).chain(outside).collect();
        view.nodes.extend(paths.own_addresses());
        view.services.clone_from(&nat.services);
        view.jobs.clone_from(&spec.jobs);
        view.firewall = filtering;
        if record.is_some() {
            let id = self.gateway.id();
            view.gateways = peers().map(|node| GatewayId::of_node(node.peer.ip())).chain([id]).collect();
            view.translator = (spec.translates && result.is_ok()).then_some(id);
            view.routed =
                spec.jobs.iter().filter(|job| needs.routed.iter().any(|net| net.contains(*job))).copied().collect();
            view.down.clone_from(&needs.down);
            for port in spec.ports.iter().filter(|_| spec.captures && result.is_ok()) {
                let transport = if port.protocol == Transport::Udp as u8 { Transport::Udp } else { Transport::Tcp };
                let own = paths.own_addresses().iter().filter(|own| own.is_ipv4() == port.to.is_ipv4());
                view.own_ports.extend(own.map(|own| (transport, (*own, port.port).into(), id)));
            }
        }
        if self.status.as_ref().is_none_or(|status| status.view != view) {
            write_json(&self.file, &view)?;
        }
        self.status = Some(GatewayStatus { view, failure: result.as_ref().err().map(ToString::to_string) });
        result
    }

    /// Changes only the firewall in the view that an earlier daemon wrote, while the rest is unknown.
    pub(crate) fn set_filtering(&mut self, filtering: Filtering) -> io::Result<()> {
        let mut view = GatewayView::read(self.file.parent().unwrap_or(&self.file))?;
        if std::mem::replace(&mut view.firewall, filtering) != filtering {
            write_json(&self.file, &view)?;
            self.status = Some(GatewayStatus { view, failure: None });
        }
        Ok(())
    }

    /// Removes the shims' view, once the gateway is gone.
    pub(crate) fn forget(&mut self) {
        self.status = None;
        let _ = std::fs::remove_file(&self.file);
    }
}
