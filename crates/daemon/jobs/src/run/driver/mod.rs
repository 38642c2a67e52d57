//! The driver of a job: one task that feeds the job's [`Machine`] and carries out its effects, one at a time.
//!
//! | module | effects |
//! | --- | --- |
//! | [`records`] | reads and writes the job's records in the store |
//! | [`claim`] | gets the job its volumes, name and addresses |
//! | [`shim`] | starts and signals the job's shim |

mod claim;
mod records;
pub mod shim;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, ExitFile, unix_ms};
use daemon_node::node::description::{Description, StartOptions};
use daemon_node::node::files::{self, Saved};
use daemon_node::node::handle::{Input, JobHandle, Reply, Request, Reservation, Status};
use daemon_storage::containers::own_volumes;
use host::paths::JobPaths;
use lifecycle::{Effect, Machine, State, Ticket};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tracing::Instrument;

use crate::context::JobContext;
use crate::recovery::reassigned_addresses;

type Outcome = lifecycle::Outcome<Description>;
type Failure = lifecycle::Failure<ApiError>;

/// A job's driver. It does nothing until its first input.
pub struct Driver {
    inbox: Inbox,
    effects: Effects,
}

impl Driver {
    pub(crate) fn new(node: &Arc<JobContext>, machine: Machine<Description>) -> Driver {
        let (handle, inputs, status) = JobHandle::new(&node.name, Status::of(&machine));
        let id = &machine.definition().id;
        let effects = Effects {
            node: Arc::clone(node),
            handle: handle.clone(),
            paths: node.paths.job(id.as_str()),
            saved: None,
            records: records::Writer::new(*id),
            ready: None,
        };
        let (waiting, clock) = (HashMap::new(), (Instant::now(), unix_ms()));
        Driver { inbox: Inbox { machine, handle, inputs, status, waiting, clock }, effects }
    }

    pub(crate) fn handle(&self) -> JobHandle {
        self.inbox.handle.clone()
    }

    /// Adds the job to the node, and starts the driver's task.
    ///
    /// # Errors
    /// If the node has the job already.
    pub(crate) fn spawn(self) -> Result<JobHandle, ApiError> {
        self.register()?;
        Ok(self.start())
    }

    /// As [`Driver::spawn`] for a job that comes from another node, after writing its directory. `add_files` runs first.
    ///
    /// # Errors
    /// Also if the directory can't be written. Nothing is left behind.
    pub async fn receive(
        node: &Arc<JobContext>,
        Saved { state, description }: Saved,
        add_files: impl FnOnce(&JobPaths) -> std::io::Result<()> + Send + 'static,
    ) -> Result<JobHandle, ApiError> {
        let mut driver = Driver::new(node, Machine::resume(state, description));
        driver.register()?;
        let (step, effects) = (Step::of(&driver.inbox.machine), &mut driver.effects);
        let saved = async {
            effects.on_disk(&step, add_files).await?;
            effects.save(&step).await
        };
        let (saved, handle) = (saved.await, driver.start());
        saved.inspect_err(|_| handle.notify(lifecycle::Event::Left)).map(|()| handle)
    }

    fn register(&self) -> Result<(), ApiError> {
        let (node, description) = (&self.effects.node, self.inbox.machine.definition());
        let message = || format!("job {} is on node {} already", description.label(), node.name);
        let is_new = node.jobs.insert(description.id, self.handle());
        if is_new { Ok(()) } else { Err(ApiError::new(ErrorKind::Conflict, message())) }
    }

    fn start(self) -> JobHandle {
        let (handle, node) = (self.handle(), Arc::clone(&self.effects.node));
        let span = tracing::info_span!("job", job = self.inbox.machine.definition().label());
        node.tasks.spawn("job driver", self.run().instrument(span));
        handle
    }

    async fn run(self) {
        let Driver { mut inbox, mut effects } = self;
        let node = Arc::clone(&effects.node);
        inbox.receive().await;
        loop {
            let effect = inbox.machine.poll_effect(inbox.now_ms());
            if inbox.machine.is_closed() {
                node.jobs.remove(inbox.machine.definition().id);
                // A claim may be left: one that has timed out and arrived after all, or one from a backup.
                if inbox.machine.is_new()
                    || effects.records.seen_from(&node.name).restore > inbox.machine.state().restore
                {
                    node.jobs.request_sweep();
                }
                return inbox.publish();
            }
            inbox.publish();
            let Some(effect) = effect else {
                let left_ms = inbox.machine.poll_timeout().map(|at_ms| at_ms.saturating_sub(inbox.now_ms()));
                // After a timeout the machine is polled all the same.
                let _ =
                    tokio::time::timeout(left_ms.map_or(Duration::MAX, Duration::from_millis), inbox.receive()).await;
                continue;
            };
            let step = Step::of(&inbox.machine);
            let mut turn = None;
            while matches!(effect, Effect::Read | Effect::Write(..)) && turn.is_none() && !inbox.machine.is_awaited() {
                tokio::select! {
                    permit = node.jobs.background_turn() => turn = Some(permit),
                    () = inbox.receive() => {}
                }
            }
            let mut performing = Box::pin(effects.perform(effect, &step));
            let outcome = loop {
                tokio::select! {
                    outcome = &mut performing => break outcome,
                    () = inbox.receive() => {}
                }
            };
            match &outcome {
                Err(Failure::Other(error)) => {
                    tracing::warn!(?effect, error = error.full_message(), "a step has failed")
                }
                outcome => tracing::debug!(?effect, failure = ?outcome.as_ref().err(), "step"),
            }
            inbox.machine.handle_outcome(outcome, inbox.now_ms());
        }
    }
}

