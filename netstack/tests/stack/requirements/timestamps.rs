//! Timestamps and window scaling.

use std::time::Duration;

use netstack::State;

use super::{SECOND, both_with};
use crate::harness::wire::{MSS, SACK_PERMITTED, Wire, plain, raw, short};
use crate::harness::{ACK, RST, SYN, Seen};

/// A packet's TSval and TSecr.
fn stamps(seen: &Seen) -> Option<(u32, u32)> {
    let at = seen.options.windows(2).position(|pair| pair == [8, 10])?;
    let word = |at: usize| u32::from_be_bytes(seen.options[at..at + 4].try_into().expect("four bytes"));
    Some((word(at + 2), word(at + 6)))
}

/// A connection with timestamps in ESTABLISHED, the peer's clock at 1000.
fn established(wire: &mut Wire) -> netstack::SocketId {
    wire.timestamps = true;
    let listener = wire.listen(5);
    let reply = wire.syn(&[&MSS[..], &SACK_PERMITTED].concat());
    wire.ts_echo = stamps(&reply).expect("agreed").0;
    wire.send(raw(ACK, 1, 1).window(60_000));
    wire.stack.tcp_accept(wire.now, listener).expect("established")
}

#[test]
fn a_syn_ack_with_a_bogus_timestamp_echo_is_rejected() {
    //= https://www.rfc-editor.org/rfc/rfc7323#section-4.1
    //= type=test
    //# A SYN-ACK that echoes a timestamp never sent doesn't open a connection.
    for mut wire in Wire::both() {
        let (id, syn) = wire.connect();
        let (value, _) = stamps(&syn).expect("offered");
        wire.timestamps = true;
        wire.ts_echo = value.wrapping_add(50);
        assert_eq!(short(&wire.send(raw(SYN | ACK, 0, 1).options(&MSS))), [(RST, 1, 0, 0)]);
        assert_eq!(wire.state(id), State::SynSent);
        wire.ts_echo = value;
        assert_eq!(short(&wire.send(raw(SYN | ACK, 0, 1).options(&MSS))), [(ACK, 1, 1, 0)]);
    }
}

#[test]
fn negotiated_timestamps_are_on_every_segment() {
    //= https://www.rfc-editor.org/rfc/rfc7323#section-3.2
    //= type=test
    //# Once both SYNs carried timestamps, every segment but an RST carries them.
    for mut wire in both_with(&plain()) {
        let id = established(&mut wire);
        let mut seen = wire.write(id, &[0; 5000]);
        seen.extend(wire.send(raw(ACK, 1, 1).data(b"x")));
        wire.stack.tcp_shutdown(wire.now, id, netstack::Shutdown::Write).unwrap();
        seen.extend(wire.take());
        seen.extend(wire.wait(3 * SECOND));
        assert!(seen.len() > 6 && seen.iter().all(|one| stamps(one).is_some()), "{seen:?}");
        // A peer that didn't offer timestamps gets none.
        wire.timestamps = false;
        wire.port += 1;
        assert!(stamps(&wire.syn(&MSS)).is_none());
    }
}

#[test]
fn only_in_order_segments_update_ts_recent() {
    //= https://www.rfc-editor.org/rfc/rfc7323#section-4.3
    //= type=test
    //# TS.Recent is updated only from a segment that starts at or before Last.ACK.sent.
    for mut wire in Wire::both() {
        established(&mut wire);
        let seen = wire.send(raw(ACK, 101, 1).data(&[0; 100]).ts(1050));
        assert_eq!(stamps(&seen[0]).map(|(_, echo)| echo), Some(1000), "what left a gap isn't echoed");
        let seen = wire.send(raw(ACK, 1, 1).data(&[0; 100]).ts(1040));
        assert_eq!(stamps(&seen[0]).map(|(_, echo)| echo), Some(1040), "what fills it is");
        let seen = wire.send(raw(ACK, 201, 1).data(&[0; 100]).ts(1060));
        assert_eq!(stamps(&seen[0]).map(|(_, echo)| echo), Some(1060));
    }
}

#[test]
fn ts_recent_expires_after_24_days() {
    //= https://www.rfc-editor.org/rfc/rfc7323#section-5.5
    //= type=test
    //# TS.Recent becomes invalid after 24 days without an update.
    for mut wire in Wire::both() {
        let id = established(&mut wire);
        wire.send(raw(ACK, 1, 1).data(b"a").ts(2000));
        wire.read(id);
        wire.wait(Duration::from_secs(23 * 24 * 3600));
        wire.send(raw(ACK, 2, 1).data(b"b").ts(1999));
        assert_eq!(wire.stack.status(id).readable, 0, "still old");
        wire.wait(Duration::from_secs(2 * 24 * 3600));
        wire.send(raw(ACK, 2, 1).data(b"b").ts(1999));
        assert_eq!(wire.stack.status(id).readable, 1, "it may have wrapped");
    }
}

