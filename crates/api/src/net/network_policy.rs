//! A job's network policy: the flows that may be opened to it and by it.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::net::transport::Transport;

/// The rules for each direction. `None` allows everything, and a list only the flows that one of its rules matches.
///
/// Replies are always allowed, and a new policy doesn't end established flows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkPolicy {
    /// For flows to the job. Those from the cluster's nodes need no rule.
    pub ingress: Option<Vec<PolicyRule>>,
    /// For flows from the job. One to a [service](crate::ServiceTable) counts as one to the chosen endpoint.
    pub egress: Option<Vec<PolicyRule>>,
}

/// A set of flows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyRule {
    /// The addresses of the remote end.
    pub networks: Vec<IpNet>,
    /// The parts of `networks` that the rule doesn't match.
    pub except: Vec<IpNet>,
    /// The destination ports; `None` for all ports and all protocols.
    pub ports: Option<Vec<PortRange>>,
}

/// Ports of one protocol.
pub type PortRange = (Transport, RangeInclusive<u16>);

impl NetworkPolicy {
    /// Creates a policy from its fields.
    pub fn new(ingress: Option<Vec<PolicyRule>>, egress: Option<Vec<PolicyRule>>) -> NetworkPolicy {
        NetworkPolicy { ingress, egress }
    }

    /// Whether it restricts neither direction.
    pub fn is_open(&self) -> bool {
        self.ingress.is_none() && self.egress.is_none()
    }

    /// Whether a rule allows a flow from `remote` to the job's port. `port` is `None` for other protocols.
    pub fn allows_from(&self, remote: IpAddr, port: Option<(Transport, u16)>) -> bool {
        self.ingress.as_ref().is_none_or(|rules| rules.iter().any(|rule| rule.matches(remote, port)))
    }

    /// Whether a rule allows a flow from the job to a port of `remote`. `port` is `None` for other protocols.
    pub fn allows_to(&self, remote: IpAddr, port: Option<(Transport, u16)>) -> bool {
        self.egress.as_ref().is_none_or(|rules| rules.iter().any(|rule| rule.matches(remote, port)))
    }
}

impl PolicyRule {
    /// A rule without exceptions.
    pub fn new(networks: Vec<IpNet>, ports: Option<Vec<PortRange>>) -> PolicyRule {
        PolicyRule { networks, except: Vec::new(), ports }
    }

    fn matches(&self, remote: IpAddr, port: Option<(Transport, u16)>) -> bool {
        let has_port =
            |(transport, range): &PortRange| port.is_some_and(|it| it.0 == *transport && range.contains(&it.1));
        let has_remote = |networks: &[IpNet]| networks.iter().any(|network| network.contains(&remote));
        self.ports.as_ref().is_none_or(|ports| ports.iter().any(has_port))
            && has_remote(&self.networks)
            && !has_remote(&self.except)
    }
}
