//! Responds to a SYN flood with the stack's cookies, ahead of the TUN queue.
//!
//! Once a flood is suspected, each flooded listener gets an eBPF `program` at the device's egress
//! hook. It turns SYNs into SYN-ACKs, so real clients connect at their first attempt, and only their final ACKs reach the
//! net thread. Packets that it leaves alone go on to the [flood filter](super::flood). Before Linux 6.6, all do.

mod program;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::NetworkRules;
use netstack::{CookieOffer, Instant, Stack};
use sys::net::ebpf::{Link, SharedWords};
use sys::net::netlink::Netlink;
use sys::net::tun::Tun;

use super::flood::{KnownFlows, segment};
use program::{CLOCK_MS, Program, RESPONDS, TICK, WORDS};

/// Every packet for the job passes each listener's program.
const LISTENERS_MAX: usize = 8;
/// How far the programs' clock may lag. A cookie's timestamp is only accurate to 64 ms anyway.
const CLOCK_PERIOD: Duration = Duration::from_millis(30);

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
    shared: SharedWords,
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
            for (index, value) in [(TICK, tick), (CLOCK_MS, clock_ms), (RESPONDS, is_current.into())] {
                responder.shared.words()[index].store(value.into(), Ordering::Release);
            }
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
        self.responders.iter().for_each(|responder| responder.shared.words()[RESPONDS].store(0, Ordering::Release));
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
        let (shared, node, name) = (SharedWords::new(WORDS)?, tun.namespace()?, tun.name()?);
        let device = node.run(|| Ok(Netlink::open()?.link(&name)?.index))?;
        let allowed = rules.allow.iter().filter(|rule| rule.covers(Some(local.port())));
        let clients = (!rules.allow.is_empty()).then(|| allowed.map(|rule| rule.network).collect());
        let program = Program { local, offer, clients, flows, shared: &shared, device }.assemble().load_classifier()?;
        Ok(Responder { local, offer, shared, _link: node.run(|| program.attach_to_egress(device))? })
    }
}
