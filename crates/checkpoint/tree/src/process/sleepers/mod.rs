//! Dumps sleeping threads before the pause.
//!
//! A *sleeper* is a thread that waits for a futex. It is dumped before the first round, and sent back into its wait
//! under `PTRACE_SYSCALL`. If it wakes up, it is detached, and the pause dumps it like any other thread. Otherwise the
//! pause neither stops nor dumps it, and the final image only lists its TID.
//!
//! The early image stays valid because the thread can't run unreported, and because the pause compares the attributes
//! that other threads can change (`attributes`). Any difference means a full dump.
//!
//! The sleepers have a `tracer` thread of their own, so that a wake-up doesn't wait for the copying of memory. It
//! coordinates with freezes through [`checkpoint_sandbox::threads::watched`]. The target's side is `restore::sleepers`.

mod attributes;
mod tracer;

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use checkpoint_model::deadline::Deadline;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::EarlyThreadImages;
use checkpoint_model::image::thread_settings::ThreadSettings;
use checkpoint_sandbox::freeze::exec_guard::ExecGuard;
use checkpoint_sandbox::view::SandboxView;
use sys::Pid;
use sys::inject::Region;

use super::state::seccomp::Filters;
use tracer::{Dumped, Tracer};

/// The longest time for which a sleeper that has woken up waits to be detached.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

type Request = Box<dyn FnOnce(&mut Tracer) + Send>;

/// The sleepers of a job. Dropping this value detaches them.
#[derive(Debug)]
pub(crate) struct Sleepers {
    tracer: Option<(Sender<Request>, JoinHandle<()>)>,
    filters: Option<Filters>,
}

impl Sleepers {
    /// Dumps those of these threads that still sleep. Each entry is a PID with its TIDs.
    pub fn dump_early(inside: &SandboxView, idle: Vec<(u32, Vec<u32>)>) -> Result<Sleepers> {
        let _share = inside.tracers.share();
        inside.watched.lock().is_recalled = false;
        let _guard = ExecGuard::start(inside)?;
        let (inside, (requests, received)) = (inside.clone(), mpsc::channel::<Request>());
        let serve = move || {
            let mut tracer = Tracer::new(inside);
            loop {
                match received.recv_timeout(POLL_INTERVAL) {
                    Ok(request) => request(&mut tracer),
                    Err(RecvTimeoutError::Timeout) => tracer.handle_wakeups(),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        };
        let thread = std::thread::Builder::new().name("sleepers".into()).spawn(serve).map_err(failed)?;
        let mut sleepers = Sleepers { tracer: Some((requests, thread)), filters: None };
        sleepers.call(move |tracer| idle.iter().for_each(|(process, threads)| tracer.watch(*process, threads)))?;
        sleepers.call(Tracer::detach_others)?;
        sleepers.filters = sleepers.call(|tracer| tracer.filters.take())?;
        Ok(sleepers)
    }

    /// The images of the threads that haven't woken up yet.
    pub fn images(&self) -> Result<Vec<EarlyThreadImages>> {
        self.call(|tracer| tracer.images())
    }

    /// The seccomp filters to which the early images refer. The final image's table must begin with them.
    pub fn filters(&self) -> Option<Filters> {
        self.filters.clone()
    }

    /// Starts looking for changed sleepers, in the background. All other threads must be stopped. With `verifies`,
    /// [`Sleepers::dump_changed`] also dumps the unchanged ones, and fails if one differs from its early image.
    pub fn find_changed(&self, verifies: bool) {
        self.send(Box::new(move |tracer| tracer.stop_changed(verifies)));
    }

    /// Dumps the changed sleepers of a frozen process, whose shared state was read through the thread `first`, which has
    /// the settings `common`.
    pub fn dump_changed(
        &self,
        (process, region): (u32, Region),
        (first, common): (Pid, ThreadSettings),
        filters: &mut Filters,
        deadline: Deadline,
    ) -> Result<Dumped> {
        let mut moved = std::mem::replace(filters, Filters::new(0));
        let dumped;
        (dumped, *filters) = self.call(move |tracer| {
            (tracer.dump_changed((process, region), (first, &common), &mut moved, deadline), moved)
        })?;
        dumped
    }

    fn call<T: Send + 'static>(&self, work: impl FnOnce(&mut Tracer) -> T + Send + 'static) -> Result<T> {
        let (respond, response) = mpsc::channel();
        self.send(Box::new(move |tracer| drop(respond.send(work(tracer)))));
        response.recv().map_err(|_| failed(io::Error::other("their tracer has panicked")))
    }

    /// If the tracer has panicked, the next [`Sleepers::call`] reports that.
    fn send(&self, request: Request) {
        if let Some((requests, _)) = &self.tracer {
            let _ = requests.send(request);
        }
    }
}

impl Drop for Sleepers {
    fn drop(&mut self) {
        if let Some((requests, thread)) = self.tracer.take() {
            drop(requests);
            let _ = thread.join();
        }
    }
}

fn failed(error: io::Error) -> Error {
    Error::system("watching the sleeping threads", error)
}
