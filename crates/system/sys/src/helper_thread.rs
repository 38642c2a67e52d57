//! Runs code in a temporary thread, so that changes to per-thread state such as namespaces don't affect the caller.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};

use crate::errno::check;

/// Runs `work` in a new thread with this name, and waits for it.
///
/// # Errors
/// The error of `work`; also fails if the thread can't be created or panics.
pub fn run<T: Send>(name: &str, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let mut work = Some(work);
    let mut result = None;
    wait_for(name, &mut || result = work.take().map(|work| work()))?;
    result.unwrap_or_else(|| Err(io::Error::other(format!("the thread {name:?} did nothing"))))
}

/// Takes `dyn FnMut` so that the large thread-spawning code exists once, not once per closure type.
fn wait_for(name: &str, work: &mut (dyn FnMut() + Send)) -> io::Result<()> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name(name.into()).spawn_scoped(scope, work)?;
        thread.join().map_err(|_| io::Error::other(format!("the thread {name:?} panicked")))
    })
}

/// Starts a thread with a descriptor table of its own, which has only the standard streams and `kept`. The descriptor is
/// then closed when that thread and those that it starts have exited. `work` must neither use nor own any other.
///
/// # Errors
/// If the thread or its table can't be created.
pub fn spawn_with_own_table(name: &str, kept: OwnedFd, work: impl FnOnce(OwnedFd) + Send + 'static) -> io::Result<()> {
    let (number, (report, result)) = (kept.as_raw_fd(), mpsc::channel());
    let close = |first: i32, last: u32| {
        // SAFETY: the table is unshared first, so the other threads keep their descriptors.
        check(unsafe { libc::close_range(first.cast_unsigned(), last, libc::CLOSE_RANGE_UNSHARE.cast_signed()) })
    };
    thread::Builder::new().name(name.into()).spawn(move || {
        let below = || if number > 3 { close(3, number.cast_unsigned() - 1) } else { Ok(0) };
        let closed = close(number + 1, u32::MAX).and_then(|_| below()).map(drop);
        // SAFETY: `kept` owns this number in the former table only, and stayed open until it was copied.
        let own = closed.is_ok().then(|| unsafe { OwnedFd::from_raw_fd(number) });
        let _ = report.send(closed);
        if let Some(own) = own {
            work(own);
        }
    })?;
    result.recv().map_err(io::Error::other)?
}

type Work = Box<dyn FnOnce() + Send>;

/// A thread that is started before its one task is known. Waking a thread takes a fraction of the time that starting
/// one does, which matters while a job is paused. The default value starts its thread only when it gets the task.
#[derive(Debug, Default)]
pub struct Spare(Option<(Sender<Work>, JoinHandle<()>)>);

impl Spare {
    /// Starts a thread with this name. If that fails, [`Spare::run`] tries again.
    pub fn start(name: &str) -> Spare {
        let (sender, receiver) = mpsc::channel::<Work>();
        let wait = move || receiver.into_iter().for_each(|work| work());
        Spare(thread::Builder::new().name(name.into()).spawn(wait).ok().map(|thread| (sender, thread)))
    }

    /// Whether the thread is waiting for its task.
    pub fn is_started(&self) -> bool {
        self.0.is_some()
    }

    /// Has the waiting thread [prefault](crate::heap::prefault) the memory that its task will allocate.
    pub fn prefault(&self, bytes: usize) {
        let Some((sender, _)) = &self.0 else { return };
        let (done, wait) = mpsc::channel::<()>();
        let _ = sender.send(Box::new(move || {
            crate::heap::prefault(bytes);
            drop(done);
        }));
        let _ = wait.recv();
    }

    /// Runs `work` in the thread, which then exits.
    ///
    /// # Errors
    /// The thread can't be created.
    pub fn run(self, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
        self.run_boxed(Box::new(work))
    }

    /// Like [`Spare::run`], and returns a channel for the result. It is closed without one if `work` panics.
    ///
    /// # Errors
    /// The thread can't be created.
    pub fn call<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<Receiver<T>> {
        let (sender, result) = mpsc::sync_channel(1);
        self.run(move || drop(sender.send(work()))).map(|_| result)
    }

    fn run_boxed(self, work: Work) -> io::Result<JoinHandle<()>> {
        let Some((sender, thread)) = self.0 else { return thread::Builder::new().spawn(work) };
        sender.send(work).map_err(|_| io::Error::other("a spare thread has exited"))?;
        Ok(thread)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spare_runs_its_task_whether_or_not_it_was_started() {
        for spare in [Spare::start("t"), Spare::default()] {
            spare.prefault(1 << 20);
            assert_ne!(spare.call(nix::unistd::gettid).unwrap().recv().unwrap(), nix::unistd::gettid());
        }
    }

    #[test]
    fn results_and_panics_are_returned() {
        let other = run("t", || Ok(nix::unistd::gettid())).unwrap();
        assert_ne!(other, nix::unistd::gettid());
        assert_eq!(run::<()>("t", || Err(io::ErrorKind::NotFound.into())).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(run::<()>("t", || panic!("as a test")).unwrap_err().to_string().contains("panicked"));
    }
}
