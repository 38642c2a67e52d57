//! Converts a connection to and from its [portable] form.

use super::{Connection, Parameters};
use crate::tcp::portable::{self, Buffered};
use crate::tcp::ring::Ring;
use crate::tcp::seq::Seq;
use crate::tcp::{Env, MSS_MIN, timestamp};
use crate::{Instant, State};

/// Imported data in flight counts as packets of this size.
const CHUNK_BYTES: usize = 64 << 10;

impl Connection {
    pub(crate) fn export(&self, now: Instant) -> portable::Connection {
        let narrow = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX);
        let written = Buffered { urgent: self.snd.urgent_index(), ..self.snd.ring.export() };
        portable::Connection {
            local: self.tuple.local_address(),
            remote: self.tuple.remote_address(),
            state: if self.state == State::SynReceived { State::SynSent } else { self.state },
            error: None,
            snd_una: self.snd.una().wire(),
            outstanding: if self.is_synchronized() { self.snd.outstanding() } else { 0 },
            snd_wnd: narrow(self.window.size),
            written,
            rcv_nxt: self.rcv.nxt().wire(),
            rcv_wnd: narrow(self.rcv.window()),
            unread: self.rcv.export(),
            has_received_fin: self.rcv.finished(),
            owes_ack: self.acking.owed || self.is_ack_pending(),
            mss: self.size.peer,
            scales: self.agreed.scaling.then(|| (self.window.scale, self.rcv.scale())),
            sack: self.agreed.sack,
            timestamps: self
                .agreed
                .timestamps
                .then(|| (self.timestamps.recent, timestamp(now, self.timestamps.offset))),
            rtt: self.rtt.smoothed(),
        }
    }

    /// `fresh` has the parameters of a new connection between these addresses.
    pub(crate) fn import(env: &Env<'_>, from: &portable::Connection, fresh: Parameters) -> Connection {
        if from.state == State::SynSent {
            return Connection::connect(env, fresh);
        }
        let (now, is_fin_acked) = (env.now, from.state == State::FinWait2);
        let ((recent, timestamp_offset), (snd_scale, rcv_scale)) =
            (from.timestamps_at(now), from.scales.unwrap_or_default());
        let iss = from.snd_una.wrapping_sub(1 + u32::from(is_fin_acked));
        let mut new = Connection::new(env, Parameters { iss, timestamp_offset, ..fresh }, State::Established);
        new.agree(env, from.agreed(), from.mss.max(MSS_MIN), snd_scale);
        new.rcv.synchronize(Seq::initial(from.first_unread().wrapping_sub(1)), rcv_scale, 0);
        new.rcv.import(&from.unread, from.has_received_fin, from.rcv_wnd as usize);
        (new.timestamps.recent, new.timestamps.recent_at, new.timestamps.last_ack_sent) = (recent, now, new.rcv.nxt());
        from.rtt.into_iter().for_each(|rtt| new.rtt.sample(now, rtt));
        new.establish(env);
        new.set_window(from.snd_wnd as usize, new.rcv.nxt(), new.snd.una());
        new.acking.now = from.owes_ack;

        let (urgent, rest) = from.written.bytes.split_at(from.written.urgent.map_or(0, |at| at + 1));
        if !urgent.is_empty() {
            new.snd.append(urgent);
            new.snd.mark_urgent();
        }
        new.snd.append(rest);
        if from.written.omitted > 0 {
            new.snd.ring = Ring::omitted(from.written.omitted);
        }
        if from.is_write_shut() {
            new.snd.queue_fin();
        }
        let outstanding = (from.outstanding + usize::from(is_fin_acked)).min(new.snd.unsent());
        (0..outstanding)
            .step_by(CHUNK_BYTES)
            .for_each(|done| new.snd.transmitted(now, CHUNK_BYTES.min(outstanding - done)));
        new.state = from.state;
        match from.state {
            State::Closed => new.end(),
            State::FinWait2 => _ = new.snd.acknowledge(new.snd.nxt(), |_| {}),
            _ if outstanding > 0 => {
                new.restart_retransmission_timer(now);
                new.schedule_loss_probe(now);
            }
            _ => {}
        }
        new
    }
}
