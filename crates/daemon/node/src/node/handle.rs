//! The way to a job's driver: its one queue, and the status that it publishes.

use std::time::Duration;

use api::{ApiError, ErrorKind};
use lifecycle::{Durability, Machine, Operation, Progress, Refusal, State};
use tokio::sync::{mpsc, oneshot, watch};

use super::description::{Description, Edit};
use super::phase::{Detail, PhaseCell};
use crate::task::boxed;

pub type Request = lifecycle::Request<Description>;
pub type Event = lifecycle::Event<Description>;
pub type Reply = Result<Option<Reservation>, Refusal<ApiError>>;

/// A message to a driver.
#[derive(Debug)]
pub enum Input {
    Request(Request, oneshot::Sender<Reply>),
    /// The sender is notified once the status, and the phase of the event's run, reflect the event.
    Event(Event, Option<Box<(PhaseCell, Detail)>>, oneshot::Sender<()>),
}

/// The state of a job's machine. See the methods of [`Machine`].
#[derive(Debug, Clone)]
pub struct Status {
    pub state: State,
    pub progress: Progress,
    pub description: Description,
    pub operation: Option<Operation>,
    pub restart_at_ms: Option<u64>,
    pub start_error: Option<ApiError>,
    pub registered_in: u64,
    pub has_exited: bool,
    pub is_released: bool,
    pub is_delivering: bool,
    pub awaits_shim: bool,
}

impl Status {
    pub fn of(machine: &Machine<Description>) -> Status {
        Status {
            state: *machine.state(),
            progress: machine.progress(),
            description: machine.definition().clone(),
            operation: machine.operation(),
            restart_at_ms: machine.restart_at_ms(),
            start_error: machine.start_error().cloned(),
            registered_in: machine.registered_in(),
            has_exited: machine.exit().is_some(),
            is_released: machine.is_released(),
            is_delivering: machine.is_delivering(),
            awaits_shim: machine.awaits_shim(),
        }
    }
}

/// Reserves a job for an [`Operation`] until this is dropped.
#[derive(Debug)]
pub struct Reservation(pub JobHandle);

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.notify(Event::Finished);
    }
}

/// The way to a job's driver. All runs of the job on this node share it.
#[derive(Debug, Clone)]
pub struct JobHandle {
    node: String,
    inputs: mpsc::UnboundedSender<Input>,
    status: watch::Receiver<Status>,
}

impl JobHandle {
    /// A handle, and the driver's ends of it.
    pub fn new(node: &str, status: Status) -> (JobHandle, mpsc::UnboundedReceiver<Input>, watch::Sender<Status>) {
        let ((inputs, queue), (publisher, status)) = (mpsc::unbounded_channel(), watch::channel(status));
        (JobHandle { node: node.to_owned(), inputs, status }, queue, publisher)
    }

