//! Path MTU discovery by ICMP and by probing, over IPv4 and IPv6.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::harness::wire::{Wire, raw};
use crate::harness::{ACK, Link, Pair, Side, config, stream};
use netstack::SocketId;

const SECOND: Duration = Duration::from_secs(1);

/// Two stacks with an MTU of 1500, on a path that silently drops packets larger than the returned cell's value.
fn pair(v6: bool) -> (Pair, Rc<Cell<usize>>) {
    let (a, b) = if v6 { ("fd00::1", "fd00::2") } else { ("10.0.0.1", "10.0.0.2") };
    let mut pair = Pair::with(11, Link { cut: true, ..Link::default() }, config(a), config(b));
    let widest = Rc::new(Cell::new(1500));
    let (limit, ip) = (widest.clone(), if v6 { 40 } else { 20 });
    pair.drop = Some(Box::new(move |seen| ip + 20 + seen.options.len() + seen.payload > limit.get()));
    (pair, widest)
}

fn transfer(pair: &mut Pair, sender: SocketId, receiver: SocketId, len: usize) {
    let data = stream(len, 5);
    let (mut sent, mut received) = (0, 0);
    let done = pair.run_until(300 * SECOND, |pair| {
        sent += pair.write(Side::A, sender, &data[sent..]);
        let bytes = pair.read(Side::B, receiver);
        assert!(data[received..].starts_with(&bytes));
        received += bytes.len();
        received == data.len()
    });
    assert!(done, "{received} of {len} bytes came: {:?}", pair.a.tcp_info(pair.now, sender));
}

#[test]
fn probing_finds_the_path_mtu_after_a_black_hole() {
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.3
    //= type=test
    //# The value of R1 SHOULD correspond to at least 3 retransmissions, at the current RTO (SHLD-10).
    //= https://www.rfc-editor.org/rfc/rfc4821#section-7.7
    //= type=test
    //# Repeated loss of full-sized segments without an ICMP message lowers the segment size to a safe base value.
    //= https://www.rfc-editor.org/rfc/rfc4821#section-7.2
    //= type=test
    //# The path MTU is searched for between two bounds, upwards from the size that is known to work.
    //= https://www.rfc-editor.org/rfc/rfc4821#section-7.3
    //= type=test
    //# After ten minutes the search restarts, to detect a larger path MTU.
    //= https://www.rfc-editor.org/rfc/rfc1191#section-6.3
    //= type=test
    //# After ten minutes a larger path MTU is tried.
    for v6 in [false, true] {
        let (mut pair, widest) = pair(v6);
        let (client, server, _) = pair.establish();
        transfer(&mut pair, client, server, 100_000);
        widest.set(1400);
        transfer(&mut pair, client, server, 3_000_000);
        assert!(pair.a.tcp_info(pair.now, client).pmtu < 1400, "it gets through");
        pair.run_for(2 * SECOND);
        transfer(&mut pair, client, server, 3_000_000);
        let info = pair.a.tcp_info(pair.now, client);
        assert!((1384..=1400).contains(&info.pmtu), "v6 {v6}: {} of 1400", info.pmtu);
        // The path MTU is stable now, so nothing more is lost.
        let lost = pair.a.tcp_info(pair.now, client).total_retrans;
        transfer(&mut pair, client, server, 3_000_000);
        assert_eq!(pair.a.tcp_info(pair.now, client).total_retrans, lost);
        // After ten minutes the stack probes again.
        widest.set(1500);
        pair.run_for(601 * SECOND);
        transfer(&mut pair, client, server, 1_000_000);
        assert_eq!(pair.a.tcp_info(pair.now, client).pmtu, 1500);
    }
}

#[test]
fn a_lost_probe_does_not_reduce_cwnd() {
    //= https://www.rfc-editor.org/rfc/rfc4821#section-7.5
    //= type=test
    //# The loss of only an MTU probe is not treated as congestion.
    //= https://www.rfc-editor.org/rfc/rfc4821#section-7.4
    //= type=test
    //# An MTU probe is sent only if enough data follows it to detect its loss without a timeout.
    let (mut pair, widest) = pair(false);
    let (client, server, _) = pair.establish();
    transfer(&mut pair, client, server, 100_000);
    widest.set(1400);
    transfer(&mut pair, client, server, 100_000);
    pair.run_for(2 * SECOND);
    // These transfers are too small to trigger a probe, but they grow cwnd.
    for _ in 0..30 {
        transfer(&mut pair, client, server, 4_000);
    }
    let before = pair.a.tcp_info(pair.now, client);
    transfer(&mut pair, client, server, 3_000_000);
    let after = pair.a.tcp_info(pair.now, client);
    assert!(after.pmtu > before.pmtu && after.total_retrans > before.total_retrans, "{before:?}\n{after:?}");
    // Compare in bytes, because the MSS has grown, and allow one segment for rounding.
    assert!((after.snd_ssthresh + 1) * after.snd_mss >= before.snd_ssthresh * before.snd_mss);
    assert!((after.snd_cwnd + 1) * after.snd_mss >= before.snd_cwnd * before.snd_mss);
}

#[test]
fn the_path_mtu_is_restored_after_an_outage() {
    let (mut pair, widest) = pair(false);
    let (client, server, _) = pair.establish();
    transfer(&mut pair, client, server, 100_000);
    widest.set(0);
    pair.write(Side::A, client, &stream(20_000, 0));
    pair.run_for(10 * SECOND);
    assert!(pair.a.tcp_info(pair.now, client).pmtu < 1500, "it was taken for a black hole");
    widest.set(1500);
    let mut received = 0;
    assert!(pair.run_until(60 * SECOND, |pair| {
        received += pair.read(Side::B, server).len();
        received == 20_000
    }));
    pair.run_for(2 * SECOND);
    transfer(&mut pair, client, server, 1_000_000);
    assert_eq!(pair.a.tcp_info(pair.now, client).pmtu, 1500, "one probe shows that it wasn't");
}

#[test]
fn packet_too_big_messages_are_validated() {
    //= https://www.rfc-editor.org/rfc/rfc1191#section-3
    //= type=test
    //# An ICMP message is validated against the data in flight, and never raises the path MTU.
    //= https://www.rfc-editor.org/rfc/rfc1191#section-3
    //= type=test
    //# A reported MTU below the minimum is not trusted.
    //= https://www.rfc-editor.org/rfc/rfc8201#section-4
    //= type=test
    //# The path MTU never falls below 1280 bytes.
    //= https://www.rfc-editor.org/rfc/rfc8201#section-4
    //= type=test
    //# The packet that an ICMPv6 message quotes must have been sent.
    //= https://www.rfc-editor.org/rfc/rfc5927#section-4.1
    //= type=test
    //# The sequence number an ICMP error quotes must be in flight.
    for mut wire in Wire::both() {
        let id = wire.established();
        wire.send(raw(ACK, 1, 1).window(60_000));
        wire.write(id, &[1; 5000]);
        let pmtu = |wire: &Wire| wire.stack.tcp_info(wire.now, id).pmtu;
        for (mtu, seq, expected) in [
            (1300, 90_000, 1500),
            (1300, 0, 1500),
            (9000, 1, 1500),
            (1300, 1, 1300),
            (1400, 1, 1300),
            (100, 1, wire.family.pick(552, 1280)),
        ] {
            let error = wire.too_big(mtu, seq);
            wire.send_bytes(&error, None);
            assert_eq!(pmtu(&wire), expected, "{mtu} for {seq}");
        }
    }
}
