//! Restricts forwarding from one device with routing rules (ip-rule(8), linux/fib_rules.h).

use std::io;

use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use serde::{Deserialize, Serialize};

use super::messages::Request;
use super::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, Netlink, Network, ignore_absent};

/// Restricts where packets received on a device may be forwarded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardingFilter {
    /// The device that receives the packets.
    pub device: String,
    /// The allowed destinations. Only the address family of the first network is filtered.
    pub networks: Vec<Network>,
    /// Whether packets from these networks may be forwarded anywhere.
    #[serde(default)]
    pub both_ways: bool,
    /// The allow rules get this priority, and the blackhole rule the next.
    pub priority: u32,
}

impl Netlink {
    /// Drops packets from the device unless they are for this machine or allowed by the filter. Existing rules are not
    /// an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn add_forwarding_filter(&mut self, filter: &ForwardingFilter) -> io::Result<()> {
        // The blackhole rule is added last, so that allowed packets are never dropped.
        for request in requests(filter, libc::RTM_NEWRULE, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)? {
            match self.exchange(request, |_, _| {}) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Removes the filter's rules; missing rules are not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_forwarding_filter(&mut self, filter: &ForwardingFilter) -> io::Result<()> {
        for request in requests(filter, libc::RTM_DELRULE, NLM_F_ACK)?.into_iter().rev() {
            ignore_absent(self.exchange(request, |_, _| {}))?;
        }
        Ok(())
    }
}

fn requests(filter: &ForwardingFilter, kind: u16, flags: u16) -> io::Result<Vec<Request>> {
    let Some(&(first, _)) = filter.networks.first() else { return Ok(Vec::new()) };
    let request = |from: Option<&Network>, to: Option<&Network>, table, action, priority| {
        let mut message = RuleMessage::default();
        message.header.family = first.into();
        message.header.src_len = from.map_or(0, |(_, length)| *length);
        message.header.dst_len = to.map_or(0, |(_, length)| *length);
        message.header.table = table;
        message.header.action = action;
        message.attributes = vec![RuleAttribute::IifName(filter.device.clone()), RuleAttribute::Priority(priority)];
        message.attributes.extend(from.map(|(address, _)| RuleAttribute::Source(*address)));
        message.attributes.extend(to.map(|(address, _)| RuleAttribute::Destination(*address)));
        Request::typed(kind, flags, &message)
    };
    let allow = |from, to| request(from, to, libc::RT_TABLE_MAIN, RuleAction::ToTable, filter.priority);
    let to = filter.networks.iter().map(|network| allow(None, Some(network)));
    let from = filter.networks.iter().filter(|_| filter.both_ways).map(|network| allow(Some(network), None));
    let drop = request(None, None, libc::RT_TABLE_UNSPEC, RuleAction::BlackHole, filter.priority + 1);
    to.chain(from).chain([drop]).collect()
}
