//! Adds connections to the accept queues of their listeners.
//!
//! Before Linux 6.9, only a whole handshake does that, in which the listener chooses its own sequence number, timestamps and
//! window scale. [`Offsets`] then translates them to those that the peer knows.

use std::io;

use netstack::State;
use netstack::portable::{Connection, Content};
use sys::net::kernel_tcp::{Injector, Progress};

use super::connection::draw_ack;
use crate::kernel::offsets::{Offset, Offsets};

const SEGMENT_BYTES: usize = 8 << 10;

/// Adds a connection with its data. It gets the numbers of the new socket.
///
/// # Errors
/// ECONNREFUSED without a listener, and EAGAIN if its queue is full.
pub(in crate::kernel) fn enqueue(
    injector: &Injector<'_>,
    offsets: &mut Offsets,
    connection: &mut Connection,
) -> io::Result<()> {
    let (flow, mut seq) = ((connection.local, connection.remote), connection.first_unread());
    if injector.must_replay() {
        replay_handshake(injector, offsets, connection)?;
    } else {
        let clocks = connection.timestamps.map(|(recent, own)| (recent, own.wrapping_add(1)));
        let ack = connection.peer_segment(Content::Ack, seq, connection.snd_una, connection.snd_wnd);
        injector.accept(flow, (connection.mss, connection.scales, connection.sack, clocks), &ack)?;
    }
    let Connection { snd_una, snd_wnd, unread, .. } = &*connection;
    let (before, rest) = unread.bytes.split_at(unread.urgent.unwrap_or(unread.bytes.len()));
    let data = |bytes| <[u8]>::chunks(bytes, SEGMENT_BYTES).map(|chunk| (Content::Data(chunk), chunk.len()));
    let urgent = rest.split_first().map(|(byte, after)| [(Content::Urgent(*byte), 1)].into_iter().chain(data(after)));
    let fin = connection.has_received_fin.then_some((Content::Fin, 1));
    let reset = (connection.state == State::Closed).then_some((Content::Reset, 0));
    for (content, len) in data(before).chain(urgent.into_iter().flatten()).chain(fin).chain(reset) {
        injector.deliver(flow, &connection.peer_segment(content, seq, *snd_una, *snd_wnd))?;
        seq = seq.wrapping_add(len as u32);
    }
    Ok(())
}

/// Makes a connection that [`enqueue`] has added send its window to the peer.
///
/// The socket has a larger window than the source advertised, and its ACKs so far were dropped. It would see no reason for a
/// window update when the program reads, and a peer that knows a closed window would wait up to two minutes for its next probe.
pub(super) fn advertise_window(injector: &Injector<'_>, connection: &Connection) -> io::Result<()> {
    if connection.state == State::Closed || connection.unread.bytes.is_empty() && !connection.owes_ack {
        return Ok(());
    }
    draw_ack(injector, connection, connection.snd_wnd)
}

fn replay_handshake(injector: &Injector<'_>, offsets: &mut Offsets, it: &mut Connection) -> io::Result<()> {
    let (flow, seq) = ((it.local, it.remote), it.first_unread());
    let chosen =
        injector.begin_handshake(flow, &it.peer_segment(Content::Syn, seq.wrapping_sub(1), 0, it.snd_wnd), seq)?;
    if (chosen.scale.is_some(), chosen.clock.is_some()) != (it.scales.is_some(), it.timestamps.is_some()) {
        return Err(io::Error::other("the listener no longer agrees to the connection's window scale or timestamps"));
    }
    let snd_una = chosen.seq.wrapping_add(1);
    let offset = Offset {
        send: it.snd_una.wrapping_sub(snd_una),
        clock: it.timestamps.zip(chosen.clock).map_or(0, |((_, own), chosen)| own.wrapping_add(1).wrapping_sub(chosen)),
        scales: it.scales.zip(chosen.scale).map_or([0; 2], |((_, own), chosen)| [chosen.into(), own.into()]),
        ..Offset::default()
    };
    offsets.insert(it.local, it.remote, offset)?;
    (it.snd_una, it.rtt) = (snd_una, None);
    it.timestamps = it.timestamps.zip(chosen.clock).map(|((recent, _), own)| (recent, own));
    let segment = |content, seq| it.peer_segment(content, seq, snd_una, it.snd_wnd);
    let ack = |seq| injector.end_handshake(flow, &segment(Content::Ack, seq));
    // With `TCP_DEFER_ACCEPT`, a listener waits for a segment that ends after the SYN. It needn't have data.
    if ack(seq)? == Progress::Deferred && ack(seq.wrapping_add(1))? == Progress::Deferred {
        // The listener would retransmit a SYN-ACK that the peer doesn't know.
        return injector.deliver(flow, &segment(Content::Reset, seq)).and(Err(io::ErrorKind::WouldBlock.into()));
    }
    Ok(())
}
