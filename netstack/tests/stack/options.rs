//! The effects of socket options and flags on the wire.

use std::time::Duration;

use netstack::{Policy, Reuse, SocketError, SocketId, TcpOption};

use crate::harness::wire::{Family, MSS, Wire, plain, raw, short};
use crate::harness::{ACK, FIN, Link, Pair, Seen, Side};

fn accepted_with(option: TcpOption) -> (Wire, SocketId, SocketId) {
    let mut wire = Wire::with(Family::V4, plain());
    let listener = wire.listen(1);
    wire.stack.tcp_set(wire.now, listener, option).unwrap();
    wire.syn(&MSS);
    wire.send(raw(ACK, 1, 1).window(60_000));
    let id = wire.stack.tcp_accept(wire.now, listener).unwrap();
    (wire, listener, id)
}

fn lengths(seen: &[Seen]) -> Vec<usize> {
    short(seen).into_iter().map(|(.., len)| len).collect()
}

#[test]
fn the_maximum_segment_size_limits_sent_segments() {
    let (mut wire, _, id) = accepted_with(TcpOption::MaxSegment(1000));
    assert_eq!(lengths(&wire.write(id, &[0; 2500])), [1000, 1000, 500]);
}

#[test]
fn writes_with_msg_more_wait_for_the_next_one_or_200_ms() {
    let (mut wire, _, id) = accepted_with(TcpOption::NoDelay(true));
    wire.stack.tcp_expect_more(id, 200);
    wire.stack.tcp_expect_more(id, 300);
    assert_eq!([200, 100, 50].map(|len| lengths(&wire.write(id, &vec![0; len]))), [vec![], vec![], vec![350]]);
    wire.send(raw(ACK, 1, 351).window(60_000));
    wire.stack.tcp_expect_more(id, 10);
    assert!(wire.write(id, &[0; 10]).is_empty());
    assert_eq!(lengths(&wire.wait(Duration::from_millis(200))), [10]);
}

#[test]
fn the_limit_on_unsent_data_makes_room_as_soon_as_that_is_sent() {
    let (mut wire, _, id) = accepted_with(TcpOption::NotSentLowat(4096));
    assert_eq!(wire.stack.status(id).send_space, 4096);
    while wire.stack.poll_changed().is_some() {}
    wire.write(id, &[0; 4096]);
    assert_eq!(wire.stack.poll_changed(), Some(id));
}

#[test]
fn a_closed_connection_shares_its_port_as_its_listener_did() {
    let (mut wire, listener, id) = accepted_with(TcpOption::ReusePort(true));
    let address = wire.stack.tcp_endpoints(id).0.unwrap();
    let binds = |wire: &mut Wire| {
        [false, true].map(|port| {
            let new = wire.stack.tcp_open();
            let bound = wire.stack.tcp_bind(new, address, Reuse { address: false, port });
            wire.stack.tcp_close(wire.now, new);
            bound
        })
    };
    wire.stack.tcp_set(wire.now, id, TcpOption::ReuseAddress(!wire.stack.tcp_options(id).reuse_address)).unwrap();
    [listener, id].into_iter().for_each(|id| wire.stack.tcp_close(wire.now, id));
    wire.take();
    assert_eq!(binds(&mut wire), [Err(SocketError::AddressInUse), Ok(())]);
    wire.send(raw(ACK | FIN, 1, 2));
    assert_eq!(binds(&mut wire), [Err(SocketError::AddressInUse), Ok(())]);
    wire.wait(Duration::from_secs(61));
    assert_eq!(binds(&mut wire), [Ok(()), Ok(())]);
}

#[test]
fn a_paced_connection_keeps_its_rate_through_migrations() {
    let (mut pair, mut policy) = (Pair::new(1, Link::default()), Policy::default());
    let (client, server, _) = pair.establish();
    policy.pacing_rate = 500_000.try_into().ok();
    pair.stack(Side::A).tcp_set_policy(client, policy);
    for _ in 0..3 {
        let step = |_| {
            pair.write(Side::A, client, &[0; 20_000]);
            pair.run_for(Duration::from_millis(10));
            pair.read(Side::B, server).len()
        };
        let received: usize = (0..100).map(step).sum();
        assert!((475_000..525_000).contains(&received), "{received}");
        pair.move_stack(Side::A);
    }
}
