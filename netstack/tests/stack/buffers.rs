//! The memory of the connections' buffers, and images that omit their content.

use std::time::Duration;

use netstack::{Direction, QueueCopy, SocketId, Stack, StackImage};

use crate::harness::{Link, Pair, Side, stream};

const SECOND: Duration = Duration::from_secs(1);

/// A stream from A to B.
struct Upload {
    client: SocketId,
    server: SocketId,
    sent: usize,
    received: usize,
}

fn open(pair: &mut Pair, count: usize) -> Vec<Upload> {
    let listener = pair.listen(80, 16);
    let open = |_| {
        let client = pair.connect(80);
        pair.run_for(20 * SECOND);
        Upload { client, server: pair.b.tcp_accept(pair.now, listener).unwrap(), sent: 0, received: 0 }
    };
    (0..count).map(open).collect()
}

/// Sends for a time in which B reads nothing.
fn stall(pair: &mut Pair, uploads: &mut [Upload], data: &[u8], time: Duration) {
    pair.run_until(time, |pair| {
        uploads.iter_mut().for_each(|it| it.sent += pair.write(Side::A, it.client, &data[it.sent..]));
        false
    });
}

fn finish(pair: &mut Pair, uploads: &mut [Upload], data: &[u8]) {
    let is_complete = pair.run_until(1000 * SECOND, |pair| {
        for it in &mut *uploads {
            it.sent += pair.write(Side::A, it.client, &data[it.sent..]);
            let bytes = pair.read(Side::B, it.server);
            assert!(data[it.received..].starts_with(&bytes), "bytes at {} are wrong", it.received);
            it.received += bytes.len();
        }
        uploads.iter().all(|it| it.received == data.len())
    });
    let stuck = uploads.iter().find(|it| it.received < data.len());
    assert!(is_complete, "{:?}", stuck.map(|it| (pair.a.status(it.client), pair.b.status(it.server))));
}

#[test]
fn a_lean_sender_holds_little_for_a_peer_that_has_stopped_reading() {
    let (mut pair, data) = (Pair::new(1, Link::default()), stream(2 << 20, 1));
    pair.a.set_lean_sending(true);
    let mut uploads = open(&mut pair, 1);
    stall(&mut pair, &mut uploads, &data, 10 * SECOND);
    assert!((1..=64 << 10).contains(&pair.a.memory_budget().used()), "{:?}", pair.a.memory_budget());
    finish(&mut pair, &mut uploads, &data);
}

#[test]
fn the_budget_holds_without_loss_and_is_returned() {
    const LIMIT: usize = 512 << 10;
    let data = stream(400_000, 2);
    for link in [Link::default(), Link { loss: 0.02, reorder: 0.02, cut: true, ..Link::default() }] {
        let mut pair = Pair::new(2, link);
        let budgets = [&pair.a, &pair.b].map(|stack| stack.memory_budget().clone());
        budgets.iter().for_each(|budget| budget.set_limit(LIMIT));
        let mut uploads = open(&mut pair, 24);
        // Longer than a sender retransmits into an open window.
        stall(&mut pair, &mut uploads, &data, 2000 * SECOND);
        for budget in &budgets {
            assert!((LIMIT..LIMIT + uploads.len() * (64 << 10)).contains(&budget.used()), "{budget:?}");
        }
        finish(&mut pair, &mut uploads, &data);
        pair.run_for(300 * SECOND);
        assert_eq!(budgets.map(|budget| budget.used()), [0, 0]);
    }
}

#[test]
fn a_limit_that_is_set_after_a_thaw_applies_to_the_first_segment() {
    let (mut pair, data) = (Pair::new(4, Link::default()), stream(400_000, 4));
    let mut uploads = open(&mut pair, 1);
    stall(&mut pair, &mut uploads, &data[..32 << 10], SECOND);
    pair.b = Stack::thaw(pair.b.freeze(pair.now), pair.now, pair.b.config().clone()).unwrap();
    pair.run_for(SECOND);
    let budget = pair.b.memory_budget().clone();
    budget.set_limit(1);
    stall(&mut pair, &mut uploads, &data, SECOND);
    assert_eq!(budget.used(), 32 << 10);
    finish(&mut pair, &mut uploads, &data);
}

#[test]
fn an_image_with_omitted_queues_thaws_only_with_their_copies() {
    let (mut pair, data) = (Pair::new(3, Link::default()), stream(1 << 20, 3));
    let mut uploads = open(&mut pair, 1);
    stall(&mut pair, &mut uploads, &data, SECOND);
    let Upload { client, server, .. } = uploads[0];
    for (side, id, direction) in [(Side::A, client, Direction::Send), (Side::B, server, Direction::Receive)] {
        let (now, stack) = (pair.now, pair.stack(side));
        let content = |stack: &Stack| stack.queue(id, direction).map(|it| (it.start as usize, it.parts.concat()));
        let (start, queued) = content(stack).unwrap();
        assert!(queued.len() > 30_000 && data[start..].starts_with(&queued));

        let bytes = codec::to_vec(&stack.omitting(&[(id, direction)], |stack| stack.freeze(now))).unwrap();
        assert!(bytes.len() < 8000 && content(stack) == Some((start, queued.clone())));
        let mut image: StackImage = codec::from_slice(&bytes).unwrap();
        assert!(Stack::thaw(image.clone(), now, stack.config().clone()).is_err() && image.export(id).is_none());

        let copy_of = |bytes| {
            let mut copy = QueueCopy::default();
            copy.advance(0, bytes);
            Some(copy)
        };
        assert!(image.fill(|_, _, _| copy_of(&queued[1..])).is_err());
        image.fill(|_, _, _| copy_of(&queued)).unwrap();
        *stack = Stack::thaw(image, now, stack.config().clone()).unwrap();
    }
    finish(&mut pair, &mut uploads, &data);
}

#[test]
fn a_freeze_is_abandoned_between_two_sockets() {
    let mut pair = Pair::new(3, Link::default());
    open(&mut pair, 5);
    let (now, stack) = (pair.now, pair.stack(Side::A));
    for changed_only in [false, true] {
        let mut allowed = 0..2;
        assert!(stack.try_freeze(now, changed_only, || allowed.next().is_some()).is_none());
        let whole = if changed_only { stack.freeze_changed(now) } else { stack.freeze(now) };
        assert_eq!(codec::to_vec(&stack.try_freeze(now, changed_only, || true)), codec::to_vec(&whole));
    }
}
