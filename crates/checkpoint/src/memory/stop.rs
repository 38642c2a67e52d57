//! The callback with which the tracker briefly stops a process.

use std::any::Any;
use std::fmt;
use std::io;

/// Stops all threads that use a process's memory.
#[derive(Default)]
pub struct StopProcess(Option<Box<Stop>>);

type Stop = dyn Fn(u32) -> io::Result<Box<dyn Any>>;

impl StopProcess {
    /// `stop` takes a job PID, and returns a guard that keeps the process stopped until it is dropped.
    pub fn new(stop: impl Fn(u32) -> io::Result<Box<dyn Any>> + 'static) -> StopProcess {
        StopProcess(Some(Box::new(stop)))
    }

    pub(super) fn stop(&self, process: u32) -> io::Result<Box<dyn Any>> {
        match &self.0 {
            Some(stop) => stop(process),
            None => Err(io::Error::new(io::ErrorKind::Unsupported, "no callback for stopping a process was set")),
        }
    }
}

impl fmt::Debug for StopProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StopProcess").field(&self.0.is_some()).finish()
    }
}
