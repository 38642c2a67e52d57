//! Ends the pause of a capture in time, whatever the capture is doing.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Resumes the job.
pub(super) type End = Box<dyn FnOnce() + Send>;

/// See [`Transfer::limit_capture`](super::Transfer::limit_capture). Dropping it stops its timer.
pub(super) struct PauseLimit {
    /// `None` once it has been called.
    end: Arc<Mutex<Option<End>>>,
    _stop: mpsc::Sender<()>,
}

impl PauseLimit {
    pub fn start(limit: Option<Duration>, end: End) -> io::Result<PauseLimit> {
        let (end, (stop, stopped)) = (Arc::new(Mutex::new(Some(end))), mpsc::channel());
        if let Some(limit) = limit {
            let end = Arc::clone(&end);
            std::thread::Builder::new().name("pause-limit".into()).spawn(move || {
                if stopped.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                    call(&end);
                }
            })?;
        }
        Ok(PauseLimit { end, _stop: stop })
    }

    pub fn end(&self) {
        call(&self.end);
    }

    pub fn has_ended(&self) -> bool {
        self.end.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }
}

/// The lock is held during the call, so a capture that has seen the end can't return before its caller learns of it.
fn call(end: &Mutex<Option<End>>) {
    let mut end = end.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(end) = end.take() {
        end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_ends_while_the_capture_is_stuck() {
        let (resume, resumed) = mpsc::channel();
        let limit =
            PauseLimit::start(Some(Duration::from_millis(1)), Box::new(move || resume.send(()).unwrap())).unwrap();
        resumed.recv_timeout(Duration::from_secs(60)).unwrap();
        assert!(limit.has_ended());
    }
}
