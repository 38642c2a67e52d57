//! Responds to a SYN flood with the stack's cookies, ahead of the TUN queue.
//!
//! Once a flood is suspected, each flooded listener gets bpf/cookie_responder.bpf.c at the device's egress
//! hook. It turns SYNs into SYN-ACKs, so real clients connect at their first attempt, and only their final ACKs reach the
//! net thread. Packets that it leaves alone go on to the [flood filter](super::flood). Before Linux 6.6, all do.

#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use api::NetworkRules;
use ipnet::IpNet;
use netstack::{CookieOffer, Instant, Stack};
use sys::bpf_loader;
use sys::net::ebpf::{Address, Classifier, Link, Shared};
use sys::net::netlink::Netlink;
use sys::net::tun::Tun;

use super::flood::{KnownFlows, segment};

/// Every packet for the job passes each listener's program.
const LISTENERS_MAX: usize = 8;
/// How far the programs' clock may lag. A cookie's timestamp is only accurate to 64 ms anyway.
const CLOCK_PERIOD: Duration = Duration::from_millis(30);

/// Sources that are invalid, or are gateways, whose responses don't leave through the TUN device.
const EXCLUDED: [&str; 6] = ["0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", "::/96", "ff00::/8", "fd6d:6967:6400::/96"];

/// The program's variable `stack`, which the net thread keeps current.
#[derive(zerocopy::FromBytes)]
#[repr(C)]
struct StackState {
    responds: AtomicU32,
    tick: AtomicU32,
    clock_ms: AtomicU32,
}

/// The programs of a job's flooded listeners.
#[derive(Default)]
pub(crate) struct CookieResponders {
    responders: Vec<Responder>,
    /// The destination of the latest SYN that has reached the net thread.
    candidate: Option<SocketAddr>,
    due: Option<Instant>,
    /// Attaching a program failed, so it isn't tried again.
    is_unsupported: bool,
}

struct Responder {
    local: SocketAddr,
    offer: CookieOffer,
    shared: Shared<StackState>,
    _link: Link,
}

impl CookieResponders {
    pub fn note_syn(&mut self, packet: &[u8]) {
        self.candidate = segment(packet).map(|(_, local, _)| local);
    }

    /// Whether the latest SYN was for a listener that sends cookies, and that a program could serve.
    pub fn has_candidate(&self, now: Instant, stack: &mut Stack) -> bool {
        !self.is_unsupported && self.candidate.is_some_and(|local| stack.offload_cookies(now, local).is_some())
    }

    /// Adapts the programs to the stack's listeners and clock. Call it after each round of a flood.
    pub fn update(&mut self, now: Instant, stack: &mut Stack, tun: &Tun, flows: KnownFlows<'_>, rules: &NetworkRules) {
        if let Some(local) = self.candidate.take()
            && !self.is_unsupported
            && self.responders.len() < LISTENERS_MAX
            && self.responders.iter().all(|responder| responder.local != local)
            && let Some(offer) = stack.offload_cookies(now, local)
        {
            match Responder::attach(local, offer, tun, flows, rules) {
                Ok(responder) => self.responders.push(responder),
                Err(error) => {
                    self.is_unsupported = true;
                    tracing::warn!(%error, "can't send SYN cookies by eBPF (needs Linux 6.6), so the flood delays new clients");
                }
            }
        }
        let (tick, clock_ms) = stack.cookie_clocks(now);
        self.responders.retain(|responder| {
            let offer = stack.offload_cookies(now, responder.local);
            let is_current = offer == Some(responder.offer);
            responder.shared.tick.store(tick, Ordering::Release);
            responder.shared.clock_ms.store(clock_ms, Ordering::Release);
            responder.shared.responds.store(is_current.into(), Ordering::Release);
            is_current || offer.is_none()
        });
        self.due = (!self.responders.is_empty()).then_some(now + CLOCK_PERIOD);
    }

    /// When [`CookieResponders::update`] is due at the latest.
    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Stops the responses until the next update. Unlike detaching, this takes no time.
    pub fn suspend(&mut self) {
        self.responders.iter().for_each(|responder| responder.shared.responds.store(0, Ordering::Release));
        self.due = None;
    }

    /// Detaches the programs, because the flood is over or the access rules have changed.
    pub fn detach(&mut self) {
        self.responders.clear();
        self.due = None;
    }
}

impl Responder {
    fn attach(
        local: SocketAddr,
        offer: CookieOffer,
        tun: &Tun,
        flows: KnownFlows<'_>,
        rules: &NetworkRules,
    ) -> io::Result<Responder> {
        let (shared, node, name) = (Shared::new()?, tun.namespace()?, tun.name()?);
        let device = node.run(|| Ok(Netlink::open()?.link(&name)?.index))?;
        let program = load(local, offer, &shared, flows, rules, device)?;
        Ok(Responder { local, offer, shared, _link: node.run(|| program.attach_to_egress(device))? })
    }
}

fn load(
    local: SocketAddr,
    offer: CookieOffer,
    shared: &Shared<StackState>,
    flows: KnownFlows<'_>,
    rules: &NetworkRules,
    tun: u32,
) -> io::Result<Classifier> {
    let prefix = |network: IpNet| (network.network(), network.prefix_len());
    let allowed = rules.allow.iter().filter(|rule| rule.covers(Some(local.port()))).map(|rule| prefix(rule.network));
    let excluded = EXCLUDED.iter().map(|text| text.parse().expect("a valid prefix")).chain([local.ip().into()]);
    flows
        .share(bpf_loader!("cookie_responder"))
        .share("stack", shared)
        .set("tun", tun)
        .set("address", Address::from(local.ip()))
        .set("port", local.port().to_be())
        .set("cookie_key", offer.cookie_key)
        .set("timestamp_key", offer.timestamp_key)
        .set("sizes", offer.sizes)
        .set("default_mss", offer.default_mss)
        .set("mss", offer.mss)
        .set("window", offer.window)
        .set("scale", offer.scale)
        .set("ttl", offer.ttl)
        .set("tos", offer.tos)
        .networks("clients", &if rules.allow.is_empty() { vec![(local.ip(), 0)] } else { allowed.collect() })
        .networks("excluded", &Vec::from_iter(excluded.map(prefix)))
        .load()?
        .classifier("send_cookie")
}
