//! The inputs and outputs of a [`Machine`](crate::Machine).

use std::fmt::Debug;

use crate::state::{State, Termination, Version};
use crate::store_view::StoreView;

/// A job's definition, of which the machine needs to know little.
pub trait Definition: Clone + Debug {
    /// How a run has ended.
    type Exit: Clone + Debug;
    /// The reason why an effect has failed.
    type Error: Clone + Debug;
    /// The options of one start.
    type Options: Clone + Debug + Default;
    /// A change of the definition.
    type Edit: Debug;

    /// Whether the policy restarts the job after this run, having done so `restarts` times.
    fn restarts_after(&self, end: &End<Self::Exit>, restarts: u32) -> bool;
    /// How long after its exit the job is removed, if it is.
    fn remove_after_ms(&self) -> Option<u64>;
    /// How the job is terminated by default.
    fn termination(&self) -> Termination;
    /// Whether other nodes replace the job without an operator when they can't reach its node.
    fn fails_over(&self) -> bool {
        false
    }
    /// Makes a change.
    fn apply(&mut self, edit: Self::Edit);
}

/// The end of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End<X> {
    /// The exit status.
    pub exit: X,
    /// How long ago the run ended when it was reported.
    pub age_ms: u64,
    /// How long it has lasted.
    pub ran_ms: u64,
    /// Whether the machine's shutdown ended it.
    pub is_shutdown: bool,
    /// Whether its shim delivers the job's last data until [`Event::Settled`], which may take minutes.
    pub is_delivering: bool,
}

/// Pairs a request with its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(crate) u64);

/// A change that an operator or another subsystem asks for.
#[derive(Debug)]
pub enum Request<D: Definition> {
    /// Starts the job unless it runs. The reply comes once its program has been executed.
    Start(D::Options),
    /// Terminates the job and starts it again. It keeps its claim in between.
    Restart(Termination),
    /// Terminates the job. The reply comes once its claim is released.
    Stop(Termination),
    /// Suspends the restart policy, because the caller is about to send a fatal signal.
    ExpectExit,
    /// Undoes [`Request::ExpectExit`] if the job still runs.
    Resume,
    /// Turns a stopped job into one that has merely exited, which frees its addresses.
    Unreserve,
    /// Changes the definition. The job's processes are not affected.
    Redefine(D::Edit, Durability),
    /// Deletes a job that has exited.
    Remove,
    /// Reserves the job for an operation, until [`Event::Finished`].
    Begin(Operation),
}

/// How far a change gets before it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// It is on the node's disk. The store follows when it can.
    Disk,
    /// It is in the store too.
    Store,
}

/// Work on a job that the machine doesn't conduct. There is at most one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// A live migration or a checkpoint.
    Migration,
    /// The offer of a job that doesn't run to another node.
    Relocation,
    /// A change of the job's processes or volumes together with its definition.
    Update,
    /// The replacement of a job that this node can't start. The job counts as lost meanwhile, and the node takes it back
    /// if that fails. It needs no disk.
    Handover,
}

/// The reason why a request has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal<E> {
    /// The job runs.
    Running,
    /// The job doesn't run.
    NotRunning,
    /// The job waits to be restarted.
    Restarting,
    /// The job has exited, and [delivers](crate::Machine::is_delivering) its last data.
    Delivering,
    /// The job is being stopped, or was stopped before it could start.
    Stopping,
    /// The job is migrating.
    Migrating,
    /// The job's start, the end of its last run or another request takes too long.
    Busy,
    /// It is not known yet which node holds the job.
    Undecided,
    /// See [`State::is_retired`].
    Retired,
    /// Another node holds the job.
    Left,
    /// The job is being removed.
    Removed,
    /// An effect has failed.
    Failed(E),
    /// The node has accepted the change, and keeps trying to record it in the store.
    Unrecorded(E),
}

/// An observation.
#[derive(Debug)]
pub enum Event<D: Definition> {
    /// The job's processes run on this node, under this epoch.
    Running(u64),
    /// The job's shim sends or receives the job, or keeps only its sockets.
    Migrating,
    /// The job is offered with this state to the shim that has kept its sockets.
    Returning(State),
    /// The job's processes have exited, or its shim has died.
    Ended(End<D::Exit>),
    /// The job's program could not be executed.
    NotExecuted(End<D::Exit>, D::Error),
    /// Nothing is left of the run that has ended.
    Settled,
    /// The job has migrated away, or has not arrived.
    Left,
    /// Another instance may have the job's addresses, so this run must neither keep a claim nor be restarted.
    Disowned,
    /// The job's records may have changed.
    StoreChanged,
    /// The [`Operation`] is over, whatever its result.
    Finished,
}

/// One step for the driver. Each can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Write the state and the definition to the disk, durably.
    Save,
    /// Read the job's records. Returns [`Outcome::Stored`].
    Read,
    /// Publish this version, if the records are as they were last read or written. Returns [`Outcome::Stored`].
    Write(Write, Version),
    /// Bring the job's volumes to this node. Then, as for [`Effect::Write`], claim them with its name and addresses.
    /// Returns [`Outcome::Ready`].
    Claim(Version),
    /// As [`Effect::Claim`] without the store, for a job that still has its claim and its volumes.
    Prepare,
    /// Start the job's shim.
    Launch(Cause),
    /// Send a signal to the job.
    Signal(Signal),
    /// Make the job's processes stop using its addresses.
    CutOff,
    /// Delete the volumes that the job owns, and that no other job uses.
    DeleteVolumes,
    /// Delete the job's directory, durably.
    DeleteDirectory,
}

/// The change that accompanies the publication of a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Write {
    /// None.
    Publish,
    /// The claim, if this node has it, gets the version's epoch. Any transfer from the former epoch then fails.
    Fence,
    /// The claim, which is missing or out of date, is written again.
    Reclaim,
    /// The claim is deleted.
    Release,
    /// The manifest is deleted instead.
    Erase,
    /// The manifest becomes a tombstone.
    Bury,
}

/// The reason for a launch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The job is new. After a failure it is removed.
    Run,
    /// The job had exited or was stopped. After a failure it is so again.
    Start,
    /// The job is restarted. A failure counts as a run.
    Restart,
}

/// A step of a termination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// The signal that asks the job to exit.
    Stop(i32),
    /// SIGKILL.
    Kill,
}

/// The result of an effect that has succeeded.
#[derive(Debug)]
pub enum Outcome<D> {
    /// It returns nothing.
    Done,
    /// The job's records now.
    Stored(StoreView),
    /// The job can be launched with this definition, in which its volumes are resolved.
    Ready(D, Option<StoreView>),
}

/// The reason why an effect has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure<E> {
    /// The job's records have changed since they were read.
    Conflict,
    /// The store has failed. A write may have been applied, or may still be.
    Store(E),
    /// Another cause.
    Other(E),
}
