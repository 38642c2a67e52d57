//! The target's side of post-copy: carries the pager's requests to the source, with one thread for each priority.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::Context;
use api::{ApiError, Channel, ErrorKind, Obstacle};
use checkpoint_memory::postcopy::{Pager, Priority, Progress};
use handoff::message::Claim;
use parking_lot::{Mutex, MutexGuard};

use super::window::Window;
use super::wire::{Connection, Request};
use crate::{Shared, daemon};

/// A connection counts as broken after this time without a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// How often an idle connection is tested.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Over how many new connections the completion is reported. The source may have ended after an earlier report.
const COMPLETION_ATTEMPTS: u32 = 5;
/// How long an exiting shim waits for that report.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(2);

/// The post-copy phase of the latest migration to this shim, if it had one.
#[derive(Debug, Default)]
pub struct Paging(Mutex<Option<Fetching>>);

#[derive(Debug)]
struct Fetching {
    pager: Pager,
    source: String,
    /// The job's epoch before the migration.
    epoch: u64,
    /// Disconnected when the threads have ended.
    ended: mpsc::Receiver<()>,
}

impl Paging {
    /// Applies a notice of the source. On the first, connects to the source and starts to serve the job's pager.
    pub fn take_notice(
        shared: &Arc<Shared>,
        claim: &Claim,
        tree: &mut checkpoint::Target,
        notice: &[u8],
    ) -> anyhow::Result<()> {
        let Some(pager) = tree.take_post_copy(notice)? else { return Ok(()) };
        let started = shared.paging.start(shared, &claim.source, claim.epoch, &pager);
        started.with_context(|| format!("can't connect to node {} for post-copy", claim.source))
    }

    fn start(&self, shared: &Arc<Shared>, source: &str, epoch: u64, pager: &Pager) -> io::Result<()> {
        let (running, ended) = mpsc::channel();
        *self.lock() = Some(Fetching { pager: pager.clone(), source: source.to_owned(), epoch, ended });
        for priority in [Priority::Fault, Priority::Background] {
            let (shared, source, pager) = (Arc::clone(shared), source.to_owned(), pager.clone());
            let mut lane = Lane { shared, source, epoch, pager, priority, open: VecDeque::new() };
            let (connected, running) = (lane.connect()?, running.clone());
            std::thread::Builder::new().name("page fetcher".into()).spawn(move || {
                lane.run(connected);
                drop(running);
            })?;
        }
        Ok(())
    }

    /// The node that still has pages of the job.
    pub fn source(&self) -> Option<String> {
        let fetching = self.lock();
        fetching.as_ref().filter(|it| it.pager.progress() == Progress::Fetching).map(|it| it.source.clone())
    }

    /// The obstacle to another migration or a checkpoint, while pages are missing.
    pub fn obstacle(&self) -> Option<Obstacle> {
        let message = format!("its memory is still being copied from node {}", self.source()?);
        let remedy = "repeat the command when that migration has finished".to_owned();
        Some(Obstacle::new(Obstacle::POST_COPY_PENDING, message).transient(true).remedy(remedy))
    }

    /// Ends the phase after the job has exited under `epoch`. Returns the reason if it was killed for lack of its pages.
    pub fn finish(&self, epoch: u64) -> Option<String> {
        let Fetching { pager, ended, .. } = self.lock().take().filter(|it| it.epoch + 1 == epoch)?;
        if let Progress::Lost(reason) = pager.progress() {
            return Some(reason);
        }
        // Without the report, the source learns of the exit from the cluster store.
        let _ = ended.recv_timeout(COMPLETION_TIMEOUT);
        None
    }

    fn lock(&self) -> MutexGuard<'_, Option<Fetching>> {
        self.0.lock()
    }
}

/// The requests of one priority.
struct Lane {
    shared: Arc<Shared>,
    source: String,
    epoch: u64,
    pager: Pager,
    priority: Priority,
    /// The requests without a response, and when they were sent.
    open: VecDeque<(Request, Instant)>,
}

