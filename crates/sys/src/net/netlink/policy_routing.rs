//! Sends packets from some addresses another way than the main routing table says (ip-rule(8), linux/fib_rules.h).
//!
//! Exceptions are rules, too. Routes of the type `throw` would be fewer, but programs that ask for IPv6 routes
//! (`bpf_fib_lookup`) take them for the end of the search.

use std::io;

use serde::{Deserialize, Serialize};

use super::messages::{Request, add_hop, family, octets};
use super::{Hop, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Netlink, Network, absent_is_fine};

// linux/fib_rules.h
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_PRIORITY: u16 = 6;
const FRA_TABLE: u16 = 15;
const FR_ACT_TO_TBL: u8 = 1;

/// Another way for what comes from some networks. Each version of the Internet Protocol that has a hop has a detour.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRoute {
    /// The networks whose packets take it.
    pub from: Vec<Network>,
    /// Where they go as the main table says.
    pub except: Vec<Network>,
    /// Who gets all others: the IPv4 and the IPv6 packets.
    pub hops: [Option<Hop>; 2],
    /// The routing table that is used for this alone.
    pub table: u32,
    /// Where its rules stand among all that choose a routing table: here, and those for the exceptions just before. Also
    /// the metric of its routes.
    pub priority: u32,
}

/// Packets from a network, to all others or to one.
type Selector = (Network, Option<Network>);

impl Netlink {
    /// Makes a detour, or changes `former` into it without a gap.
    ///
    /// # Errors
    /// The error with which the kernel refuses the request.
    pub fn set_policy_route(&mut self, detour: &PolicyRoute, former: Option<&PolicyRoute>) -> io::Result<()> {
        // In this order: no packet goes astray meanwhile.
        for (network, hop) in detour.routes() {
            self.exchange(detour.route(libc::RTM_NEWROUTE, network, Some(hop)), |_, _| {})?;
        }
        for selector in detour.selectors() {
            match self.exchange(detour.rule(libc::RTM_NEWRULE, selector), |_, _| {}) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                other => other?,
            }
        }
        former.map_or(Ok(()), |former| self.delete_all_but(former, Some(detour)))
    }

    /// Ends [`Netlink::set_policy_route`]; missing routes and rules are no error.
    ///
    /// # Errors
    /// The error with which the kernel refuses the request.
    pub fn delete_policy_route(&mut self, detour: &PolicyRoute) -> io::Result<()> {
        self.delete_all_but(detour, None)
    }

    fn delete_all_but(&mut self, former: &PolicyRoute, kept: Option<&PolicyRoute>) -> io::Result<()> {
        // The last first: packets without a detour go as the main table says.
        for selector in former.selectors().into_iter().rev() {
            if !kept.is_some_and(|kept| kept.selectors().contains(&selector)) {
                absent_is_fine(self.exchange(former.rule(libc::RTM_DELRULE, selector), |_, _| {}))?;
            }
        }
        for (network, _) in former.routes() {
            if !kept.is_some_and(|kept| kept.routes().any(|(other, _)| other == network)) {
                absent_is_fine(self.exchange(former.route(libc::RTM_DELROUTE, network, None), |_, _| {}))?;
            }
        }
        Ok(())
    }
}

impl PolicyRoute {
    /// What the rules select: first the exceptions, then the rest.
    fn selectors(&self) -> Vec<Selector> {
        let has_hop = |(address, _): &&Network| self.hops[usize::from(address.is_ipv6())].is_some();
        let from: Vec<_> = self.from.iter().filter(has_hop).copied().collect();
        let is_alike = |from: Network, to: &Network| from.0.is_ipv4() == to.0.is_ipv4();
        let to = |from| self.except.iter().filter(move |to| is_alike(from, to)).map(move |to| (from, Some(*to)));
        from.iter().copied().flat_map(to).chain(from.iter().map(|from| (*from, None))).collect()
    }

    /// The table's routes: to all addresses of a version.
    fn routes(&self) -> impl Iterator<Item = (Network, Hop)> {
        let everywhere: [Network; 2] = [([0; 4].into(), 0), ([0; 16].into(), 0)];
        everywhere.into_iter().zip(self.hops).filter_map(|(network, hop)| Some((network, hop?)))
    }

    fn route(&self, kind: u16, to: Network, hop: Option<Hop>) -> Request {
        // `struct rtmsg`
        let mut body = [0; 12];
        body[0] = family(to.0);
        let mut flags = NLM_F_ACK;
        if hop.is_some() {
            flags |= NLM_F_CREATE | NLM_F_REPLACE;
            (body[5], body[7]) = (libc::RTPROT_STATIC, libc::RTN_UNICAST);
        } else {
            body[6] = libc::RT_SCOPE_NOWHERE;
        }
        let mut request = Request::new(kind, flags, &body);
        request.attribute(libc::RTA_TABLE, &self.table.to_ne_bytes());
        request.attribute(libc::RTA_PRIORITY, &self.priority.to_ne_bytes());
        if let Some(hop) = hop {
            add_hop(&mut request, to.0, hop);
        }
        request
    }

    fn rule(&self, kind: u16, (from, to): Selector) -> Request {
        // `struct fib_rule_hdr`
        let mut body = [0; 12];
        body[0] = family(from.0);
        body[1] = to.map_or(0, |(_, length)| length);
        body[2] = from.1;
        body[7] = FR_ACT_TO_TBL;
        let flags = if kind == libc::RTM_NEWRULE { NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL } else { NLM_F_ACK };
        let (table, priority) = match to {
            Some(_) => (libc::RT_TABLE_MAIN.into(), self.priority.saturating_sub(1)),
            None => (self.table, self.priority),
        };
        let mut request = Request::new(kind, flags, &body);
        request.attribute(FRA_SRC, &octets(from.0));
        if let Some((address, _)) = to {
            request.attribute(FRA_DST, &octets(address));
        }
        request.attribute(FRA_PRIORITY, &priority.to_ne_bytes());
        request.attribute(FRA_TABLE, &table.to_ne_bytes());
        request
    }
}
