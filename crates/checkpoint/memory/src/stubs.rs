//! The interface through which the filler runs syscalls in the target's stubs.

use std::io;
use std::os::fd::BorrowedFd;

use sys::Pid;

/// Runs system calls inside stubs.
pub trait Stubs {
    /// The host PID of the stub for this job PID.
    fn pid(&self, process: u32) -> Option<Pid>;

    /// Runs the calls in order, continuing after failures, and returns their results (`-errno` for a failure).
    ///
    /// # Errors
    /// The stub can't run calls.
    fn run(&mut self, process: u32, batch: &Batch) -> io::Result<Vec<i64>>;

    /// Duplicates one of the caller's fds into the stub, and returns the new fd number. The filler closes it in the
    /// next batch.
    ///
    /// # Errors
    /// The stub can't receive the fd.
    fn import(&mut self, process: u32, descriptor: BorrowedFd<'_>) -> io::Result<u64>;
}

/// System calls to be run in a row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    /// The calls.
    pub calls: Vec<Call>,
    /// Bytes that arguments point to; [`Argument::Data`] is an offset in here.
    pub data: Vec<u8>,
}

/// The maximum number of calls in a batch from the filler.
pub const MAX_CALLS: usize = 128;
/// The maximum size of [`Batch::data`] from the filler, in bytes.
pub const MAX_DATA: usize = 16 << 10;

/// One system call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// Its number on x86-64.
    pub number: i64,
    /// Its arguments.
    pub arguments: [Argument; 6],
}

/// An argument of a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Argument {
    /// A number.
    Value(u64),
    /// The return value of the call with this index in the batch.
    Result(usize),
    /// The address in the stub of this offset in [`Batch::data`].
    Data(usize),
}

/// How a call's result is checked.
#[derive(Debug, Clone)]
enum Check {
    /// A failure aborts the migration, with this description.
    Succeeds(String),
    /// The call must return this value.
    Returns(u64, String),
    /// A failure is ignored.
    Any,
}

/// Collects calls and runs them in batches of a bounded size.
pub(crate) struct Script<'a> {
    stubs: &'a mut dyn Stubs,
    process: u32,
    batch: Batch,
    checks: Vec<Check>,
    /// A descriptor that calls of later batches may use too.
    pub open_file: Option<Argument>,
}

impl<'a> Script<'a> {
    pub fn new(stubs: &'a mut dyn Stubs, process: u32) -> Script<'a> {
        Script { stubs, process, batch: Batch::default(), checks: Vec::new(), open_file: None }
    }

    /// Ensures that a group of dependent calls fits into the current batch, by running the batch if necessary.
    pub fn begin(&mut self, calls: usize, data: usize) -> io::Result<()> {
        if self.batch.calls.len() + calls > MAX_CALLS || self.batch.data.len() + data > MAX_DATA {
            self.run()?;
        }
        Ok(())
    }

    /// Appends a call that must succeed. `what` describes it in the error.
    pub fn call(&mut self, number: i64, arguments: [Argument; 6], what: impl Into<String>) -> Argument {
        self.push(number, arguments, Check::Succeeds(what.into()))
    }

    /// Appends a call that must return `expected`.
    pub fn call_expecting(&mut self, number: i64, arguments: [Argument; 6], expected: u64, what: impl Into<String>) {
        self.push(number, arguments, Check::Returns(expected, what.into()));
    }

    /// Appends a call that may fail.
    pub fn attempt(&mut self, number: i64, arguments: [Argument; 6]) -> Argument {
        self.push(number, arguments, Check::Any)
    }

    /// Adds a NUL-terminated string to the batch's data.
    pub fn string(&mut self, bytes: &[u8]) -> Argument {
        let at = self.batch.data.len();
        self.batch.data.extend_from_slice(bytes);
        self.batch.data.push(0);
        Argument::Data(at)
    }

    /// Duplicates a descriptor into the stub; see [`Stubs::import`].
    pub fn import(&mut self, descriptor: BorrowedFd<'_>) -> io::Result<Argument> {
        Ok(Argument::Value(self.stubs.import(self.process, descriptor)?))
    }

    /// Runs the pending calls.
    pub fn run(&mut self) -> io::Result<()> {
        if self.batch.calls.is_empty() {
            return Ok(());
        }
        let results = self.stubs.run(self.process, &self.batch)?;
        for (check, result) in self.checks.iter().zip(&results) {
            let failed = match check {
                Check::Succeeds(what) => (*result < 0).then_some(what),
                Check::Returns(expected, what) => (u64::try_from(*result) != Ok(*expected)).then_some(what),
                Check::Any => None,
            };
            if let Some(what) = failed {
                let error = match i32::try_from(-result) {
                    Ok(code) if code > 0 => io::Error::from_raw_os_error(code),
                    _ => io::Error::other(format!("unexpected result {result:x}")),
                };
                return Err(io::Error::new(error.kind(), format!("process {}: {what}: {error}", self.process)));
            }
        }
        if results.len() < self.checks.len() {
            return Err(io::Error::other(format!("process {}: its stub didn't complete the batch", self.process)));
        }
        if let Some(Argument::Result(call)) = self.open_file {
            self.open_file = Some(Argument::Value(results[call].cast_unsigned()));
        }
        self.batch = Batch::default();
        self.checks.clear();
        Ok(())
    }

    fn push(&mut self, number: i64, arguments: [Argument; 6], check: Check) -> Argument {
        self.batch.calls.push(Call { number, arguments });
        self.checks.push(check);
        Argument::Result(self.batch.calls.len() - 1)
    }
}
