//! One run of a container, which containerd calls a task.
//!
//! To the kubelet it runs from its start. The holder *launches* it in the job, unless the job has it already: then any
//! pod *adopts* it, and only copies its output. Until either is possible, as during a migration, it waits.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use api::added_containers::{ContainerAction, ContainerState, ContainerStatus, join_path};
use api::exec::ExecRequest;
use api::{
    AttachEvent, AttachInput, ClientError, JobState, JobUpdate, JobView, LifecycleRequest, Limits, StopOptions,
    TcpEngine, request,
};
use nix::libc::SIGKILL;
use oci_spec::runtime::LinuxResources;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::cgroups::Cgroups;
use super::definition::{self, Translation};
use super::pod::{POLL_INTERVAL, Pod, View, explain, is_transient};
use super::stdio::{Input, Outputs};
use super::{claims, own_files};

/// The status of a process that was lost with its job.
pub const KILLED: u32 = 128 + SIGKILL as u32;
/// How often the kubelet's ConfigMaps and Secrets are checked for changes.
const PROJECTION_INTERVAL: Duration = Duration::from_secs(1);
/// An observer checks its role after this many intervals in any case, because a daemon may not use its cgroups.
const IDLE_ROUNDS: u32 = 20;

/// How a process has ended.
#[derive(Debug, Clone, Copy)]
pub struct Exit {
    pub status: u32,
    pub at: SystemTime,
}

impl Exit {
    pub fn now(status: u32) -> Exit {
        Exit { status, at: SystemTime::now() }
    }
}

/// The progress of a task.
#[derive(Debug, Clone)]
pub enum Phase {
    Created,
    Waiting,
    /// The job has it.
    Running {
        /// Its selector, with the job's ID.
        selector: String,
        is_adopted: bool,
    },
    Exited(Exit),
}

/// What a task that waits does next.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Launch,
    Adopt,
    Exit(u32),
}

/// See the module documentation.
#[derive(Debug)]
pub struct Container {
    pub pod: Arc<Pod>,
    /// `None` for the sandbox.
    pub name: Option<String>,
    /// containerd's ID.
    id: String,
    translation: Translation,
    resources: Mutex<LinuxResources>,
    pub phase: watch::Sender<Phase>,
    /// Keeps a signal from overtaking a launch.
    turn: Mutex<()>,
}

impl Container {
    pub fn new(pod: Arc<Pod>, name: Option<String>, id: String, translation: Translation) -> Container {
        let resources = Mutex::new(translation.resources.clone());
        Container {
            pod,
            name,
            id,
            translation,
            resources,
            phase: watch::Sender::new(Phase::Created),
            turn: Mutex::default(),
        }
    }

    /// Starts it, or lets it wait. Then call [`Container::supervise`].
    pub async fn start(&self) -> anyhow::Result<()> {
        self.phase.send_replace(Phase::Waiting);
        self.advance().await.inspect_err(|_| drop(self.phase.send_replace(Phase::Created)))
    }

    /// Returns when it has exited. After an OOM kill it first awaits `report_oom`, so that the kubelet sees the reason
    /// together with the exit.
    pub async fn supervise(&self, input: Input, outputs: Outputs, report_oom: impl Future<Output = ()>) {
        let run = async {
            let (selector, is_adopted) = loop {
                if let Phase::Running { selector, is_adopted } = self.phase() {
                    break (selector, is_adopted);
                }
                sleep(POLL_INTERVAL).await;
                if let Err(error) = self.advance().await {
                    log::warn!("can't start {}: {}", self.label(), explain(&error));
                    return Exit::now(128);
                }
            };
            tokio::select! {
                status = self.follow(&selector, is_adopted, input, outputs) => self.conclude(status, report_oom).await,
                () = self.project() => unreachable!("it never returns"),
            }
        };
        let mut phase = self.phase.subscribe();
        tokio::select! {
            exit = run => self.finish(exit),
            _ = async { phase.wait_for(|phase| matches!(phase, Phase::Exited(_))).await.map(drop) } => {}
        }
    }

