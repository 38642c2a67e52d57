//! Restricts forwarding from one device with routing rules (ip-rule(8), linux/fib_rules.h).

use std::io;

use serde::{Deserialize, Serialize};

use super::messages::{Request, family, octets, terminated};
use super::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, Netlink, Network, ignore_absent};

// linux/fib_rules.h
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_BLACKHOLE: u8 = 6;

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
        for request in requests(filter, libc::RTM_NEWRULE, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL) {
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
        for request in requests(filter, libc::RTM_DELRULE, NLM_F_ACK).into_iter().rev() {
            ignore_absent(self.exchange(request, |_, _| {}))?;
        }
        Ok(())
    }
}

fn requests(filter: &ForwardingFilter, kind: u16, flags: u16) -> Vec<Request> {
    let Some((first, _)) = filter.networks.first() else { return Vec::new() };
    let request = |selector: Option<(u16, Network)>, table, action, priority: u32| {
        // `struct fib_rule_hdr`
        let mut body = [0; 12];
        body[0] = family(*first);
        if let Some((kind, (_, length))) = selector {
            body[if kind == FRA_DST { 1 } else { 2 }] = length;
        }
        body[4] = table;
        body[7] = action;
        let mut request = Request::new(kind, flags, &body);
        request.attribute(FRA_IIFNAME, &terminated(&filter.device));
        request.attribute(FRA_PRIORITY, &priority.to_ne_bytes());
        if let Some((kind, (address, _))) = selector {
            request.attribute(kind, &octets(address));
        }
        request
    };
    let selectors: &[u16] = if filter.both_ways { &[FRA_DST, FRA_SRC] } else { &[FRA_DST] };
    let allowed = selectors.iter().flat_map(|kind| filter.networks.iter().map(|network| (*kind, *network)));
    let allowed = allowed.map(|selector| request(Some(selector), libc::RT_TABLE_MAIN, FR_ACT_TO_TBL, filter.priority));
    allowed.chain([request(None, libc::RT_TABLE_UNSPEC, FR_ACT_BLACKHOLE, filter.priority + 1)]).collect()
}
