//! Registers the shared mappings of each process with a userfaultfd that reports when their page tables are copied or
//! dropped: by fork(2), munmap(2), mremap(2) or madvise(2).
//!
//! The process waits in such a call until its event has been read, so a thread reads them. Private mappings use another
//! userfaultfd, which spares them that wait.

use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;
use std::{io, thread};

use checkpoint_model::ranges::{Span, SpanSet};
use sys::Pid;
use sys::fd::epoll::{Epoll, EventFd, Events, Interest};
use sys::fs::opens::OpenWatcher;
use sys::memory::pagemap::Pagemap;
use sys::memory::uffd::WriteTracker;

/// The epoll token that ends the thread. All others are PIDs.
const STOP: u64 = u64::MAX;

/// The watchers of all processes.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    /// Created, with its thread, for the first watcher.
    listener: Option<Arc<Listener>>,
    /// Outlives the tripwires, which end in the pause, because closing it is slow.
    opens: Option<OpenWatcher>,
}

#[derive(Debug)]
struct Listener {
    epoll: Epoll,
    stop: EventFd,
    watchers: Mutex<HashMap<Pid, Arc<Watcher>>>,
}

/// The userfaultfd for the shared mappings of one address space.
#[derive(Debug)]
pub(super) struct Watcher {
    /// `None` once closed.
    tracker: RwLock<Option<WriteTracker>>,
    pagemap: Mutex<Pagemap>,
    knows_guards: bool,
    /// Incremented before an event is read, and thus before the process continues.
    events: AtomicU64,
}

/// A watcher at a time when its process wasn't in a call that causes an event.
#[derive(Debug, Clone)]
pub(super) struct Watch {
    pub watcher: Arc<Watcher>,
    events: u64,
}

impl Watchers {
    /// Registers these addresses of a process. `None` means that the process has changed them meanwhile, or that they
    /// can't be registered.
    ///
    /// `inject` is as [`crate::tracker::Inject`]. `is_unchanged` checks that the addresses still have the same mappings.
    pub fn watch(
        &mut self,
        pid: Pid,
        addresses: &SpanSet,
        is_stopped: bool,
        inject: &mut dyn FnMut() -> io::Result<Option<OwnedFd>>,
        is_unchanged: &dyn Fn() -> bool,
    ) -> io::Result<Option<Watch>> {
        let Some(listener) = self.listener() else { return Ok(None) };
        let watcher = match listener.find(pid).filter(|watcher| watcher.is_alive()) {
            Some(watcher) => watcher,
            None => match inject()?.and_then(|userfaultfd| listener.add(pid, userfaultfd).ok()) {
                Some(watcher) => watcher,
                None => return Ok(None),
            },
        };
        let watch = Watch { events: watcher.events.load(Ordering::SeqCst), watcher };
        let register = |span: &Span| watch.watcher.with(|tracker| tracker.register(span.start, span.end)).is_ok();
        // Stopping the process completes the calls that began before the registration or before the last event.
        let is_registered = addresses.spans().iter().all(register) && (is_stopped || inject()?.is_some());
        if is_registered && (is_stopped || is_unchanged()) && watch.is_quiet() {
            return Ok(Some(watch));
        }
        // A private mapping may have been registered by mistake, and would pass for tracked.
        watch.watcher.close();
        Ok(None)
    }

    /// The inotify instance for all tripwires, unless the user has too many.
    pub fn opens(&mut self) -> Option<&OpenWatcher> {
        if self.opens.is_none() {
            self.opens = OpenWatcher::new().ok();
        }
        self.opens.as_ref()
    }

    /// Closes the watchers that no [`Watch`] refers to.
    pub fn prune(&mut self) {
        if let Some(listener) = &self.listener {
            let is_unused = |_: &Pid, watcher: &mut Arc<Watcher>| Arc::strong_count(watcher) == 1;
            let unused: Vec<_> = lock(&listener.watchers).extract_if(is_unused).collect();
            unused.iter().for_each(|(_, watcher)| watcher.close());
        }
    }

