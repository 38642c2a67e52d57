//! A worker's event loop: the pump's packet path, for delegated connections only.

use std::io;
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::sockets::SocketKey;
use netstack::Instant;
use sys::fd::epoll::{Epoll, Events, Interest};
use sys::net::tun::Tun;

use super::INTERVAL;
use super::messages::{Inbox, Outbox, Report, Request};
use crate::bridge::data::shard::Shard;
use crate::bridge::socket::zero_copy::{RoundBudget, SlotPool};
use crate::bridge::{EVENTS_PER_ROUND, SOCKETS_PER_ROUND};
use crate::clock::Clock;
use crate::device::{self, BULK_LEN};
use crate::edge::{Edge, EdgeImage};

const TOKEN_QUEUE: u64 = u64::MAX;
const TOKEN_REQUESTS: u64 = u64::MAX - 1;

/// Everything that a worker gets from the main thread.
pub(super) struct Setup {
    pub(super) number: u8,
    /// The main thread's queue.
    pub(super) tun: Tun,
    pub(super) stack: netstack::Stack,
    pub(super) clock: Clock,
    pub(super) requests: Inbox<Request>,
    pub(super) reports: Outbox<Report>,
    /// The worker adds the time that it works, and the main thread takes it.
    pub(super) busy_ns: Arc<AtomicU64>,
}

struct Worker {
    number: u8,
    queue: Tun,
    shard: Shard,
    edge: Edge,
    slots: SlotPool,
    clock: Clock,
    requests: Inbox<Request>,
    reports: Outbox<Report>,
    queue_readable: bool,
    /// When idle connections are returned next.
    sweep_at: Instant,
}

/// Runs a worker until [`Request::Exit`].
pub(super) fn run(setup: Setup) -> io::Result<()> {
    let Setup { number, tun, stack, clock, requests, reports, busy_ns } = setup;
    // The main thread may have been pinned when it started this one.
    let shim = sys::Pid::from_raw(std::process::id().cast_signed());
    sys::process::set_affinity(sys::process::CALLER, &sys::process::affinity(shim)?)?;
    let queue = tun.add_queue()?;
    drop(tun);
    let epoll = Epoll::new()?;
    epoll.add(queue.as_fd(), TOKEN_QUEUE, Interest::IN | Interest::EDGE)?;
    epoll.add(requests.wake.as_fd(), TOKEN_REQUESTS, Interest::IN)?;
    let (shard, slots, now) = (Shard::new(stack, epoll), SlotPool::new()?, clock.now());
    let edge = Edge::thaw(EdgeImage::default(), now);
    let mut worker =
        Worker { number, queue, shard, edge, slots, clock, requests, reports, queue_readable: true, sweep_at: now };
    worker.reports.send(Report::Ready);
    let mut events = Events::with_capacity(EVENTS_PER_ROUND);
    loop {
        let timeout = worker.timeout();
        worker.shard.epoll().wait(&mut events, timeout)?;
        let now = worker.clock.now();
        if worker.note(&events) && worker.handle_requests(now).is_break() {
            return Ok(());
        }
        worker.round(now);
        busy_ns.fetch_add(worker.clock.now().as_nanos() - now.as_nanos(), Ordering::Relaxed);
    }
}

impl Worker {
    /// Notes events for the next round. Returns whether there are requests.
    fn note(&mut self, events: &Events) -> bool {
        let mut has_requests = false;
        for event in events.iter() {
            match event.token {
                TOKEN_QUEUE => self.queue_readable = true,
                TOKEN_REQUESTS => has_requests = true,
                key => self.shard.handle_event(SocketKey(key), event.ready),
            }
        }
        has_requests
    }

    fn handle_requests(&mut self, now: Instant) -> ControlFlow<()> {
        self.requests.wake.clear();
        while let Ok(request) = self.requests.receiver.try_recv() {
            match request {
                Request::Adopt(connection, flow) => {
                    self.edge.add_flow(flow);
                    self.shard.adopt(now, connection);
                }
                Request::Packet(packet) => self.shard.stack().handle_diverted(now, packet),
                Request::SetGateways(view) => self.edge.set_view(view, now),
                Request::Return(key) => self.shard.release(key),
                Request::Shed(count) => self.shard.release_some(count),
                Request::Empty => {
                    self.empty(now);
                    self.reports.send(Report::Emptied(self.number));
                }
                Request::Exit => {
                    self.empty(now);
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Returns all connections. No more packets are steered to the queue, so reading it ends.
    fn empty(&mut self, now: Instant) {
        self.queue_readable = true;
        while self.queue_readable {
            self.receive_packets(now);
        }
        self.transmit(now);
        self.shard.release_some(usize::MAX);
        self.report();
    }

    fn round(&mut self, now: Instant) {
        self.receive_packets(now);
        let stack = self.shard.stack();
        if stack.poll_timeout().is_some_and(|due| due <= now) {
            stack.handle_timeout(now);
        }
        for _ in 0..SOCKETS_PER_ROUND {
            let Some(pulled) = self.shard.serve_next(now) else { break };
            if pulled >= BULK_LEN {
                self.transmit(now);
            }
        }
        self.transmit(now);
        if self.sweep_at <= now {
            self.sweep_at = now + INTERVAL;
            self.shard.release_idle();
        }
        self.report();
    }

    fn receive_packets(&mut self, now: Instant) {
        if self.slots.is_short() {
            self.shard.reclaim_slots();
        }
        let mut budget = RoundBudget::default();
        while self.queue_readable && !budget.is_spent() {
            let count;
            (count, self.queue_readable) = self.slots.read_batch(&mut budget, |buffer| self.queue.receive(buffer));
            for place in 0..count {
                let (bytes, zero_copy) = self.slots.packet(place);
                if let Some((_, packet)) = device::received(bytes) {
                    self.shard.handle_packet(now, packet, zero_copy);
                }
                self.slots.advance(place);
            }
        }
    }

    fn transmit(&mut self, now: Instant) {
        while let Some(packet) = self.shard.stack().poll_transmit(now) {
            let (header, parts) = device::to_send(&packet);
            // A write error is treated as packet loss, which TCP retransmits.
            let _ = self.edge.send(&self.queue, &header, parts, now);
        }
    }

    /// Passes released connections and diverted packets to the main thread. The connections go first, because the
    /// packets may be theirs.
    fn report(&mut self) {
        let returned = self.shard.take_released();
        if !returned.is_empty() {
            self.edge.sweep(|| Some(crate::edge::open_connections(self.shard.stack()).collect()));
            self.reports.send(Report::Returned(returned));
        }
        while let Some(packet) = self.shard.stack().poll_diverted() {
            self.reports.send_or_drop(Report::Packet(packet));
        }
    }

    fn timeout(&mut self) -> Option<Duration> {
        if self.queue_readable || self.shard.has_work() {
            return Some(Duration::ZERO);
        }
        let sweep = (!self.shard.is_empty()).then_some(self.sweep_at);
        let due = self.shard.stack().poll_timeout().into_iter().chain(sweep).min()?;
        Some(due.since(self.clock.now()))
    }
}