impl Lane {
    fn run(&mut self, first: Connection) {
        let mut connected = Ok(first);
        let mut completions = 0;
        loop {
            let was_connected = connected.is_ok();
            let Err(error) = connected.and_then(|connection| self.fetch(connection)) else { return };
            let source = &self.source;
            if let Some(cause) = certain_loss(&error) {
                return self.pager.abandon(&format!("node {source} no longer has the rest of its memory: {cause}"));
            }
            self.pager.cancel(&format!("the connection for pages from node {source} broke: {error}"));
            match self.pager.progress() {
                Progress::Fetching if was_connected => tracing::warn!(%error, source, "reconnecting for missing pages"),
                Progress::Fetching => tracing::debug!(%error, source, "can't connect for missing pages"),
                Progress::Complete if self.priority == Priority::Fault && completions < COMPLETION_ATTEMPTS => {}
                _ => return,
            }
            std::thread::sleep(RECONNECT_DELAY);
            connected = self.open_connection();
            completions += u32::from(connected.is_ok() && self.pager.progress() == Progress::Complete);
        }
    }

    fn open_connection(&self) -> io::Result<Connection> {
        let link = daemon::connect(&self.shared, &self.source, Channel::Pages)?;
        Connection::new(link.client(), self.epoch, RESPONSE_TIMEOUT)
    }

    /// Opens a connection and tests it, which completes its TLS handshake.
    fn connect(&self) -> io::Result<Connection> {
        let mut connection = self.open_connection()?;
        exchange(&mut connection, Request::Ping).map(|()| connection)
    }

    /// Fetches pages until the pager ends.
    fn fetch(&mut self, mut connection: Connection) -> io::Result<()> {
        let mut window = Window::new(self.priority, connection.rtt()?);
        self.open.iter().for_each(|(request, _)| window.open(request.bytes()));
        // The requests of a broken connection are repeated.
        let mut sent = 0;
        loop {
            while window.has_room() {
                let timeout = if self.open.is_empty() { PING_INTERVAL } else { Duration::ZERO };
                let Some(pages) = self.pager.next_request(self.priority, timeout) else { break };
                let is_fault = self.priority == Priority::Fault;
                let request = if is_fault { Request::Fault(pages) } else { Request::Background(pages) };
                window.open(request.bytes());
                self.open.push_back((request, Instant::now()));
            }
            let Some(&(request, since)) = self.open.front() else {
                match self.pager.progress() {
                    Progress::Preparing | Progress::Fetching => exchange(&mut connection, Request::Ping)?,
                    Progress::Complete if self.priority == Priority::Fault => {
                        return exchange(&mut connection, Request::Complete);
                    }
                    _ => return Ok(()),
                }
                continue;
            };
            connection.send(self.open.range(sent..).map(|(request, _)| *request))?;
            let data = connection.receive_response(request)?.ok_or_else(refused)?;
            window.close(request.bytes(), since.elapsed());
            if let Some(pages) = request.pages() {
                self.pager.supply(pages, data);
            }
            self.open.pop_front();
            sent = self.open.len();
        }
    }
}

/// Sends a request without pages, and waits for its response.
fn exchange(connection: &mut Connection, request: Request) -> io::Result<()> {
    connection.send(std::iter::once(request))?;
    connection.receive_response(request)?.map(drop).ok_or_else(refused)
}

fn refused() -> io::Error {
    io::Error::other(ApiError::new(ErrorKind::Conflict, "its shim can't read the pages"))
}

/// The cause, if an error proves that the source will never send the pages.
fn certain_loss(error: &io::Error) -> Option<&ApiError> {
    let error = error.get_ref()?.downcast_ref::<ApiError>()?;
    matches!(error.kind, ErrorKind::NotFound | ErrorKind::Conflict).then_some(error)
}
