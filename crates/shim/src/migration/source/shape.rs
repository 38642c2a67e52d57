//! Predicts the part of a job's downtime that no round of pre-copy shortens.
//!
//! The job's objects are counted, and each kind has a [`Cost`] in units of the machine's measured [`Pace`]. The target
//! is assumed to be as fast as the source.

use std::time::Duration;

use api::{DowntimeCause, TcpEngine};
use checkpoint::Offer;
use checkpoint::source::Census;
use checkpoint_memory::sink::Untracked;

use super::breakdown::Breakdown;
use super::pace::Pace;
use super::sockets::SocketRound;
use crate::job::Job;

/// The work of both nodes for one object. `queries` and `records` are fitted to the pauses of an optimized and an
/// unoptimized build.
#[derive(Debug, Clone, Copy)]
struct Cost {
    queries: f64,
    records: f64,
    image_bytes: f64,
}

const JOB: Cost = Cost { queries: 500.0, records: 1500.0, image_bytes: 0.0 };
const CONTAINER: Cost = Cost { queries: 220.0, records: 280.0, image_bytes: 0.0 };
const PROCESS: Cost = Cost { queries: 35.0, records: 120.0, image_bytes: 2000.0 };
const THREAD: Cost = Cost { queries: 7.0, records: 55.0, image_bytes: 3000.0 };
const SLEEPER: Cost = Cost { queries: 2.5, records: 14.0, image_bytes: 4.0 };
const MAPPING: Cost = Cost { queries: 0.1, records: 1.0, image_bytes: 27.0 };
/// A descriptor other than a TCP socket.
const DESCRIPTOR: Cost = Cost { queries: 3.5, records: 18.0, image_bytes: 100.0 };
const SOCKET: Cost = Cost { queries: 0.06, records: 1.5, image_bytes: 6.0 };
const KERNEL_SOCKET: Cost = Cost { queries: 0.4, ..SOCKET };
/// What a socket adds if it is active.
const CONNECTION: Cost = Cost { queries: 0.3, records: 65.0, image_bytes: 650.0 };
/// With the kernel engine: if the target rebuilds the socket, and if it keeps its early one.
const REBUILT_CONNECTION: Cost = Cost { queries: 3.5, ..CONNECTION };
const KEPT_CONNECTION: Cost = Cost { queries: 0.5, records: 15.0, image_bytes: 60.0 };
/// A kibibyte that is written into a kernel socket, and one of shared memory that is compared with what was sent.
const REQUEUED_KIB: Cost = Cost { queries: 0.045, records: 0.0, image_bytes: 0.0 };
const COMPARED_KIB: Cost = Cost { queries: 0.025, records: 0.0, image_bytes: 0.0 };
/// The work of a migration before its pause: to create the job's shim and sandbox, to prepare a container's root and
/// writable layer, and to send a socket ahead.
const SETUP: Cost = Cost { queries: 5000.0, records: 10_000.0, image_bytes: 0.0 };
const EARLY_CONTAINER: Cost = Cost { queries: 4800.0, records: 6000.0, image_bytes: 0.0 };
const EARLY_SOCKET: Cost = Cost { queries: 6.0, records: 35.0, image_bytes: 700.0 };

/// The properties of the network that determine a pause.
#[derive(Debug, Clone, Copy, Default)]
pub struct Path {
    pub rtt: Duration,
    /// From the target to the cluster store. If unknown, the store counts as being as far as the source.
    pub store_latency: Option<Duration>,
    /// `None` if the link is no bottleneck.
    pub bytes_per_second: Option<u64>,
}

impl Path {
    /// The time that every pause waits: for a round trip to the target, and for one from there to the store.
    pub fn latency(&self) -> Duration {
        self.rtt + self.store_latency.unwrap_or(self.rtt)
    }

    /// The time in which the link carries these bytes.
    pub fn transfer_time(&self, bytes: u64) -> Duration {
        self.bytes_per_second.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64))
    }
}

/// The properties of a job that determine its pause, other than its dirty pages and new socket data.
#[derive(Debug, Clone, Copy, Default)]
pub struct Shape {
    pub pace: Pace,
    containers: usize,
    engine: TcpEngine,
    sockets: usize,
    pub memory_bytes: u64,
    census: Census,
    /// How many of the threads the pause only checks and resumes.
    sleepers: usize,
    pub connections: SocketRound,
    pub untracked: Untracked,
    /// The duration of the fastest scan for dirty pages.
    scan: Option<Duration>,
}

impl Shape {
    pub fn of(job: &Job, offer: &Offer) -> Shape {
        Shape {
            pace: Pace::measure(job.sandbox.init_pid(), offer),
            containers: crate::mounts::read(&job.shared).map_or(0, |file| file.storage.images().count()),
            engine: job.shared.tcp_engine().unwrap_or_default(),
            memory_bytes: offer.memory_bytes,
            ..Shape::default()
        }
    }

