//! A job's definition, its directory and its shim.

use lifecycle::{Cause, End, State, Termination};

pub type JobId = usize;
pub type NodeId = usize;
pub type Error = &'static str;

pub const TERMINATION: Termination = Termination { signal: 15, timeout_ms: 2000 };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Definition {
    pub name: u8,
    pub policy: Policy,
    /// `--rm`.
    pub is_temporary: bool,
    /// `--failover auto`.
    pub fails_over: bool,
    /// The volume that the job owns. It has the ID of the first job, and passes to each replacement.
    pub volume: JobId,
    /// Another job's volume.
    pub borrows: Option<JobId>,
    pub replaces: Option<JobId>,
    /// The [`Edit::bit`] of each change.
    pub edits: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    No,
    OnFailure,
    UnlessStopped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edit {
    pub bit: u64,
    pub policy: Option<Policy>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Success,
    Failure,
    Lost,
}

impl Exit {
    pub fn end(self) -> End<Exit> {
        End { exit: self, age_ms: 0, ran_ms: 1000, is_shutdown: false, is_delivering: self == Exit::Success }
    }
}

impl Definition {
    pub fn mounts(&self, volume: JobId) -> bool {
        self.volume == volume || self.borrows == Some(volume)
    }
}

impl lifecycle::Definition for Definition {
    type Exit = Exit;
    type Error = Error;
    type Options = ();
    type Edit = Edit;

    fn restarts_after(&self, end: &End<Exit>, restarts: u32) -> bool {
        match self.policy {
            Policy::No => false,
            Policy::OnFailure => end.exit != Exit::Success && restarts < 3,
            Policy::UnlessStopped => true,
        }
    }

    fn remove_after_ms(&self) -> Option<u64> {
        self.is_temporary.then_some(1000)
    }

    fn fails_over(&self) -> bool {
        self.fails_over
    }

    fn termination(&self) -> Termination {
        TERMINATION
    }

    fn apply(&mut self, edit: Edit) {
        self.edits |= edit.bit;
        self.policy = edit.policy.unwrap_or(self.policy);
    }
}

/// A complete directory. The next daemon deletes an incomplete one.
#[derive(Debug, Clone, Copy)]
pub struct Directory {
    pub state: State,
    pub definition: Definition,
    pub exit: Option<Exit>,
}

#[derive(Debug, Clone, Copy)]
pub struct Shim {
    pub phase: Phase,
    pub epoch: u64,
    /// Whether the job has got a signal that makes it exit.
    pub is_dying: bool,
    pub is_cut_off: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// With the end of the last run.
    Starting(Cause, Option<Exit>),
    Running,
    /// The job runs while its memory is copied.
    Sending,
    Paused,
    Receiving,
}

impl Shim {
    pub fn new(phase: Phase, epoch: u64) -> Shim {
        Shim { phase, epoch, is_dying: false, is_cut_off: false }
    }

    pub fn runs(self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Sending)
    }
}
