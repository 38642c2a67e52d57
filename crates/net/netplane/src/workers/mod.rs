//! Additional net threads (*workers*), which serve a job's busy connections.
//!
//! The main net thread handles all system calls, handshakes and closes. It *delegates* busy, established connections to
//! workers. A worker has its own queue of the TUN device, its own shard of the stack, and our ends of its connections'
//! pairs, so the threads share no state on the data path. It returns a connection that is idle or no longer
//! established, and the main thread *recalls* one that it needs for a system call.
//!
//! All connections are recalled before a freeze, so an image doesn't depend on the number of threads. Nothing is
//! allocated until a job has two busy connections and may have a second thread.
//!
//! * This file distributes the connections, and [`scaling`] chooses the number of threads.
//! * [`pool`] starts and stops the workers, and [`messages`] defines their communication.
//! * [`worker`] is their event loop, and [`queue_table`] steers packets to them.

mod messages;
mod pool;
mod queue_table;
mod scaling;
mod worker;

use std::io;
use std::time::Duration;

use api::sockets::SocketKey;
use api::{GatewayView, NetThreadStatus, NetThreads};
use netstack::{DivertedPacket, Instant};
use rustc_hash::FxHashSet;
use sys::fd::epoll::Epoll;
use sys::net::tun::Tun;

use self::messages::{Report, Request};
use self::pool::Pool;
use self::scaling::Scaling;
use crate::bridge::Bridge;
use crate::bridge::data::delegation::{Recall, ThreadsImage};
use crate::clock::Clock;
use crate::edge::Edge;

/// How often the load is measured and the connections are balanced. One that is idle for this long is returned.
const INTERVAL: Duration = Duration::from_millis(500);
/// A connection is busy after this many reads and writes without a system call on it. Short connections, and those with
/// a call in each request, would gain less than their delegation costs.
const BUSY_AFTER: u8 = 16;

/// A setting of the net threads.
#[derive(Debug, Clone, Copy)]
pub enum ThreadSetting {
    /// The number for jobs without their own. The default is 1.
    Node(NetThreads),
    /// The job's own number, which is part of its image.
    Job(NetThreads),
    /// For tests: delegate every established connection at once, even over loopback.
    Eager,
}

/// The parts of the pump that [`Workers`] uses.
pub(crate) struct Context<'a> {
    pub(crate) bridge: &'a mut Bridge,
    pub(crate) edge: &'a Edge,
    pub(crate) tun: &'a Tun,
    /// The pump's epoll instance, and the token for which it calls [`Workers::note_reports`].
    pub(crate) epoll: (&'a Epoll, u64),
    pub(crate) clock: Clock,
    /// Whether a capture or a packet socket needs all packets to pass the main thread.
    pub(crate) is_observed: bool,
}

/// The main thread's side of delegation.
pub(crate) struct Workers {
    node_setting: Option<NetThreads>,
    job_setting: Option<NetThreads>,
    is_eager: bool,
    scaling: Scaling,
    pool: Option<Pool>,
    /// A worker has failed, so no more are started.
    has_failed: bool,
    has_reports: bool,
    /// The busy connections that the main thread has kept in this interval.
    kept: FxHashSet<SocketKey>,
    /// The start of this interval, and the time that the main thread has worked in it.
    since: Instant,
    busy_time: Duration,
}

impl Workers {
    pub(crate) fn thaw(ThreadsImage { setting, wanted }: ThreadsImage, now: Instant) -> Workers {
        Workers {
            node_setting: None,
            job_setting: setting,
            is_eager: false,
            scaling: Scaling::new(wanted),
            pool: None,
            has_failed: false,
            has_reports: false,
            kept: FxHashSet::default(),
            since: now,
            busy_time: Duration::ZERO,
        }
    }

    pub(crate) fn freeze(&self) -> ThreadsImage {
        ThreadsImage { setting: self.job_setting, wanted: self.scaling.wanted() }
    }

    pub(crate) fn configure(&mut self, setting: ThreadSetting) {
        match setting {
            ThreadSetting::Node(threads) => self.node_setting = Some(threads),
            ThreadSetting::Job(threads) => self.job_setting = Some(threads),
            ThreadSetting::Eager => self.is_eager = true,
        }
        if let Some(threads) = self.job_setting.or(self.node_setting) {
            self.scaling.set_range(threads.range(crate::cpus::count().unwrap_or(1)));
        }
    }

