//! Queries of the routing and neighbour tables, and routes with a table or an MTU of their own.

use std::io;
use std::net::IpAddr;

use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteMetric, RouteMetricLock};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::messages::{Request, family, find_attribute, ip_address, octets, set_hop, word};
use super::{
    Hop, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, Netlink, Network, Route, ignore_absent,
};

/// Length of `struct rtmsg` and of `struct ndmsg`.
const HEADER_LEN: usize = 12;
const RTA_VIA: u16 = 18;

/// The path that this machine's own packets to an address take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Path {
    /// The index of the outgoing device.
    pub device: u32,
    /// Their source address.
    pub source: IpAddr,
    /// The router, unless the address is on-link.
    pub gateway: Option<IpAddr>,
}

impl Netlink {
    /// Looks up the path to an address. `None` if there is no unicast route, or no source address for it.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn path_to(&mut self, address: IpAddr) -> io::Result<Option<Path>> {
        let mut body = [0; HEADER_LEN];
        body[0] = family(address);
        body[1] = Route::host(address, 0).prefix_length;
        let mut request = Request::new(libc::RTM_GETROUTE, NLM_F_ACK, &body);
        request.attribute(libc::RTA_DST, &octets(address));
        let mut path = None;
        let parse = |body: &[u8]| {
            let device = word(attribute(body, libc::RTA_OIF)?, 0)?;
            let source = ip_address(attribute(body, libc::RTA_PREFSRC)?)?;
            let gateway = attribute(body, libc::RTA_GATEWAY).and_then(ip_address);
            (body[7] == libc::RTN_UNICAST).then_some(Path { device, source, gateway })
        };
        match self.exchange(request, |_, body| path = parse(body)) {
            // The errors of a missing route, and of `unreachable`, `prohibit` and `blackhole` routes.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL | libc::EOPNOTSUPP)
                ) =>
            {
                Ok(None)
            }
            other => other.map(|()| path),
        }
    }

    /// The unicast routes of all tables.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn routes(&mut self) -> io::Result<Vec<Route>> {
        let mut routes = Vec::new();
        let parse = |body: &[u8]| {
            let any: IpAddr = match i32::from(*body.first()?) {
                libc::AF_INET => [0; 4].into(),
                libc::AF_INET6 => [0; 16].into(),
                _ => return None,
            };
            let destination = attribute(body, libc::RTA_DST).and_then(ip_address).unwrap_or(any);
            let metric = attribute(body, libc::RTA_PRIORITY).and_then(|value| word(value, 0)).unwrap_or(0);
            (*body.get(7)? == libc::RTN_UNICAST).then(|| Route { destination, prefix_length: body[1], metric })
        };
        let request = Request::new(libc::RTM_GETROUTE, NLM_F_DUMP, &[0; HEADER_LEN]);
        self.exchange(request, |_, body| routes.extend(parse(body)))?;
        Ok(routes)
    }

    /// The IPv4 addresses that the device has resolved by ARP.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn resolved_neighbours(&mut self, device: u32) -> io::Result<Vec<IpAddr>> {
        const RESOLVED: u16 = libc::NUD_REACHABLE | libc::NUD_STALE | libc::NUD_DELAY | libc::NUD_PROBE;
        let mut found = Vec::new();
        let parse = |body: &[u8]| {
            let state = u16::from_ne_bytes(*body.get(8..)?.first_chunk()?);
            ip_address(attribute(body, libc::NDA_DST)?)
                .filter(|_| word(body, 4) == Some(device) && state & RESOLVED != 0)
        };
        let mut body = [0; HEADER_LEN];
        body[0] = libc::AF_INET as u8;
        self.exchange(Request::new(libc::RTM_GETNEIGH, NLM_F_DUMP, &body), |_, body| found.extend(parse(body)))?;
        Ok(found)
    }

    /// Like [`Netlink::replace_route`], in the given table. With `mtu`, larger packets aren't forwarded along the route.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn replace_route_in(&mut self, table: u32, route: Route, hop: Hop, mtu: Option<u32>) -> io::Result<()> {
        let mut message = route_message(table, route, Some(hop));
        // IPv6 forwarding ignores an MTU that isn't locked.
        let metrics =
            |mtu| RouteAttribute::Metrics(vec![RouteMetric::Lock(RouteMetricLock::Mtu), RouteMetric::Mtu(mtu)]);
        message.attributes.extend(mtu.map(metrics));
        self.exchange(
            Request::typed(libc::RTM_NEWROUTE, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, &message)?,
            |_, _| {},
        )
    }

    /// Removes a route from the given table; a missing route is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_route_in(&mut self, table: u32, route: Route) -> io::Result<()> {
        let request = Request::typed(libc::RTM_DELROUTE, NLM_F_ACK, &route_message(table, route, None))?;
        ignore_absent(self.exchange(request, |_, _| {}))
    }

    /// Adds a rule that looks up packets from `from` in a table; an existing rule is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn add_source_rule(&mut self, from: Network, table: u32, priority: u32) -> io::Result<()> {
        self.set_rule(&rule_message(from, table, priority), true)
    }

    /// Adds or removes the rule that selects a table for packets to a network.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_destination_rule(&mut self, to: Network, table: u32, priority: u32, is_present: bool) -> io::Result<()> {
        let mut rule = rule_message(to, table, priority);
        (rule.header.src_len, rule.header.dst_len, rule.attributes[0]) = (0, to.1, RuleAttribute::Destination(to.0));
        self.set_rule(&rule, is_present)
    }

    fn set_rule(&mut self, rule: &RuleMessage, is_present: bool) -> io::Result<()> {
        if !is_present {
            return ignore_absent(self.exchange(Request::typed(libc::RTM_DELRULE, NLM_F_ACK, rule)?, |_, _| {}));
        }
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        match self.exchange(Request::typed(libc::RTM_NEWRULE, flags, rule)?, |_, _| {}) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            other => other,
        }
    }

    /// The host routes of a table, without those whose gateway has another IP version.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn host_routes_in(&mut self, table: u32) -> io::Result<Vec<(IpAddr, Hop)>> {
        let parse = |body: &[u8]| {
            let to = ip_address(attribute(body, libc::RTA_DST)?)?;
            let is_wanted =
                word(attribute(body, libc::RTA_TABLE)?, 0)? == table && body[1] == Route::host(to, 0).prefix_length;
            let device = word(attribute(body, libc::RTA_OIF).filter(|_| is_wanted)?, 0)?;
            let gateway = attribute(body, libc::RTA_GATEWAY).and_then(ip_address);
            let hop = gateway.map_or(Hop::Device(device), |address| Hop::Neighbour { device, address });
            attribute(body, RTA_VIA).is_none().then_some((to, hop))
        };
        let mut routes = Vec::new();
        let request = Request::new(libc::RTM_GETROUTE, NLM_F_DUMP, &[0; HEADER_LEN]);
        self.exchange(request, |_, body| routes.extend(parse(body)))?;
        Ok(routes)
    }

    /// Removes the rule of [`Netlink::add_source_rule`]; a missing rule is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_source_rule(&mut self, from: Network, table: u32, priority: u32) -> io::Result<()> {
        self.set_rule(&rule_message(from, table, priority), false)
    }
}

fn attribute(body: &[u8], wanted: u16) -> Option<&[u8]> {
    find_attribute(body.get(HEADER_LEN..)?, wanted)
}

fn route_message(table: u32, route: Route, hop: Option<Hop>) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = route.destination.into();
    message.header.destination_prefix_length = route.prefix_length;
    message.attributes = vec![
        RouteAttribute::Table(table),
        RouteAttribute::Destination(route.destination.into()),
        RouteAttribute::Priority(route.metric),
    ];
    set_hop(&mut message, hop);
    message
}

fn rule_message(from: Network, table: u32, priority: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = from.0.into();
    message.header.src_len = from.1;
    message.header.action = RuleAction::ToTable;
    message.attributes =
        vec![RuleAttribute::Source(from.0), RuleAttribute::Priority(priority), RuleAttribute::Table(table)];
    message
}
