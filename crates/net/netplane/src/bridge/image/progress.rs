//! The short record of a connection that has only carried data since the target restored it.

use std::time::Duration;

use api::sockets::SocketKey;
use netstack::portable::{Buffered, Connection};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// The variables and queues of an established connection. It is encoded without field names.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Progress(pub SocketKey, [u32; 8], bool, [(ByteBuf, usize); 2]);

impl Progress {
    /// `None` if the connection has urgent data.
    pub fn take_from(key: SocketKey, it: &mut Connection) -> Option<Progress> {
        if it.unread.urgent.is_some() || it.written.urgent.is_some() {
            return None;
        }
        let ((recent, clock), rtt_us) =
            (it.timestamps.unwrap_or_default(), it.rtt.map_or(0, |it| it.as_micros() as u32));
        let numbers = [it.snd_una, it.outstanding as u32, it.snd_wnd, it.rcv_nxt, it.rcv_wnd, recent, clock, rtt_us];
        let queues = [&mut it.unread, &mut it.written].map(|it| (std::mem::take(&mut it.bytes).into(), it.omitted));
        Some(Progress(key, numbers, it.owes_ack, queues))
    }

    /// Updates the connection that was sent during pre-copy.
    pub fn apply(self, it: &mut Connection) {
        let Progress(_, [snd_una, outstanding, snd_wnd, rcv_nxt, rcv_wnd, recent, clock, rtt_us], owes_ack, queues) =
            self;
        (it.snd_una, it.outstanding, it.snd_wnd) = (snd_una, outstanding as usize, snd_wnd);
        (it.rcv_nxt, it.rcv_wnd, it.owes_ack) = (rcv_nxt, rcv_wnd, owes_ack);
        it.timestamps = it.timestamps.map(|_| (recent, clock));
        it.rtt = (rtt_us != 0).then(|| Duration::from_micros(rtt_us.into()));
        [it.unread, it.written] = queues.map(|(bytes, omitted)| {
            let mut queue = Buffered::default();
            (queue.bytes, queue.omitted) = (bytes.into_vec(), omitted);
            queue
        });
    }
}
