//! migd's rules in the node's own NAT.
//!
//! Container engines and kube-proxy use MASQUERADE. That drops a connection's state when its packets leave through another
//! interface, as they do after a job migrates, and the client's connection is reset. These rules come first, and give each
//! connection to a job a fixed source address.

use std::net::IpAddr;

use host::gateway;
use sys::net::netlink::{Chain, Hook, Network, Rule};

const FIN_SYN_RST: u8 = 0x07;

/// The node's options for translation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NatOptions {
    /// Whether a node that respects its firewall translates outgoing connections.
    pub through_firewall: bool,
    /// The networks whose hosts and the jobs see each other's addresses.
    pub direct: Vec<Network>,
    /// The mark of the packets that kube-proxy would masquerade.
    pub kube_proxy_mark: Option<u32>,
    /// The virtual addresses that the shims translate.
    pub services: Option<api::ServiceTable>,
}

/// The facts from which the rules follow.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeNat<'a> {
    pub options: &'a NatOptions,
    /// The prefixes of the jobs' addresses.
    pub jobs: &'a [Network],
    /// The networks of the node's containers.
    pub containers: &'a [Network],
    /// The node's addresses, the preferred ones first.
    pub addresses: &'a [IpAddr],
    /// Whether the gateway's packets leave through the node.
    pub masquerades_gateway: bool,
}

impl NodeNat<'_> {
    /// The chains that have rules. That for source NAT gets this name.
    pub(crate) fn chains(&self, name: &str) -> Vec<Chain> {
        let sources = self.jobs.iter().flat_map(|jobs| self.source_rules(*jobs));
        let mut chains = vec![Chain::new(name, Some(Hook::SourceNat), sources), self.untrack_invalid()];
        chains.retain(|chain| !chain.rules.is_empty());
        chains
    }

    fn source_rules(&self, jobs: Network) -> Vec<Rule> {
        let alike = |networks: &[Network]| {
            Vec::from_iter(networks.iter().copied().filter(|network| network.0.is_ipv4() == jobs.0.is_ipv4()))
        };
        let own = self.addresses.iter().copied().find(|address| address.is_ipv4() == jobs.0.is_ipv4());
        let (from, to_jobs) = (|network| Rule::default().source(network), || Rule::default().destination(jobs));
        let mut rules = Vec::new();
        if let Some(mark) = self.options.kube_proxy_mark {
            // With the mark, kube-proxy would masquerade the tunnel's packet that carries this one.
            rules.extend(own.map(|own| to_jobs().marked(mark).unmark(mark).snat(own, None)));
            rules.push(from(jobs).marked(mark).accept());
        }
        for direct in alike(&self.options.direct) {
            rules.extend([to_jobs().source(direct).keep_source(), from(jobs).destination(direct).keep_source()]);
        }
        for containers in alike(self.containers) {
            rules.extend(own.map(|own| from(containers).destination(jobs).snat(own, None)));
        }
        if self.options.kube_proxy_mark.is_some() {
            // Many pod networks masquerade everything else, even a connection that a migration brings to this node.
            rules.extend([to_jobs().keep_source(), from(jobs).keep_source()]);
        }
        if self.masquerades_gateway {
            rules.extend(alike(&gateway::NETWORKS).into_iter().map(|gateways| from(gateways).masquerade()));
        }
        rules
    }

    /// After a migration, conntrack picks a connection up at a plain ACK. A FIN, RST or SYN-ACK that comes first counts as
    /// invalid, and kube-proxy would drop it and all its retransmissions. So does, on the former node, a client's segment
    /// that acknowledges data from the new one.
    fn untrack_invalid(&self) -> Chain {
        let jobs = self.jobs.iter().filter(|_| self.options.kube_proxy_mark.is_some());
        let rules = jobs.flat_map(|jobs| {
            let (from_jobs, to_jobs) = (Rule::default().source(*jobs), || Rule::default().destination(*jobs));
            let flagged = [from_jobs, to_jobs()].map(|rule| rule.any_tcp_flag(FIN_SYN_RST).untrack());
            // A container's segment that missed its translation would draw a reset.
            let containers = self.containers.iter().filter(|network| network.0.is_ipv4() == jobs.0.is_ipv4());
            let translated = containers.map(move |network| to_jobs().source(*network).accept());
            flagged.into_iter().chain(translated).chain([to_jobs().untrack()])
        });
        Chain::new("invalid", Some(Hook::Tracked), rules)
    }
}
