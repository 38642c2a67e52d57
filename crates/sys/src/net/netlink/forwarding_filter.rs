//! Rules that choose the routing table for a packet (ip-rule(8), linux/fib_rules.h).

use std::io;

use serde::{Deserialize, Serialize};

use super::messages::{Request, family, octets, terminated};
use super::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, Netlink, Network, absent_is_fine};

// linux/fib_rules.h
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_BLACKHOLE: u8 = 6;

/// Limits what a device's packets can reach beyond this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardingFilter {
    /// The device that receives the packets.
    pub device: String,
    /// Where its packets may be forwarded. One version of the Internet Protocol, that of the first network, is guarded.
    pub networks: Vec<Network>,
    /// Whether packets from these networks may be forwarded anywhere.
    #[serde(default)]
    pub both_ways: bool,
    /// The rules are at this priority and the next.
    pub priority: u32,
}

impl Netlink {
    /// Drops the device's packets that are neither for this machine nor for one of the networks. Rules that are there
    /// already are no error.
    ///
    /// # Errors
    /// The error with which the kernel refuses the request.
    pub fn add_forwarding_filter(&mut self, guard: &ForwardingFilter) -> io::Result<()> {
        // In this order: the last rule drops packets.
        for request in requests(guard, libc::RTM_NEWRULE, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL) {
            match self.exchange(request, |_, _| {}) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Ends [`Netlink::add_forwarding_filter`]; missing rules are no error.
    ///
    /// # Errors
    /// The error with which the kernel refuses the request.
    pub fn delete_forwarding_filter(&mut self, guard: &ForwardingFilter) -> io::Result<()> {
        for request in requests(guard, libc::RTM_DELRULE, NLM_F_ACK).into_iter().rev() {
            absent_is_fine(self.exchange(request, |_, _| {}))?;
        }
        Ok(())
    }
}

fn requests(guard: &ForwardingFilter, kind: u16, flags: u16) -> Vec<Request> {
    let Some((first, _)) = guard.networks.first() else { return Vec::new() };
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
        request.attribute(FRA_IIFNAME, &terminated(&guard.device));
        request.attribute(FRA_PRIORITY, &priority.to_ne_bytes());
        if let Some((kind, (address, _))) = selector {
            request.attribute(kind, &octets(address));
        }
        request
    };
    let selectors: &[u16] = if guard.both_ways { &[FRA_DST, FRA_SRC] } else { &[FRA_DST] };
    let allowed = selectors.iter().flat_map(|kind| guard.networks.iter().map(|network| (*kind, *network)));
    let allowed = allowed.map(|selector| request(Some(selector), libc::RT_TABLE_MAIN, FR_ACT_TO_TBL, guard.priority));
    allowed.chain([request(None, libc::RT_TABLE_UNSPEC, FR_ACT_BLACKHOLE, guard.priority + 1)]).collect()
}
