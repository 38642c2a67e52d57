//! The source's side of post-copy: serves pages from the frozen processes, with one thread for each connection.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use api::{Channel, PostCopySummary};
use checkpoint_memory::postcopy::PageStore;
use identity::LinkEnd;

use super::wire::{Connection, Request};
use crate::{Shared, daemon};

/// A connection is closed after this time without a request. The target sends one every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often progress is reported, and a closed server is noticed.
const STEP: Duration = Duration::from_millis(100);
/// How often the job's owner is looked up while the target isn't connected.
const OWNER_INTERVAL: Duration = Duration::from_millis(500);

/// Serves the target's requests until it is dropped.
#[derive(Debug)]
pub struct PageServer(Arc<Session>);

#[derive(Debug)]
struct Session {
    shared: Arc<Shared>,
    /// The job's epoch before the migration.
    epoch: u64,
    /// The limit for the background, in bytes per second.
    bandwidth: Option<u64>,
    /// Set in the pause.
    store: OnceLock<PageStore>,
    state: Mutex<State>,
    completed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    connections: usize,
    sent: PostCopySummary,
    is_complete: bool,
    is_closed: bool,
}

impl PageServer {
    /// Starts to accept connections for the migration from `epoch`.
    pub fn start(shared: &Arc<Shared>, epoch: u64, bandwidth: Option<u64>) -> io::Result<PageServer> {
        let (shared, store, state, completed) = (Arc::clone(shared), OnceLock::new(), Mutex::default(), Condvar::new());
        let session = Arc::new(Session { shared, epoch, bandwidth, store, state, completed });
        let own = Arc::clone(&session);
        std::thread::Builder::new().name("page server".into()).spawn(move || own.accept())?;
        Ok(PageServer(session))
    }

    /// Starts to serve these pages.
    pub fn serve(&self, store: PageStore) -> &PageStore {
        self.0.store.get_or_init(|| store)
    }

    /// After the commit, waits until the node `target`, which owns the job under `epoch`, needs no more pages. Calls
    /// `report` regularly with the bytes sent and their expected total. Returns `None` if the job has left that node
    /// without confirming.
    pub fn finish(self, target: &str, epoch: u64, mut report: impl FnMut(u64, u64)) -> Option<PostCopySummary> {
        let Session { shared, store, completed, .. } = &*self.0;
        let total = store.get().map_or(0, PageStore::bytes);
        let (begun, mut looked_up) = (Instant::now(), Instant::now());
        report(0, total);
        loop {
            let waited = completed.wait_timeout_while(self.0.state(), STEP, |state| !state.is_complete);
            let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            let (mut sent, is_connected) = (state.sent, state.connections > 0);
            if state.is_complete {
                sent.duration = begun.elapsed();
                return Some(sent);
            }
            drop(state);
            report(sent.bytes.min(total), total);
            if is_connected || looked_up.elapsed() < OWNER_INTERVAL {
                continue;
            }
            looked_up = Instant::now();
            if let Ok(owner) = daemon::owner(&shared.file.control, shared.file.spec.id)
                && owner.is_none_or(|owner| owner.epoch > epoch || owner.epoch == epoch && owner.node != target)
            {
                return None;
            }
        }
    }
}

impl Drop for PageServer {
    fn drop(&mut self) {
        self.0.state().is_closed = true;
    }
}

impl Session {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn accept(self: Arc<Self>) {
        while !self.state().is_closed {
            let Some(link) = self.shared.channels.accept(Channel::Pages, STEP) else { continue };
            if self.state().is_closed {
                // It may belong to the next migration.
                return self.shared.channels.add(Channel::Pages, link);
            }
            let session = Arc::clone(&self);
            let spawned = std::thread::Builder::new().name("page server".into()).spawn(move || {
                session.state().connections += 1;
                if let Err(error) = session.respond(link) {
                    tracing::info!(%error, "a connection for pages has closed");
                }
                session.state().connections -= 1;
            });
            if let Err(error) = spawned {
                tracing::warn!(%error, "can't serve a connection for pages");
            }
        }
    }

    fn respond(&self, link: LinkEnd) -> io::Result<()> {
        let mut connection = Connection::new(link.server(), self.epoch, IDLE_TIMEOUT)?;
        let mut limit = self.bandwidth;
        loop {
            let request = connection.receive_request()?;
            if let Some(limit) = limit.take_if(|_| matches!(request, Request::Background(_))) {
                connection.limit_rate(limit)?;
            }
            connection.respond(request, |pages| self.read(request, pages))?;
            let mut state = self.state();
            state.sent.bytes += request.bytes() as u64;
            state.sent.faults += u64::from(matches!(request, Request::Fault(_)));
            if request == Request::Complete {
                state.is_complete = true;
                self.completed.notify_all();
                return Ok(());
            }
        }
    }

    /// Reads the pages of a request. Returns false to refuse it.
    fn read(&self, request: Request, buffer: &mut [u8]) -> bool {
        let Some(pages) = request.pages() else { return !self.state().is_closed };
        let read = self.store.get().map(|store| store.read(pages, buffer));
        // After an abort the processes run again, so their memory is no longer that of the pause.
        let is_open = !self.state().is_closed;
        if let (true, Some(Err(error))) = (is_open, &read) {
            tracing::error!(%error, "can't read pages that the target needs");
        }
        is_open && matches!(read, Some(Ok(())))
    }
}