    /// The latest status. It blocks the driver while it is borrowed, so don't borrow it twice.
    pub fn status(&self) -> watch::Ref<'_, Status> {
        self.status.borrow()
    }

    pub fn state(&self) -> State {
        self.status().state
    }

    pub fn description(&self) -> Description {
        self.status().description.clone()
    }

    /// Waits until the status satisfies a condition; `false` if the job leaves first, or after `limit`.
    pub async fn wait(&self, limit: Duration, until: impl FnMut(&Status) -> bool) -> bool {
        tokio::time::timeout(limit, self.status.clone().wait_for(until)).await.is_ok_and(|found| found.is_ok())
    }

    /// Waits until nothing is left of the job on this node.
    #[boxed]
    pub async fn closed(&self) {
        self.inputs.closed().await;
    }

    /// Reports an event.
    pub fn notify(&self, event: Event) {
        // A job that has left needs no events.
        let _ = self.inputs.send(Input::Event(event, None, oneshot::channel().0));
    }

    /// Reports an event, and waits until the status reflects it.
    #[boxed]
    pub async fn report(&self, event: Event) {
        let (sender, handled) = oneshot::channel();
        drop(self.inputs.send(Input::Event(event, None, sender)));
        let _ = handled.await;
    }

    /// The driver derives the run's phase before it replies to the requests that have waited for the event.
    pub(super) async fn report_for_run(&self, event: Event, run: &PhaseCell, detail: Detail) {
        let (sender, handled) = oneshot::channel();
        drop(self.inputs.send(Input::Event(event, Some(Box::new((run.clone(), detail.clone()))), sender)));
        if handled.await.is_err() {
            run.derive(Progress::Left, detail);
        }
    }

    /// Queues a request at once, and returns its reply. The job is to be `done`, such as "stopped".
    pub fn request(
        &self,
        request: Request,
        done: &'static str,
    ) -> impl Future<Output = Result<Option<Reservation>, ApiError>> + use<> {
        let ((sender, reply), handle) = (oneshot::channel(), self.clone());
        drop(self.inputs.send(Input::Request(request, sender)));
        async move { reply.await.unwrap_or(Err(handle.absence())).map_err(|refusal| handle.explain(refusal, done)) }
    }

    /// Changes the job's description.
    ///
    /// # Errors
    /// If the change can't be saved, or the job's state doesn't allow it.
    pub async fn redefine(
        &self,
        durability: Durability,
        edit: impl FnOnce(&mut Description) + Send + 'static,
    ) -> Result<(), ApiError> {
        self.request(Request::Redefine(Edit(Box::new(edit)), durability), "updated").await.map(drop)
    }

    fn absence(&self) -> Refusal<ApiError> {
        if self.state().version.intent == lifecycle::Intent::Remove { Refusal::Removed } else { Refusal::Left }
    }

    fn explain(&self, refusal: Refusal<ApiError>, done: &str) -> ApiError {
        use ErrorKind::{Conflict, NotFound, Unavailable};
        let (description, node) = (self.description(), &self.node);
        let (job, name, id) = (description.label(), &description.name, description.id.short());
        let stop_first = || match done {
            "removed" => format!("stop it first: migd stop {name}; or kill and remove it: migd rm -f {name}"),
            _ => format!("stop it first: migd stop {name}"),
        };
        let (kind, message, hint) = match refusal {
            Refusal::Failed(error) => return error,
            Refusal::Unrecorded(error) => {
                let message = format!(
                    "job {job} is being {done} on node {node}, which keeps trying to record that: {}",
                    error.message
                );
                return ApiError { kind: Unavailable, message, ..error };
            }
            Refusal::Running => (Conflict, format!("job {job} is still running"), stop_first()),
            Refusal::Restarting => (Conflict, format!("job {job} waits to be restarted"), stop_first()),
            Refusal::Delivering => (
                Conflict,
                format!("job {job} has exited, but node {node} is still delivering the data that it has sent"),
                format!("repeat the command later; or, to discard that data: migd rm -f {name}"),
            ),
            Refusal::NotRunning => (Conflict, format!("job {job} has exited"), format!("start it: migd start {name}")),
            Refusal::Stopping => (
                Conflict,
                format!("job {job} on node {node} is being stopped"),
                format!("to wait for that: migd wait {name}"),
            ),
            Refusal::Migrating => (
                Conflict,
                format!("job {job} can't be {done} while it is migrating"),
                format!("wait for the migration, or abort it: migd move --cancel {name}"),
            ),
            Refusal::Busy => (
                Conflict,
                format!("job {job} can't be {done}: node {node} has not finished its last operation on it"),
                format!("repeat the command; if it fails again: migd doctor {node}"),
            ),
            Refusal::Undecided => (
                Unavailable,
                format!("job {job} can't be {done}: node {node} can't tell yet whether another node has it"),
                "`migd nodes` shows the nodes that are down; bring them back, or use `migd node forget`".to_owned(),
            ),
            Refusal::Retired => (
                Conflict,
                format!("job {job} can't be {done}: it was replaced or removed while node {node} counted as lost"),
                format!("to delete its log: migd rm -f {id}"),
            ),
            Refusal::Left => {
                (Conflict, format!("job {job} has just left node {node}"), "repeat the command".to_owned())
            }
            Refusal::Removed => (NotFound, format!("job {job} was removed"), "`migd ps -a` lists the jobs".to_owned()),
        };
        ApiError::new(kind, message).hint(hint)
    }
}
