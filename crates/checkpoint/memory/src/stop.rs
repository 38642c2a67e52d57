//! The callbacks with which the tracker briefly stops a process or its threads.

use std::any::Any;
use std::{fmt, io};

/// Stops all threads that use a process's memory.
#[derive(Default)]
pub struct StopProcess {
    stop: Option<Box<Stop>>,
    await_reads: Option<Box<AwaitReads>>,
}

type Stop = dyn Fn(u32) -> io::Result<Box<dyn Any>>;
type AwaitReads = dyn Fn(u32) -> io::Result<()>;

impl StopProcess {
    /// `stop` takes a job PID, and returns a guard that keeps the process stopped until it is dropped.
    pub fn new(stop: impl Fn(u32) -> io::Result<Box<dyn Any>> + 'static) -> StopProcess {
        StopProcess { stop: Some(Box::new(stop)), await_reads: None }
    }

    /// Adds a callback that returns once the reads of files that a process has begun are complete. With it, `stop` must
    /// allow [`crate::tracker::Inject`] while its guard exists.
    pub fn awaiting_reads(self, await_reads: impl Fn(u32) -> io::Result<()> + 'static) -> StopProcess {
        StopProcess { await_reads: Some(Box::new(await_reads)), ..self }
    }

    /// Whether both callbacks are set. Otherwise mappings are registered while their process runs, and users of
    /// `O_DIRECT` aren't tracked.
    pub fn is_complete(&self) -> bool {
        self.await_reads.is_some()
    }

    pub fn await_reads(&self, process: u32) -> io::Result<()> {
        self.await_reads.as_ref().map_or(Ok(()), |await_reads| await_reads(process))
    }

    /// Stops a process for registering its mappings, if the callbacks are [complete](StopProcess::is_complete).
    pub fn hold(&self, process: u32) -> io::Result<Option<Box<dyn Any>>> {
        self.is_complete().then(|| self.stop(process)).transpose()
    }

    pub fn stop(&self, process: u32) -> io::Result<Box<dyn Any>> {
        match &self.stop {
            Some(stop) => stop(process),
            None => Err(io::Error::new(io::ErrorKind::Unsupported, "no callback for stopping a process was set")),
        }
    }
}

impl fmt::Debug for StopProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StopProcess").field(&self.stop.is_some()).finish()
    }
}