/// The machine with its inputs and outputs.
struct Inbox {
    machine: Machine<Description>,
    handle: JobHandle,
    inputs: mpsc::UnboundedReceiver<Input>,
    status: watch::Sender<Status>,
    /// The clients of the open requests, and whether each gets a [`Reservation`].
    waiting: HashMap<Ticket, (oneshot::Sender<Reply>, bool)>,
    /// One moment on both clocks, so that a jump of the wall clock moves no deadline.
    clock: (Instant, u64),
}

impl Inbox {
    fn now_ms(&self) -> u64 {
        self.clock.1.saturating_add(u64::try_from(self.clock.0.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Hands the next input to the machine. Cancel-safe.
    async fn receive(&mut self) {
        match self.inputs.recv().await.expect("the inbox has a sender itself") {
            Input::Request(request, client) => {
                let reserves = matches!(request, Request::Begin(_));
                let ticket = self.machine.handle_request(request, self.now_ms());
                self.waiting.insert(ticket, (client, reserves));
            }
            Input::Event(event, run, handled) => {
                self.machine.handle_event(event, self.now_ms());
                if let Some((run, detail)) = run.map(|run| *run) {
                    run.derive(self.machine.progress(), detail);
                }
                self.publish();
                let _ = handled.send(());
            }
        }
    }

    fn publish(&mut self) {
        self.status.send_replace(Status::of(&self.machine));
        while let Some((ticket, reply)) = self.machine.poll_reply() {
            if let Some((client, reserves)) = self.waiting.remove(&ticket) {
                // If the client is gone, this drops the reservation.
                let _ = client.send(reply.map(|()| reserves.then(|| Reservation(self.handle.clone()))));
            }
        }
    }
}

/// The machine's data at the beginning of an effect.
struct Step {
    state: State,
    description: Description,
    options: StartOptions,
    exit: Option<ExitFile>,
    is_new: bool,
    may_have_left: bool,
}

impl Step {
    fn of(machine: &Machine<Description>) -> Step {
        Step {
            state: *machine.state(),
            description: machine.definition().clone(),
            options: machine.start_options().clone(),
            exit: machine.exit().cloned(),
            is_new: machine.is_new(),
            may_have_left: machine.may_have_left(),
        }
    }
}

/// The resources with which effects are carried out.
struct Effects {
    node: Arc<JobContext>,
    handle: JobHandle,
    paths: JobPaths,
    /// The content of the job's directory, if this driver has written it.
    saved: Option<Saved>,
    records: records::Writer,
    /// The resources that the next launch needs.
    ready: Option<claim::Ready>,
}

impl Effects {
    async fn perform(&mut self, effect: Effect, step: &Step) -> Result<Outcome, Failure> {
        let (node, id) = (Arc::clone(&self.node), &step.description.id);
        let ready = self.ready.take();
        let done = match effect {
            Effect::Read => return self.records.read(&node, step).await.map(Outcome::Stored).map_err(Failure::Store),
            Effect::Write(write, version) => {
                return self.records.write(&node, step, write, version).await.map(Outcome::Stored);
            }
            Effect::Claim(version) => {
                let (description, ready) = claim::claim(&node, &mut self.records, step, version).await?;
                self.ready = Some(ready);
                return Ok(Outcome::Ready(description, Some(self.records.seen_from(&node.name))));
            }
            Effect::Prepare => {
                let (description, ready) = claim::reuse(&node, &self.records, step).await.map_err(Failure::Other)?;
                self.ready = Some(ready);
                return Ok(Outcome::Ready(description, None));
            }
            Effect::Save => self.save(step).await.map(|()| self.ready = ready),
            Effect::Launch(cause) => {
                let claim::Ready { mounts, admission: _admission } = ready.unwrap_or_default();
                shim::start(&node, &self.handle, mounts, Some(cause)).await.map(drop)
            }
            Effect::Signal(signal) => shim::signal(&node.jobs, *id, signal).await,
            Effect::CutOff => {
                if let Some(job) = node.jobs.get(*id) {
                    reassigned_addresses::cut_off(&job, "the job was replaced or removed").await;
                }
                Ok(())
            }
            Effect::DeleteVolumes => own_volumes::remove(&node.storage, id, &self.records.own_volumes(step)).await,
            Effect::DeleteDirectory => self.on_disk(step, files::delete_directory).await.map(|()| {
                node.jobs.set_run(*id, None);
                node.storage.transfers.job_removed.notify_one();
            }),
        };
        done.map(|()| Outcome::Done).map_err(Failure::Other)
    }

    async fn save(&mut self, step: &Step) -> Result<(), ApiError> {
        let (saved, former) = (Saved { state: step.state, description: step.description.clone() }, self.saved.take());
        self.saved = Some(self.on_disk(step, move |paths| saved.write(paths, former.as_ref()).map(|()| saved)).await?);
        Ok(())
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        step: &Step,
        work: impl FnOnce(&JobPaths) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let paths = self.paths.clone();
        tokio::task::spawn_blocking(move || work(&paths)).await.map_err(ApiError::internal)?.map_err(|error| {
            let (node, job) = (&self.node.name, step.description.label());
            ApiError::new(ErrorKind::Unavailable, format!("node {node} can't write the files of job {job}: {error}"))
                .hint(format!("check its disk: migd doctor {node}"))
        })
    }
}
