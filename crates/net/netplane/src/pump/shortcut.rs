//! The pump's part in the kernel engine's packet path: it decides about new flows, and tells the programs.

use std::time::Duration;

use netstack::{Instant, Stack};
use rustc_hash::FxHashSet;

use super::Pump;
use crate::edge::{Edge, Opening};
use crate::kernel::KernelTcp;
use crate::kernel::path::Selector;

/// After a pause, the shortcut waits at most this long for the queued packets, which later ones would overtake.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// Examines a packet from the job's kernel, and returns whether to send it.
pub(super) fn note_outgoing(
    kernel: &mut KernelTcp,
    stack: &mut Stack,
    edge: &mut Edge,
    packet: &[u8],
    now: Instant,
) -> bool {
    match edge.route_opening(packet, now) {
        Some(Opening::Leaving { inner, outer: outer @ (port, remote), gateway }) => {
            kernel.path.remove(Selector::Rewritten(inner.0, inner.1));
            kernel.path.translate(inner, outer);
            kernel.path.remove(Selector::Rewritten(port, remote));
            match gateway {
                None => kernel.path.remove(Selector::Flow(port, remote)),
                gateway => kernel.path.add(Selector::Flow(port, remote), gateway),
            }
        }
        Some(Opening::Rewritten(forms)) => {
            for (port, remote) in forms {
                kernel.path.translate((port, remote), (port, remote));
                kernel.path.remove(Selector::Flow(port, remote));
                kernel.path.add(Selector::Rewritten(port, remote), None);
            }
        }
        None => {}
    }
    !stack.replace_reset(now, packet)
}

impl Pump {
    /// Copies the edge's rules and gateways to the programs.
    pub(super) fn mirror_edge(&mut self) {
        let (Some(kernel), view) = (&mut self.kernel, self.edge.view()) else { return };
        let hosts = view.gateways.iter().flat_map(|id| [true, false].map(|v4| (Selector::Host(id.address(v4)), *id)));
        let ports = view.own_ports.iter().filter(|(transport, ..)| *transport == api::Transport::Tcp);
        let ports = ports.map(|(_, port, id)| (Selector::Port(*port), *id));
        let rewritten: FxHashSet<_> = self.edge.rewritten_flows().collect();
        let flows = self.edge.translated().filter(|(flow, _)| !rewritten.contains(flow));
        let flows = flows.map(|((port, remote), id)| (Selector::Flow(port, remote), id));
        let gateways = hosts.chain(ports).chain(flows).map(|(selector, id)| (selector, Some(id)));
        let rewritten = rewritten.iter().map(|(port, remote)| (Selector::Rewritten(*port, *remote), None));
        kernel.path.set_exceptions(gateways.chain(rewritten).collect(), self.edge.readdressed_flows().collect());
        kernel.path.set_checks_syns(self.edge.checks_incoming_syns(), self.edge.checks_outgoing_syns());
    }

    /// Ends a round.
    pub(super) fn update_shortcut(&mut self, now: Instant) {
        let (Some(kernel), Some(stack)) = (&mut self.kernel, self.bridge.stack.as_here()) else { return };
        kernel.sweep_handshakes(stack, now);
        let has_queued = self.tun_readable || self.forwarder.as_ref().is_some_and(|forwarder| forwarder.readable);
        self.resumed_at = self.resumed_at.filter(|at| has_queued && now.since(*at) < DRAIN_TIMEOUT);
        kernel.set_shortcut(self.resumed_at.is_none() && !self.captures.is_on());
    }
}
