//! The running workers, and the connections that each of them has.

use std::io;
use std::os::fd::AsFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use api::sockets::SocketKey;
use rustc_hash::FxHashMap;
use sys::fd::epoll::{Epoll, Interest};
use sys::net::tun::Tun;

use super::messages::{self, Inbox, Outbox, Report, Request};
use super::queue_table::{FlowSlot, QueueTable};
use super::worker::{self, Setup};
use crate::bridge::image::pair_pool::THREAD_NAME;
use crate::clock::Clock;
use crate::random::random;

/// See the module documentation. A worker's number is that of its queue, from 1.
///
/// The kernel numbers the queues in the order of their creation. So workers start one at a time, and exit one at a time
/// in reverse order.
pub(super) struct Pool {
    pub(super) table: QueueTable,
    pub(super) reports: Inbox<Report>,
    outbox: Outbox<Report>,
    workers: Vec<Handle>,
    connections: FxHashMap<SocketKey, Placed>,
}

struct Handle {
    number: u8,
    state: State,
    requests: Outbox<Request>,
    connections: usize,
    busy_ns: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Starting,
    Running,
    Exiting,
}

/// The worker of a connection, and its entry in the table unless that has been freed.
struct Placed {
    worker: u8,
    entry: Option<FlowSlot>,
}

impl Pool {
    /// Creates a pool without workers. Their reports cause events with `token`.
    pub(super) fn new(tun: &Tun, (epoll, token): (&Epoll, u64)) -> io::Result<Pool> {
        let table = QueueTable::attach(tun, u64::from_ne_bytes(random().map_err(io::Error::other)?))?;
        let (outbox, reports) = messages::channel()?;
        epoll.add(reports.wake.as_fd(), token, Interest::IN)?;
        Ok(Pool { table, reports, outbox, workers: Vec::new(), connections: FxHashMap::default() })
    }

    /// The number of workers, unless one is starting or exiting.
    pub(super) fn settled_len(&self) -> Option<usize> {
        self.workers.iter().all(|worker| worker.state == State::Running).then_some(self.workers.len())
    }

    /// The numbers of the workers that accept connections, and how many each has.
    pub(super) fn running(&self) -> impl Iterator<Item = (u8, usize)> + '_ {
        let running = self.workers.iter().filter(|worker| worker.state == State::Running);
        running.map(|worker| (worker.number, worker.connections))
    }

    /// The numbers of all workers.
    pub(super) fn numbers(&self) -> Vec<u8> {
        self.workers.iter().map(|worker| worker.number).collect()
    }

    /// Starts a worker that drives the shard `stack`, and returns its number.
    pub(super) fn start(&mut self, tun: &Tun, stack: netstack::Stack, clock: Clock) -> io::Result<u8> {
        let number = self.workers.last().map_or(1, |last| last.number + 1);
        let ((outbox, requests), busy_ns) = (messages::channel()?, Arc::<AtomicU64>::default());
        let (tun, reports) = (tun.as_fd().try_clone_to_owned()?.into(), self.outbox.clone());
        let setup = Setup { number, tun, stack, clock, requests, reports: reports.clone(), busy_ns: busy_ns.clone() };
        // The thread inherits the job's network namespace.
        let thread = std::thread::Builder::new().name(format!("{THREAD_NAME}-{number}")).spawn(move || {
            let result = catch_unwind(AssertUnwindSafe(|| worker::run(setup)));
            reports.send(Report::Exited(number, result.unwrap_or_else(|_| Err(io::Error::other("it panicked")))));
        })?;
        self.workers.push(Handle { number, state: State::Starting, requests: outbox, connections: 0, busy_ns, thread });
        Ok(number)
    }

    pub(super) fn note_ready(&mut self) {
        let starting = self.workers.iter_mut().filter(|worker| worker.state == State::Starting);
        starting.for_each(|worker| worker.state = State::Running);
    }

    /// Makes the newest worker return its connections and exit.
    pub(super) fn stop_last(&mut self) {
        let Some(last) = self.workers.last_mut() else { return };
        last.state = State::Exiting;
        let number = last.number;
        self.unsteer(|worker| worker == number);
        self.send(number, Request::Exit);
    }

    /// Forgets a worker that has exited, and returns the connections that it hasn't returned.
    pub(super) fn note_exit(&mut self, number: u8) -> Vec<SocketKey> {
        self.workers.retain(|worker| worker.number != number);
        let lost = self.connections.iter().filter(|(_, placed)| placed.worker == number);
        let lost: Vec<SocketKey> = lost.map(|(key, _)| *key).collect();
        lost.iter().for_each(|key| self.note_return(*key));
        lost
    }

    /// Records that a connection has been sent to a worker, and steers its packets there.
    pub(super) fn note_delegation(&mut self, key: SocketKey, worker: u8, entry: FlowSlot) {
        self.table.set(entry, worker);
        self.connections.insert(key, Placed { worker, entry: Some(entry) });
        self.workers.iter_mut().filter(|it| it.number == worker).for_each(|it| it.connections += 1);
    }

    pub(super) fn note_return(&mut self, key: SocketKey) {
        let Some(Placed { worker, entry }) = self.connections.remove(&key) else { return };
        entry.into_iter().for_each(|entry| self.table.clear(entry));
        self.workers.iter_mut().filter(|it| it.number == worker).for_each(|it| it.connections -= 1);
    }

    /// Steers the packets of these workers' connections to the main thread.
    pub(super) fn unsteer(&mut self, is_selected: impl Fn(u8) -> bool) {
        let selected = self.connections.values_mut().filter(|placed| is_selected(placed.worker));
        selected.filter_map(|placed| placed.entry.take()).for_each(|entry| self.table.clear(entry));
    }

    /// The number of connections that workers have.
    pub(super) fn delegated(&self) -> usize {
        self.connections.len()
    }

    /// The channel to the worker that has this connection.
    pub(super) fn owner(&self, key: SocketKey) -> Option<&Outbox<Request>> {
        self.outbox(self.connections.get(&key)?.worker)
    }

    pub(super) fn send(&self, worker: u8, request: Request) {
        if let Some(outbox) = self.outbox(worker) {
            outbox.send(request);
        }
    }

    /// The time that the workers have worked since the last call, in total.
    pub(super) fn take_busy_time(&self) -> Duration {
        Duration::from_nanos(self.workers.iter().map(|worker| worker.busy_ns.swap(0, Ordering::Relaxed)).sum())
    }

    fn outbox(&self, number: u8) -> Option<&Outbox<Request>> {
        self.workers.iter().find(|worker| worker.number == number).map(|worker| &worker.requests)
    }
}

impl Drop for Pool {
    /// Waits for the workers, whose queues keep the device alive.
    fn drop(&mut self) {
        self.unsteer(|_| true);
        self.workers.iter().for_each(|worker| worker.requests.send(Request::Exit));
        // Panics are caught inside the threads.
        self.workers.drain(..).for_each(|worker| drop(worker.thread.join()));
    }
}
