//! A stack whose sockets another TCP implementation has taken over.
//!
//! TCP segments, and ICMP errors about them, are then [`Handled::Foreign`]. The stack only finishes the half-open connections and
//! those in TIME-WAIT, for which the other implementation has no interface.

use super::receive::Arrival;
use super::{Flow, Stack, StackImage};
use crate::ip::Datagram;
use crate::tcp::half_open::{Disposition, HalfOpen};
use crate::tcp::portable::{Connection, parse_outgoing};
use crate::tcp::segment::{Flags, Segment};
use crate::tcp::timestamp;
use crate::tuple::Tuple;
use crate::{Handled, Instant, State};

#[derive(Debug, Default)]
pub(super) struct ForeignTcp {
    completed: Option<Connection>,
}

impl StackImage {
    /// Removes all sockets, after they were [exported](StackImage::export).
    pub fn remove_sockets(&mut self) {
        self.sockets = Default::default();
    }
}

impl Stack {
    /// Leaves TCP to another implementation. The stack must have no sockets.
    pub fn set_foreign_tcp(&mut self) {
        self.foreign_tcp = Some(Box::default());
        // A listener's `TCP_DEFER_ACCEPT` keeps a handshake beyond its last SYN-ACK, while the peer counts as connected.
        // The listener is gone, so such a handshake would now expire. New SYN-ACKs complete it instead.
        for index in Vec::from_iter(self.half_open.iter().map(|(index, _)| index)) {
            if let Some(entry) = self.half_open.get_mut(index).filter(|entry| entry.acked) {
                entry.timeouts = entry.timeouts.min(1);
                self.half_open_timers.at_latest(index, entry.deadline());
            }
        }
    }

    /// The half-open connections, whose segments must still reach this stack.
    pub fn handshakes(&self, now: Instant) -> impl Iterator<Item = Connection> {
        self.half_open.iter().map(move |(_, entry)| export(entry, self.clock.peek(now)))
    }

    /// The connection whose handshake the last packet completes. The other implementation needs it before that packet.
    pub fn poll_handshake(&mut self) -> Option<Connection> {
        self.foreign_tcp.as_mut()?.completed.take()
    }

    /// Removes a half-open connection that the other implementation has taken.
    pub fn end_handshake(&mut self, connection: &Connection) {
        if let Some(&Flow::HalfOpen(index)) = self.flows.get(&connection.tuple()) {
            self.drop_half_open(index);
        }
    }

    /// Whether a packet of the other implementation is an RST for a connection that is in TIME-WAIT here. The stack then sends an
    /// ACK in its place.
    pub fn replace_reset(&mut self, now: Instant, packet: &[u8]) -> bool {
        let now = self.clock.enter(now);
        let is_reset = |(_, segment): &(_, Segment<'_>)| segment.has(Flags::RST) && !segment.has(Flags::ACK);
        let Some((tuple, reset)) = parse_outgoing(packet).filter(is_reset) else { return false };
        let Some(&Flow::TimeWait(index)) = self.flows.get(&tuple) else { return false };
        // The RST's sequence number is the peer's acknowledgment, which may exclude the FIN.
        let Some(entry) = self.time_wait.get_mut(index).filter(|entry| entry.snd_nxt.wrapping_sub(reset.seq) <= 1)
        else {
            return false;
        };
        if entry.may_ack(now) {
            self.replies.push_segment(&tuple, &entry.ack(now), &Default::default(), false);
        }
        true
    }

    pub(super) fn receive_foreign_tcp(
        &mut self,
        now: Instant,
        arrival: &Arrival<'_>,
        datagram: &Datagram<'_>,
    ) -> Handled {
        let (local, remote) = (datagram.destination, datagram.source);
        let parsed = Segment::parse(remote, local, datagram.payload, arrival.verify, arrival.gso_size, false);
        let Some(segment) = parsed.filter(|_| !arrival.looped) else { return Handled::Taken };
        let tuple = Tuple { local, local_port: segment.destination_port, remote, remote_port: segment.source_port };
        let Some(&Flow::HalfOpen(index)) = self.flows.get(&tuple) else { return Handled::Foreign };
        match self.half_open.get(index).filter(|entry| entry.classify(now, &segment) == Disposition::Complete) {
            Some(entry) => {
                let completed =
                    Some(Connection { snd_wnd: u32::from(segment.window) << entry.snd_scale, ..export(entry, now) });
                self.foreign_tcp = Some(Box::new(ForeignTcp { completed }));
                Handled::Foreign
            }
            None => {
                self.segment_for_half_open(now, index, arrival, &tuple, &segment);
                Handled::Taken
            }
        }
    }
}

fn export(entry: &HalfOpen, now: Instant) -> Connection {
    Connection {
        snd_una: entry.iss.wrapping_add(1),
        rcv_nxt: entry.irs.wrapping_add(1),
        rcv_wnd: entry.offered.into(),
        mss: entry.peer_mss,
        scales: entry.agreed.scaling.then_some((entry.snd_scale, entry.rcv_scale)),
        sack: entry.agreed.sack,
        timestamps: entry.agreed.timestamps.then(|| (entry.timestamp_recent, timestamp(now, entry.timestamp_offset))),
        rtt: entry.round_trip(now),
        ..Connection::new(entry.tuple.local_address(), entry.tuple.remote_address(), State::SynReceived)
    }
}
