//! Source-based policy routing (ip-rule(8), linux/fib_rules.h).
//!
//! Exceptions are rules too. `throw` routes would need fewer entries, but for IPv6 `bpf_fib_lookup` treats them as the
//! end of the lookup.

use std::io;

use netlink_packet_route::route::{RouteAttribute, RouteMessage};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use serde::{Deserialize, Serialize};

use super::messages::{Request, set_hop};
use super::{Hop, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Netlink, Network, ignore_absent};

/// Routes packets from certain networks via a different next hop. Applies to each address family that has a hop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRoute {
    /// The source networks.
    pub from: Vec<Network>,
    /// Destinations that still use the main routing table.
    pub except: Vec<Network>,
    /// The IPv4 and the IPv6 next hop for all other destinations.
    pub hops: [Option<Hop>; 2],
    /// A routing table that is reserved for this policy.
    pub table: u32,
    /// The priority of the rules, and the metric of the routes. The rules for exceptions get `priority - 1`.
    pub priority: u32,
}

/// A rule's source network and optional destination network.
type Selector = (Network, Option<Network>);

impl Netlink {
    /// Installs a policy. With `former`, replaces that policy without interrupting traffic.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_policy_route(&mut self, policy: &PolicyRoute, former: Option<&PolicyRoute>) -> io::Result<()> {
        // Add the routes before the rules that select them, so that no packet is misrouted.
        for (network, hop) in policy.routes() {
            self.exchange(policy.route(libc::RTM_NEWROUTE, network, Some(hop))?, |_, _| {})?;
        }
        for selector in policy.selectors() {
            match self.exchange(policy.rule(libc::RTM_NEWRULE, selector)?, |_, _| {}) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                other => other?,
            }
        }
        former.map_or(Ok(()), |former| self.delete_all_but(former, Some(policy)))
    }

    /// Removes a policy; missing routes and rules are not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_policy_route(&mut self, policy: &PolicyRoute) -> io::Result<()> {
        self.delete_all_but(policy, None)
    }

    fn delete_all_but(&mut self, former: &PolicyRoute, kept: Option<&PolicyRoute>) -> io::Result<()> {
        // Delete in reverse order, so that exceptions keep using the main table throughout.
        for selector in former.selectors().into_iter().rev() {
            if !kept.is_some_and(|kept| kept.selectors().contains(&selector)) {
                ignore_absent(self.exchange(former.rule(libc::RTM_DELRULE, selector)?, |_, _| {}))?;
            }
        }
        for (network, _) in former.routes() {
            if !kept.is_some_and(|kept| kept.routes().any(|(other, _)| other == network)) {
                ignore_absent(self.exchange(former.route(libc::RTM_DELROUTE, network, None)?, |_, _| {}))?;
            }
        }
        Ok(())
    }
}

impl PolicyRoute {
    /// The rules' selectors: first the exceptions, then the source networks.
    fn selectors(&self) -> Vec<Selector> {
        let has_hop = |(address, _): &&Network| self.hops[usize::from(address.is_ipv6())].is_some();
        let from: Vec<_> = self.from.iter().filter(has_hop).copied().collect();
        let is_alike = |from: Network, to: &Network| from.0.is_ipv4() == to.0.is_ipv4();
        let to = |from| self.except.iter().filter(move |to| is_alike(from, to)).map(move |to| (from, Some(*to)));
        from.iter().copied().flat_map(to).chain(from.iter().map(|from| (*from, None))).collect()
    }

    /// The table's routes: one default route per address family.
    fn routes(&self) -> impl Iterator<Item = (Network, Hop)> {
        let everywhere: [Network; 2] = [([0; 4].into(), 0), ([0; 16].into(), 0)];
        everywhere.into_iter().zip(self.hops).filter_map(|(network, hop)| Some((network, hop?)))
    }

    fn route(&self, kind: u16, to: Network, hop: Option<Hop>) -> io::Result<Request> {
        let mut message = RouteMessage::default();
        message.header.address_family = to.0.into();
        message.attributes = vec![RouteAttribute::Table(self.table), RouteAttribute::Priority(self.priority)];
        set_hop(&mut message, hop);
        let flags = if hop.is_some() { NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE } else { NLM_F_ACK };
        Request::typed(kind, flags, &message)
    }

    fn rule(&self, kind: u16, (from, to): Selector) -> io::Result<Request> {
        let (table, priority) = match to {
            Some(_) => (libc::RT_TABLE_MAIN.into(), self.priority.saturating_sub(1)),
            None => (self.table, self.priority),
        };
        let mut message = RuleMessage::default();
        message.header.family = from.0.into();
        message.header.dst_len = to.map_or(0, |(_, length)| length);
        message.header.src_len = from.1;
        message.header.action = RuleAction::ToTable;
        message.attributes =
            vec![RuleAttribute::Source(from.0), RuleAttribute::Priority(priority), RuleAttribute::Table(table)];
        message.attributes.extend(to.map(|(address, _)| RuleAttribute::Destination(address)));
        let flags = if kind == libc::RTM_NEWRULE { NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL } else { NLM_F_ACK };
        Request::typed(kind, flags, &message)
    }
}