    pub(crate) fn status(&self) -> NetThreadStatus {
        NetThreadStatus {
            setting: self.job_setting.or(self.node_setting).unwrap_or_default(),
            running: 1 + self.pool.as_ref().map_or(0, |pool| pool.running().count()),
            delegated: self.delegated(),
        }
    }

    pub(crate) fn set_gateways(&self, view: &GatewayView) {
        if let Some(pool) = &self.pool {
            pool.numbers().into_iter().for_each(|worker| pool.send(worker, Request::SetGateways(view.clone())));
        }
    }

    /// Notes that a worker has sent a report.
    pub(crate) fn note_reports(&mut self) {
        self.has_reports = true;
        self.pool.iter().for_each(|pool| pool.reports.wake.clear());
    }

    /// Takes back the connections that workers have returned, and handles the packets that they have diverted.
    pub(crate) fn receive(&mut self, bridge: &mut Bridge, now: Instant) {
        if !std::mem::take(&mut self.has_reports) {
            return;
        }
        // Later reports cause another event.
        for _ in 0..self.pool.as_ref().map_or(0, |pool| pool.reports.receiver.len()) {
            let Some(report) = self.pool.as_ref().and_then(|pool| pool.reports.receiver.try_recv().ok()) else {
                return;
            };
            // A returned connection would leave its diverted packets without an owner, and a reset isn't resent.
            self.pass_on(bridge);
            if let Some(packet) = self.handle_report(report, bridge) {
                bridge.stack.handle_diverted(now, packet);
            }
        }
    }

    /// Ends a round of the main thread that began at `now`: passes on its requests and packets, delegates its busy
    /// connections, and adapts the number of threads.
    pub(crate) fn finish_round(&mut self, context: &mut Context<'_>, now: Instant) {
        if self.pool.is_none() && self.scaling.wanted() == 1 && !self.scaling.is_adaptive() {
            return;
        }
        self.pass_on(context.bridge);
        let is_allowed = !context.is_observed && context.bridge.allows_delegation();
        if !is_allowed {
            self.recall_all(context.bridge, now);
        }
        let is_wanted = is_allowed && self.scaling.wanted() > 1;
        let busy = context.bridge.take_busy(is_wanted.then_some(if self.is_eager { 1 } else { BUSY_AFTER }));
        let mut is_crowded = false;
        for key in busy.into_iter().filter(|_| is_wanted) {
            is_crowded |= self.place(key, context);
        }
        if let Err(error) = self.resize(is_crowded || self.is_eager && is_wanted, context) {
            self.fail(&error);
        }
        self.busy_time += context.clock.now().since(now);
        if now.since(self.since) >= INTERVAL {
            self.end_interval(now);
        }
    }

    /// When a round is needed even without events.
    pub(crate) fn due(&self) -> Option<Instant> {
        if self.has_reports {
            return Some(Instant::ZERO);
        }
        (self.delegated() > 0 || self.scaling.can_shrink()).then_some(self.since + INTERVAL)
    }

    /// Takes back all connections, with the packets that had reached their workers. Blocks until then.
    pub(crate) fn recall_all(&mut self, bridge: &mut Bridge, now: Instant) {
        let Some(pool) = self.pool.as_mut().filter(|pool| pool.delegated() > 0) else { return };
        pool.unsteer(|_| true);
        let mut awaited = pool.numbers();
        awaited.iter().for_each(|&worker| pool.send(worker, Request::Empty));
        let mut packets = Vec::new();
        while !awaited.is_empty()
            && let Some(Ok(report)) = self.pool.as_ref().map(|pool| pool.reports.receiver.recv())
        {
            if let Report::Emptied(number) | Report::Exited(number, _) = report {
                awaited.retain(|&worker| worker != number);
            }
            packets.extend(self.handle_report(report, bridge));
        }
        // Those that the main thread has diverted since its last round are older.
        let diverted: Vec<_> = std::iter::from_fn(|| bridge.stack.poll_diverted()).collect();
        diverted.into_iter().chain(packets).for_each(|packet| bridge.stack.handle_diverted(now, packet));
    }