    /// Counts the job's objects, once its memory is tracked.
    pub fn count(&mut self, job: &Job, tree: &checkpoint::Source) -> checkpoint::Result<()> {
        (self.census, self.sockets) = (tree.census()?, job.externals().socket_count());
        Ok(())
    }

    /// Updates the figures that change with each round. Returns the dirty bytes.
    pub fn scan(&mut self, tree: &mut checkpoint::Source) -> checkpoint::Result<u64> {
        let (dirty, time) = super::pace::timed(|| tree.dirty_bytes());
        self.scan = Some(self.scan.map_or(time, |fastest| fastest.min(time)));
        (self.untracked, self.sleepers) = (tree.untracked_memory()?, tree.sleeper_count());
        dirty
    }

    /// The downtime without dirty pages and new socket data.
    pub fn fixed_downtime(&self, path: Path) -> Breakdown {
        use DowntimeCause::{Containers, Latency, PageTables, Processes, SharedMemory, SocketData, Sockets};
        let Census { processes, threads, descriptors, mappings, .. } = self.census;
        let (socket, connection, requeued_bytes) = match (self.engine, self.connections.requeued_bytes) {
            (TcpEngine::Kernel, Some(bytes)) => (KERNEL_SOCKET, KEPT_CONNECTION, bytes),
            (TcpEngine::Kernel, None) => (KERNEL_SOCKET, REBUILT_CONNECTION, self.connections.queued_bytes),
            _ => (SOCKET, CONNECTION, 0),
        };
        let mut parts = Breakdown::default();
        for (cause, cost, count) in [
            (Processes, JOB, 1),
            (Processes, PROCESS, processes),
            (Processes, THREAD, threads.saturating_sub(self.sleepers)),
            (Processes, SLEEPER, self.sleepers),
            (Processes, MAPPING, mappings),
            (Processes, DESCRIPTOR, descriptors.saturating_sub(self.sockets)),
            (Containers, CONTAINER, self.containers),
            (Sockets, socket, self.sockets),
            (Sockets, connection, self.connections.active_connections as usize),
            (SocketData, REQUEUED_KIB, kibibytes(requeued_bytes)),
            (SharedMemory, COMPARED_KIB, kibibytes(self.untracked.shared_bytes)),
        ] {
            parts.add(cause, self.time(cost, count, path));
        }
        parts.add(PageTables, self.scan.unwrap_or_default());
        parts.add(Latency, path.latency());
        parts
    }

    /// The time to compare the shared memory whose tracking another round may resume.
    pub fn avoidable_downtime(&self) -> Duration {
        self.time(COMPARED_KIB, kibibytes(self.untracked.interrupted_bytes), Path::default())
    }

    /// The time in which the target creates the job's sandbox, containers, threads and sockets.
    pub fn setup_time(&self, path: Path) -> Duration {
        let costs = [
            (SETUP, 1),
            (EARLY_CONTAINER, self.containers),
            (EARLY_SOCKET, self.sockets),
            (THREAD, self.census.threads),
        ];
        costs.into_iter().map(|(cost, count)| self.time(cost, count, path)).sum()
    }

    fn time(&self, cost: Cost, count: usize, path: Path) -> Duration {
        let (Pace { query, record }, count) = (self.pace, count as f64);
        let work = query.mul_f64(cost.queries * count) + record.mul_f64(cost.records * count);
        work + path.transfer_time((cost.image_bytes * count) as u64)
    }
}

fn kibibytes(bytes: u64) -> usize {
    usize::try_from(bytes >> 10).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace = Pace { query: Duration::from_micros(10), record: Duration::from_nanos(300) };

    fn largest(change: impl Fn(&mut Shape)) -> DowntimeCause {
        let mut shape = Shape { pace: PACE, ..Shape::default() };
        change(&mut shape);
        let path = Path { rtt: Duration::from_millis(10), ..Path::default() };
        shape.fixed_downtime(path).largest().unwrap().0
    }

    #[test]
    fn each_kind_of_object_can_dominate_the_pause() {
        assert_eq!(largest(|_| ()), DowntimeCause::Latency);
        assert_eq!(largest(|it| it.pace.query *= 10), DowntimeCause::Processes);
        assert_eq!(largest(|it| it.census.threads = 1000), DowntimeCause::Processes);
        assert_eq!(largest(|it| it.containers = 20), DowntimeCause::Containers);
        assert_eq!(largest(|it| it.sockets = 5000), DowntimeCause::Latency);
        assert_eq!(largest(|it| it.connections.active_connections = 5000), DowntimeCause::Sockets);
        let queue = |it: &mut Shape| (it.engine, it.connections.queued_bytes) = (TcpEngine::Kernel, 200 << 20);
        assert_eq!(largest(queue), DowntimeCause::SocketData);
    }
}