    fn listener(&mut self) -> Option<&Listener> {
        if self.listener.is_none() {
            self.listener = Listener::start().ok();
        }
        self.listener.as_deref()
    }
}

impl Drop for Watchers {
    fn drop(&mut self) {
        if let Some(listener) = &self.listener {
            listener.close_all();
            listener.stop.signal();
        }
    }
}

impl Listener {
    fn start() -> io::Result<Arc<Listener>> {
        let listener = Arc::new(Listener { epoll: Epoll::new()?, stop: EventFd::new()?, watchers: Mutex::default() });
        listener.epoll.add(listener.stop.as_fd(), STOP, Interest::IN)?;
        let own = Arc::clone(&listener);
        thread::Builder::new().name("mappings".into()).spawn(move || own.run())?;
        Ok(listener)
    }

    fn add(&self, pid: Pid, userfaultfd: OwnedFd) -> io::Result<Arc<Watcher>> {
        let tracker = WriteTracker::with_events(userfaultfd)?;
        let mut pagemap = Pagemap::open(pid)?;
        self.epoll.add(tracker.as_fd(), pid.as_raw().cast_unsigned().into(), Interest::IN)?;
        let watcher = Arc::new(Watcher {
            tracker: RwLock::new(Some(tracker)),
            knows_guards: pagemap.knows_guard_pages(),
            pagemap: Mutex::new(pagemap),
            events: AtomicU64::new(0),
        });
        let replaced = lock(&self.watchers).insert(pid, Arc::clone(&watcher));
        replaced.inspect(|replaced| replaced.close());
        Ok(watcher)
    }

    fn find(&self, pid: Pid) -> Option<Arc<Watcher>> {
        lock(&self.watchers).get(&pid).cloned()
    }

    fn close_all(&self) {
        let all: Vec<_> = lock(&self.watchers).values().cloned().collect();
        all.iter().for_each(|watcher| watcher.close());
    }

    /// Reads events until it is stopped. If that fails, closing the userfaultfd lets the process continue.
    fn run(&self) {
        let mut events = Events::with_capacity(16);
        loop {
            if self.epoll.wait(&mut events, None).is_err() {
                self.close_all();
                thread::sleep(Duration::from_millis(10));
            }
            for event in events.iter() {
                let Ok(pid) = i32::try_from(event.token) else { return };
                let Some(watcher) = self.find(Pid::from_raw(pid)) else { continue };
                watcher.events.fetch_add(1, Ordering::SeqCst);
                if watcher.with(WriteTracker::discard_event).is_err() {
                    watcher.close();
                }
            }
        }
    }
}

impl Watcher {
    pub fn pagemap(&self) -> MutexGuard<'_, Pagemap> {
        lock(&self.pagemap)
    }

    /// Whether the kernel reports guard pages.
    pub fn knows_guards(&self) -> bool {
        self.knows_guards
    }

    /// Write-protects registered addresses, including those without a page.
    pub fn protect(&self, addresses: Span) -> io::Result<()> {
        self.with(|tracker| tracker.protect(addresses.start, addresses.end))
    }

    fn is_alive(&self) -> bool {
        self.with(WriteTracker::is_alive).unwrap_or(false)
    }

    fn with<T>(&self, operation: impl FnOnce(&WriteTracker) -> io::Result<T>) -> io::Result<T> {
        let tracker = self.tracker.read().unwrap_or_else(PoisonError::into_inner);
        operation(tracker.as_ref().ok_or(io::ErrorKind::NotConnected)?)
    }

    fn close(&self) {
        *self.tracker.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl Watch {
    /// Whether the address space still exists, and hasn't had an event.
    pub fn is_quiet(&self) -> bool {
        self.watcher.is_alive() && self.watcher.events.load(Ordering::SeqCst) == self.events
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