#[test]
fn timestamps_give_rtt_samples_for_retransmissions() {
    //= https://www.rfc-editor.org/rfc/rfc7323#section-4.1
    //= type=test
    //# An ACK of new data yields an RTT sample from its echoed timestamp, even for retransmitted segments.
    for mut wire in both_with(&plain()) {
        let id = established(&mut wire);
        wire.write(id, b"lost");
        let again = wire.wait(SECOND);
        let (value, _) = stamps(again.last().expect("sent again")).expect("agreed");
        let sent_at = again.last().map(|one| one.at).expect("sent again");
        wire.ts_echo = value;
        let smoothed = wire.stack.tcp_info(wire.now, id).rtt;
        wire.send(raw(ACK, 1, 5).window(60_000));
        let measured = wire.now.since(sent_at);
        let after = wire.stack.tcp_info(wire.now, id).rtt;
        let expected = (smoothed * 7 + measured) / 8;
        assert!(after.abs_diff(expected) < Duration::from_millis(2), "{after:?} {expected:?}");
    }
}

#[test]
fn a_retransmission_without_timestamps_gives_no_rtt_sample() {
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.1
    //= type=test
    //# The RTO MUST be computed according to the algorithm in [10], including Karn's algorithm for taking RTT samples
    //# (MUST-18).
    //= https://www.rfc-editor.org/rfc/rfc6298#section-3
    //= type=test
    //# No RTT sample is taken from a retransmitted segment, unless timestamps identify the transmission.
    for mut wire in both_with(&plain()) {
        let id = wire.established();
        let before = wire.stack.tcp_info(wire.now, id).rtt;
        wire.write(id, b"lost");
        assert!(!wire.wait(SECOND).is_empty());
        wire.send(raw(ACK, 1, 5));
        assert_eq!(wire.stack.tcp_info(wire.now, id).rtt, before);
        // A segment that wasn't retransmitted provides an RTT sample.
        wire.write(id, b"kept");
        wire.wait(Duration::from_millis(100));
        wire.send(raw(ACK, 1, 9));
        assert!(wire.stack.tcp_info(wire.now, id).rtt > before + Duration::from_millis(10));
    }
}

#[test]
fn window_scaling_needs_the_option_in_both_syns() {
    //= https://www.rfc-editor.org/rfc/rfc7323#section-2.2
    //= type=test
    //# Windows are scaled only if both SYNs carried the option.
    //= https://www.rfc-editor.org/rfc/rfc7323#section-2.2
    //= type=test
    //# The window of a SYN is never scaled.
    //= https://www.rfc-editor.org/rfc/rfc7323#section-2.3
    //= type=test
    //# A window scale above 14 is treated as 14.
    for mut wire in Wire::both() {
        // In an active open, the SYN-ACK's window isn't scaled, but later windows are.
        let (id, syn) = wire.connect();
        assert!(syn.options.windows(2).any(|pair| pair == [3, 3]), "offered");
        wire.send(raw(SYN | ACK, 0, 1).options(&[2, 4, 5, 180, 1, 3, 3, 7]).window(1000));
        assert_eq!(wire.stack.tcp_info(wire.now, id).snd_wnd, 1000);
        wire.send(raw(ACK, 1, 1).window(1001));
        assert_eq!(wire.stack.tcp_info(wire.now, id).snd_wnd, 1001 << 7);
        wire.stack.tcp_abort(wire.now, id);
        wire.take();
        // A shift above 14 is treated as 14, and without the option there is no scaling.
        let listener = wire.listen(5);
        for (options, shift) in [(&[2, 4, 5, 180, 1, 3, 3, 200][..], 14), (&[2, 4, 5, 180][..], 0)] {
            wire.port += 1;
            let reply = wire.syn(options);
            assert_eq!(reply.options.windows(2).any(|pair| pair == [3, 3]), shift > 0);
            wire.send(raw(ACK, 1, 1).window(3));
            let id = wire.stack.tcp_accept(wire.now, listener).unwrap();
            assert_eq!(wire.stack.tcp_info(wire.now, id).snd_wnd, 3 << shift);
        }
    }
}

#[test]
fn each_peer_gets_its_own_timestamp_offset() {
    //= https://www.rfc-editor.org/rfc/rfc7323#section-5.4
    //= type=test
    //# The timestamp clock starts at a random offset for each pair of hosts.
    for mut wire in Wire::both() {
        wire.timestamps = true;
        wire.listen(5);
        let first = stamps(&wire.syn(&MSS)).expect("agreed").0;
        wire.port += 1;
        assert_eq!(stamps(&wire.syn(&MSS)).expect("agreed").0, first, "one peer sees one clock");
        wire.source = Some(wire.family.pick("10.0.0.3", "fd00::3").parse().unwrap());
        let other = stamps(&wire.syn(&MSS)).expect("agreed").0;
        assert!(other.abs_diff(first) > 1_000_000, "{first} {other}");
    }
}