    /// Sends a signal if the pod is the holder. In another pod the task exits, and the job doesn't notice.
    pub async fn signal(&self, signal: i32) -> Result<(), ClientError> {
        loop {
            let turn = self.turn.lock().await;
            let Phase::Running { selector, .. } = self.phase() else { break };
            match self.pod.view().await {
                Ok(View { job: Some(_), is_holder: true }) => {}
                // If it has just become the holder, the controller removes the job with it.
                Err(error) if self.pod.was_holder() => return Err(error),
                // The kubelet kills what is left in the pod's cgroup. The controller moves the job back, or stops it.
                _ if self.name.is_none() && self.pod.cgroups.as_ref().is_some_and(Cgroups::are_in_use) => {
                    drop(turn);
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                _ => break,
            }
            match self.pod.daemon.call(&request::Kill::new(selector, signal)).await {
                Err(error) if is_transient(&error) => drop(turn),
                // Otherwise it has just exited, which `follow` reports.
                _ => return Ok(()),
            }
            sleep(POLL_INTERVAL).await;
        }
        // A Job must not take this for a success.
        self.finish(Exit::now(128 + signal.unsigned_abs()));
        Ok(())
    }

    /// Applies `new` resources, or else the latest, if the pod is the holder. Returns whether it is.
    pub async fn resize(&self, new: Option<LinuxResources>) -> anyhow::Result<bool> {
        let (_changes, mut resources) = (self.pod.changes.lock().await, self.resources.lock().await);
        if let Some(new) = new {
            *resources = new;
        }
        let (Some(name), true) = (&self.name, self.pod.view().await?.is_holder) else { return Ok(false) };
        if let Some(cgroups) = &self.pod.cgroups {
            cgroups.configure(name, &resources)?;
            cgroups.update_twin()?;
        }
        let (limits, mut changes) = (definition::limits(&resources), JobUpdate::default());
        (changes.memory_bytes, changes.milli_cpus) = (limits.memory_bytes, limits.milli_cpus);
        self.pod.request(LifecycleRequest::Container(name.clone(), ContainerAction::Update(changes))).await?;
        Ok(true)
    }

    /// Frees the writable layer after the exit. If that fails, the next launch or the job's removal does it.
    pub async fn remove(&self) {
        let _changes = self.pod.changes.lock().await;
        if let (Some(name), Ok(View { job: Some(job), is_holder: true })) = (&self.name, self.pod.view().await)
            && self.status_in(&job).is_some_and(|status| !status.state.is_active())
        {
            let _ = self.pod.request(LifecycleRequest::Container(name.clone(), ContainerAction::Remove)).await;
        }
        let Some(cgroups) = &self.pod.cgroups else { return };
        if self.name.is_some() {
            cgroups.remove_container(&self.id);
        } else if let Err(error) = cgroups.remove() {
            log::warn!("can't remove the cgroups of {}: {error:#}", self.label());
        }
    }

    pub fn phase(&self) -> Phase {
        self.phase.borrow().clone()
    }

    /// Its selector in requests, if the job has it.
    pub fn selector(&self) -> anyhow::Result<String> {
        let Phase::Running { selector, .. } = self.phase() else { anyhow::bail!("{} is not running", self.label()) };
        Ok(selector)
    }

    /// Its status in the job.
    pub fn status_in<'a>(&self, job: &'a JobView) -> Option<&'a ContainerStatus> {
        job.containers.iter().find(|status| Some(&status.name) == self.name.as_ref())
    }

    pub fn label(&self) -> String {
        let own = self.name.as_ref().map_or("the sandbox".to_owned(), |name| format!("container {name}"));
        format!("{own} of pod {} on node {}", self.pod.identity.name, self.pod.node)
    }

    fn finish(&self, exit: Exit) {
        self.phase.send_if_modified(|phase| {
            let is_first = !matches!(phase, Phase::Exited(_));
            if is_first {
                *phase = Phase::Exited(exit);
            }
            is_first
        });
    }

    /// Ends the wait, if the job allows that.
    async fn advance(&self) -> anyhow::Result<()> {
        let (_turn, _changes) = (self.turn.lock().await, self.pod.changes.lock().await);
        let (Phase::Waiting, Ok(view)) = (self.phase(), self.pod.view().await) else { return Ok(()) };
        let (id, is_adopted) = match (self.next_step(&view), view.job) {
            (Step::Exit(status), _) => {
                self.finish(Exit::now(status));
                return Ok(());
            }
            (Step::Adopt, Some(job)) => {
                if job.node != self.pod.node {
                    self.lend_cgroup()?;
                }
                (job.id.to_string(), true)
            }
            (Step::Launch, job) => match self.launch(job).await {
                Ok(id) => (id, false),
                // A migration has begun, or the daemon restarts. A container that has started all the same is adopted.
                Err(error)
                    if self.name.is_some()
                        && error.downcast_ref().is_some_and(is_transient)
                        && self.is_busy().await =>
                {
                    return Ok(());
                }
                Err(error) => return Err(error),
            },
            _ => return Ok(()),
        };
        let selector = self.name.as_ref().map_or_else(|| id.clone(), |name| format!("{id}/{name}"));
        self.phase.send_replace(Phase::Running { selector, is_adopted });
        Ok(())
    }

    fn next_step(&self, View { job, is_holder }: &View) -> Step {
        let Some(name) = &self.name else {
            return match job {
                // The job of an earlier sandbox is replaced, because the kubelet takes its containers for dead.
                _ if *is_holder => Step::Launch,
                None => Step::Exit(KILLED),
                Some(job) if matches!(job.state, JobState::Running | JobState::Moving) => Step::Adopt,
                Some(_) => Step::Wait,
            };
        };
        let Some(job) = job.as_ref().filter(|job| job.state != JobState::Exited) else { return Step::Exit(KILLED) };
        match self.pod.identity.finished.get(name) {
            _ if self.status_in(job).is_some_and(|status| status.state == ContainerState::Running) => Step::Adopt,
            Some(status) if !self.pod.has_created_job() => Step::Exit(*status),
            _ if *is_holder && self.pod.local_pid(job).is_some() => Step::Launch,
            _ => Step::Wait,
        }
    }

    /// Whether the job can't take a container now, or has this one already.
    async fn is_busy(&self) -> bool {
        self.pod.view().await.ok().is_none_or(|view| self.next_step(&view) != Step::Launch)
    }

    fn lend_cgroup(&self) -> anyhow::Result<()> {
        let lent = self.pod.cgroups.as_ref().map_or(Ok(()), |cgroups| match &self.name {
            Some(name) => cgroups.lend_container(name, &self.id, &self.translation.resources),
            None => cgroups.lend(),
        });
        lent.with_context(|| format!("can't create the cgroup of {}", self.label()))
    }

    /// Returns the job's ID.
    async fn launch(&self, job: Option<JobView>) -> anyhow::Result<String> {
        let (pod, mut definition) = (&self.pod, self.translation.definition.clone());
        let (Some(name), Some(job)) = (&self.name, &job) else {
            if job.is_some() {
                let options = StopOptions { signal: Some(SIGKILL), ..Default::default() };
                pod.request(LifecycleRequest::Stop(options)).await?;
                pod.daemon.call(&request::Remove::new(pod.job.clone())).await?;
            }
            definition.network.policy = super::policy::of_pod(&pod.identity.uid).await?;
            definition.standby = claims::standby(&pod.volumes)?;
            self.lend_cgroup()?;
            let job = match pod.create_job(definition).await {
                Ok(job) => job,
                Err(error) => {
                    let obstacle = claims::obstacle(&pod.daemon, &pod.volumes, &pod.job).await;
                    return Err(obstacle.map_or(error.into(), anyhow::Error::msg));
                }
            };
            if let Err(error) = pod.volumes.initialize(job.pid.context("the pause container has exited")?).await {
                pod.daemon.call(&request::Kill::new(job.id.to_string(), SIGKILL)).await?;
                return Err(error);
            }
            return Ok(job.id.to_string());
        };
        let can_filter = definition.container.iter().flat_map(|it| it.capabilities).any(|it| it.contains("NET_ADMIN"));
        ensure!(
            !can_filter || job.tcp == Some(TcpEngine::Kernel),
            "{} has NET_ADMIN, but its netfilter rules would not apply to the pod's TCP; create a new pod that has this \
             capability from the start",
            self.label()
        );
        if self.status_in(job).is_some() {
            pod.request(LifecycleRequest::Container(name.clone(), ContainerAction::Remove)).await?;
        }
        if let Some(first) = pod.local_pid(job) {
            own_files::clear_message(first, name).await?;
            own_files::fill_image_volumes(first, name, &self.translation.image_volumes).await?;
            for (target, model) in &self.translation.shared_files {
                own_files::write_shared(first, target, model).await?;
            }
        }
        self.lend_cgroup()?;
        pod.request(LifecycleRequest::AddContainer(Box::new(definition))).await?;
        Ok(job.id.to_string())
    }

    /// Copies its streams until it exits, across migrations and restarts of daemons. Returns its status.
    async fn follow(&self, selector: &str, mut is_adopted: bool, mut input: Input, mut outputs: Outputs) -> u32 {
        loop {
            let attach = async {
                if is_adopted {
                    // The earlier output is in the log of another pod.
                    let request = request::Exec::new(selector.to_owned(), ExecRequest::Console { window: None });
                    let console = self.pod.daemon.call(&request).await?;
                    (outputs.offset, input.offset, is_adopted) = (console.output_bytes, console.input_bytes, false);
                }
                self.relay(selector, &mut input, &mut outputs).await
            };
            match attach.await {
                Ok(status) => return status,
                Err(error) => log::info!("lost the streams of {}: {}", self.label(), explain(&error)),
            }
            sleep(POLL_INTERVAL).await;
            if let Ok(View { job, .. }) = self.pod.view().await {
                let job = job.filter(|job| selector.starts_with(job.id.job.as_str()));
                if job.is_none_or(|job| self.name.is_some() && self.status_in(&job).is_none()) {
                    return KILLED;
                }
            }
        }
    }

    async fn relay(&self, selector: &str, input: &mut Input, outputs: &mut Outputs) -> anyhow::Result<u32> {
        let request = request::Attach::new(selector.to_owned(), outputs.offset, true);
        let (mut receiver, mut sender) = self.pod.daemon.stream(&request).await?.1.split();
        loop {
            let offset = input.offset;
            sender
                .send(&input.pending().map_or(AttachInput::StdinEof, |bytes| AttachInput::Stdin { offset, bytes }))
                .await?;
            loop {
                let event = tokio::select! {
                    event = receiver.receive() => event?.context("the daemon has closed the connection")?,
                    () = input.read() => break,
                };
                match event {
                    AttachEvent::Output(output) => outputs.write(&output).await?,
                    AttachEvent::Accepted { bytes, .. } => input.accept(bytes),
                    AttachEvent::Exited(exit) => return Ok(status_of(exit)),
                    AttachEvent::Failed(error) => return Err(error.into()),
                    AttachEvent::Moved { .. } | AttachEvent::CaughtUp => {}
                }
            }
        }
    }

    /// Collects what the kubelet wants to know about an exit.
    async fn conclude(&self, status: u32, report_oom: impl Future<Output = ()>) -> Exit {
        let exit = Exit::now(status);
        let (Some(name), Ok(View { job: Some(job), .. })) = (&self.name, self.pod.view().await) else { return exit };
        if self.status_in(&job).and_then(|it| it.exit.as_ref()).is_some_and(|it| it.out_of_memory) {
            report_oom.await;
        }
        if let Some((first, to)) = self.pod.local_pid(&job).zip(self.translation.message_file.as_ref())
            && let Err(error) = own_files::copy_message(first, name, to).await
        {
            log::warn!("can't copy the termination message of {}: {error}", self.label());
        }
        exit
    }

    /// While the pod is the holder, gives the job the kubelet's present ConfigMaps, Secrets and tokens. Never returns.
    async fn project(&self) {
        let (name, projections) = (self.name.as_deref().unwrap_or_default(), &self.translation.projections);
        // The kubelet switches this link at each update.
        let versions =
            || Vec::from_iter(projections.values().map(|it| fs::read_link(format!("{}/..data", it.path)).ok()));
        let is_adopted = matches!(self.phase(), Phase::Running { is_adopted: true, .. });
        let mut given = (!is_adopted || projections.is_empty()).then(versions);
        // Admission may have given this pod other limits than the former holder had.
        let mut has_limits = !is_adopted || self.translation.definition.request.isolation.limits == Limits::default();
        for round in (0..IDLE_ROUNDS).cycle() {
            sleep(PROJECTION_INTERVAL).await;
            if round + 1 < IDLE_ROUNDS && !self.pod.may_be_holder() {
                continue;
            }
            if !has_limits {
                let resized = self.resize(None).await;
                has_limits = resized.unwrap_or_else(|error| {
                    log::warn!("can't apply the limits of {}: {}", self.label(), explain(&error));
                    !error.downcast_ref().is_some_and(is_transient)
                });
            }
            let now = Some(versions());
            if now != given && self.pod.view().await.is_ok_and(|view| view.is_holder) {
                let origins = projections.iter().map(|(target, bind)| (join_path(name, target), bind.clone()));
                let _changes = self.pod.changes.lock().await;
                match self.pod.request(LifecycleRequest::Redirect(origins.collect())).await {
                    Ok(_) => given = now,
                    Err(error) => log::warn!("can't update the volumes of {}: {error}", self.label()),
                }
            }
        }
    }
}

/// The exit status as a shell reports it.
pub fn status_of(exit: api::Exit) -> u32 {
    if exit == api::Exit::Lost { KILLED } else { exit.shell_status().into() }
}