    fn delegated(&self) -> usize {
        self.pool.as_ref().map_or(0, Pool::delegated)
    }

    /// Handles a report, or returns its packet.
    fn handle_report(&mut self, report: Report, bridge: &mut Bridge) -> Option<DivertedPacket> {
        let pool = self.pool.as_mut()?;
        match report {
            Report::Packet(packet) => return Some(packet),
            Report::Ready => pool.note_ready(),
            Report::Emptied(_) => {}
            Report::Returned(connections) => {
                for connection in connections {
                    pool.note_return(connection.key());
                    bridge.take_back(connection);
                }
            }
            Report::Exited(number, result) => {
                pool.note_exit(number).into_iter().for_each(|key| bridge.lose_delegated(key));
                result.unwrap_or_else(|error| self.fail(&error));
            }
        }
        None
    }

    fn fail(&mut self, error: &io::Error) {
        self.has_failed = true;
        tracing::warn!(%error, "an additional net thread has failed; the job gets no more of them");
    }

    fn pass_on(&mut self, bridge: &mut Bridge) {
        let Some(pool) = &self.pool else { return };
        while let Some(packet) = bridge.stack.poll_diverted() {
            if let Some(owner) = packet.owner().and_then(|id| pool.owner(bridge.key_of(id)?)) {
                owner.send_or_drop(Request::Packet(packet));
            }
        }
        for Recall(key) in bridge.take_recalls() {
            pool.owner(key).into_iter().for_each(|owner| owner.send(Request::Return(key)));
        }
    }

    /// Gives a busy connection to the thread with the fewest. Returns whether the main thread has to keep several.
    fn place(&mut self, key: SocketKey, context: &mut Context<'_>) -> bool {
        if self.kept.contains(&key) && !self.is_eager {
            return false;
        }
        let Some((local, remote)) = context.bridge.delegable(key, self.is_eager) else { return false };
        if context.edge.rewrites(local, remote) {
            return false;
        }
        if let Some(pool) = &mut self.pool
            && let Some((worker, connections)) = pool.running().min_by_key(|&(_, connections)| connections)
            && (connections < self.kept.len() || self.is_eager)
            && let Some(entry) = pool.table.vacancy(local, remote)
            && let Some(connection) = context.bridge.delegate(key)
        {
            pool.send(worker, Request::Adopt(connection, context.edge.flow(local, remote)));
            pool.note_delegation(key, worker, entry);
            return false;
        }
        self.kept.insert(key);
        self.kept.len() > 1
    }

    /// Starts or stops one worker, if the wanted number differs. The first one starts only when it `is_needed`.
    fn resize(&mut self, is_needed: bool, context: &mut Context<'_>) -> io::Result<()> {
        let Some(threads) = self.pool.as_ref().map_or(Some(0), Pool::settled_len).map(|workers| 1 + workers) else {
            return Ok(());
        };
        if threads > self.scaling.wanted() {
            self.pool.iter_mut().for_each(Pool::stop_last);
        } else if threads < self.scaling.wanted()
            && (is_needed || threads > 1)
            && !self.has_failed
            && let Some(stack) = context.bridge.stack.as_here()
        {
            let pool = match &mut self.pool {
                Some(pool) => pool,
                none => none.insert(Pool::new(context.tun, context.epoll)?),
            };
            let worker = pool.start(context.tun, stack.new_shard(), context.clock)?;
            pool.send(worker, Request::SetGateways(context.edge.view().clone()));
        }
        Ok(())
    }

    /// Measures the load, and makes workers with more than their share of the connections return the excess. The main
    /// thread then distributes its busy connections again.
    fn end_interval(&mut self, now: Instant) {
        let mut busy_time = std::mem::take(&mut self.busy_time);
        if let Some(pool) = &self.pool {
            busy_time += pool.take_busy_time();
            let share = (self.kept.len() + pool.delegated()).div_ceil(1 + pool.running().count());
            for (worker, connections) in pool.running().filter(|&(_, connections)| connections > share) {
                pool.send(worker, Request::Shed(connections - share));
            }
        }
        self.scaling.measured(busy_time.div_duration_f64(now.since(self.since)));
        self.kept.clear();
        self.since = now;
    }
}
