//! The state of a job's containers.
//!
//! The lock is never held while the sandbox works, so the control thread doesn't wait for a start.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::added_containers::{ContainerState, ContainerStatus};
use api::{Exit, ExitFile, JobSpec, ShimEvent};
use checkpoint::{Auxiliary, ExitStatus, Sandbox};
use host::cgroups::JobCgroup;
use host::paths::JobPaths;
use lifecycle::containers::{Group, Member, Phase};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::inode_ranges::InodeRanges;
use crate::suspension::Suspension;

/// See the module documentation.
#[derive(Debug)]
pub struct Containers(Mutex<Table>);

#[derive(Debug)]
pub struct Table {
    pub group: Group<ExitFile>,
    /// The main processes of the added containers, until their exit has been handled.
    pub mains: BTreeMap<String, Arc<Auxiliary>>,
    /// The added containers that have exited during the migration to this node, until that has been handled.
    pub exited: Vec<(String, Exit)>,
    /// The cgroups of the added containers.
    pub cgroups: BTreeMap<String, Arc<JobCgroup>>,
    /// The number of OOM kills in each container's cgroup before its latest run.
    pub oom_kills: BTreeMap<Member, u64>,
    /// The events of the containers' latest runs, once a client has attached.
    events: BTreeMap<Member, watch::Sender<Option<ShimEvent>>>,
    /// Keeps the health check from judging a first container that doesn't run.
    pub health_pause: Option<Suspension>,
    pub inode_ranges: InodeRanges,
    /// An instant, and the group's time then.
    clock: (Instant, u64),
}

/// The added containers in a migration's offer, for which the target prepares its sandbox.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ContainersOffer {
    /// See [`Sandbox::has_hub`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_hub: bool,
    /// Their names, each with its main process. The logs are numbered in this order, from 1.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub added: Vec<(String, Option<u32>)>,
    #[serde(default)]
    pub inode_ranges: InodeRanges,
}

/// The saved state of a job that has had several containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainersImage {
    group: Group<ExitFile>,
    now_ms: u64,
    /// The main processes, each with its PID or, if it has exited during the migration, its exit.
    mains: Vec<(String, Result<u32, Exit>)>,
}

impl Default for Containers {
    fn default() -> Containers {
        let (mains, exited, cgroups, oom_kills, events, health_pause) = Default::default();
        let clock = (Instant::now(), 0);
        Containers(Mutex::new(Table {
            group: Group::new(0),
            mains,
            exited,
            cgroups,
            oom_kills,
            events,
            health_pause,
            inode_ranges: InodeRanges::default(),
            clock,
        }))
    }
}

impl Containers {
    pub fn lock(&self) -> MutexGuard<'_, Table> {
        // Every change under the lock is complete before anything in it could panic.
        self.0.lock()
    }

    /// The cgroups of the added containers.
    pub fn cgroups(&self) -> Vec<Arc<JobCgroup>> {
        self.lock().cgroups.values().cloned().collect()
    }

    /// The main processes of the added containers.
    pub fn mains(&self) -> Vec<Arc<Auxiliary>> {
        self.lock().mains.values().cloned().collect()
    }

    /// When the group has its next action.
    pub fn next_step(&self) -> Option<Instant> {
        let table = self.lock();
        Instant::now().checked_add(Duration::from_millis(table.group.poll_timeout()?.saturating_sub(table.now_ms())))
    }

    /// The events of a container's latest run; `None` if it has had none.
    pub fn subscribe(&self, member: &Member, job: Option<ShimEvent>) -> Option<watch::Receiver<Option<ShimEvent>>> {
        let mut table = self.lock();
        let container = table.group.get(member)?;
        let event = if container.runs() { job } else { Some(ShimEvent::Exited(container.exit.as_ref()?.exit)) };
        Some(table.events.entry(member.clone()).or_insert_with(|| watch::Sender::new(event)).subscribe())
    }

    /// Passes an event of the job to the clients of the containers that run.
    pub fn publish(&self, event: &ShimEvent) {
        let table = self.lock();
        for (_, events) in table.events.iter().filter(|(it, _)| table.group.get(it).is_some_and(|it| it.runs())) {
            events.send_replace(Some(event.clone()));
        }
    }

    /// The job's specification, with the fields of a [`ContainersOffer`] for the added containers with these names.
    pub fn offer(&self, spec: JobSpec, sandbox: &Sandbox, names: Vec<String>) -> impl Serialize {
        #[derive(Serialize)]
        struct Extended {
            #[serde(flatten)]
            spec: JobSpec,
            #[serde(flatten)]
            containers: ContainersOffer,
        }
        let table = self.lock();
        let with_main = |name: String| {
            let main = table.mains.get(&name).map(|main| main.pid());
            (name, main)
        };
        let added = names.into_iter().map(with_main).collect();
        Extended {
            spec,
            containers: ContainersOffer { has_hub: sandbox.has_hub(), added, inode_ranges: table.inode_ranges.clone() },
        }
    }

    /// The image of a paused job; `None` if it has only had one container.
    pub fn freeze(&self, sandbox: &Sandbox) -> io::Result<Option<ContainersImage>> {
        if !sandbox.has_hub() {
            return Ok(None);
        }
        // Init isn't paused. Afterwards each container is either known to have exited, or among the dumped processes.
        sandbox.auxiliary_children().map_err(io::Error::other)?;
        let table = self.lock();
        let state = |main: &Auxiliary| main.try_wait().map_or(Ok(main.pid()), |status| Err(exit_of(status)));
        let mains = table.mains.iter().map(|(name, main)| (name.clone(), state(main))).collect();
        Ok(Some(ContainersImage { group: table.group.clone(), now_ms: table.now_ms(), mains }))
    }

    /// Continues with the source's state.
    pub fn restore(&self, image: Option<&ContainersImage>, tree: &mut checkpoint::Target) -> checkpoint::Result<()> {
        let mut table = self.lock();
        (table.mains, table.exited, table.events, table.oom_kills) = Default::default();
        table.group = image.map_or_else(|| Group::new(0), |image| image.group.clone());
        table.clock = (Instant::now(), image.map_or(0, |image| image.now_ms));
        for (name, state) in image.iter().flat_map(|image| &image.mains) {
            match *state {
                Ok(pid) => drop(table.mains.insert(name.clone(), Arc::new(tree.auxiliary(pid)?))),
                Err(exit) => table.exited.push((name.clone(), exit)),
            }
        }
        Ok(())
    }

    /// Records the end of the containers that still run when the job's sandbox is gone.
    pub fn end(&self, first: Exit) {
        let mut table = self.lock();
        for member in Vec::from_iter(table.group.iter().map(|(member, _)| member.clone())) {
            let main = member.name().and_then(|name| table.mains.remove(name));
            let exit = main.map_or(first, |main| main.try_wait().map_or(Exit::Signal(nix::libc::SIGKILL), exit_of));
            table.group.handle_exit(&member, ExitFile::now(exit), |_| false, 0);
            table.group.handle_stop(&member, None);
            table.end_run(&member, exit);
        }
    }

    /// Writes the containers' states to the job's directory, for the daemon.
    pub fn report(&self, paths: &JobPaths, job: &str, sandbox: Option<&Sandbox>) {
        let describe = |(member, container): (&Member, &lifecycle::containers::Container<ExitFile>)| {
            let mut status = ContainerStatus {
                name: member.name().unwrap_or(job).to_owned(),
                restarts: container.restarts,
                ..ContainerStatus::default()
            };
            let main = sandbox.filter(|_| container.runs()).and_then(|it| it.container(member.name()).main_pid());
            status.pid = main.map(|pid| pid.as_raw());
            status.exit.clone_from(&container.exit);
            status.state = match container.phase {
                Phase::Running { .. } | Phase::Stopping { .. } => ContainerState::Running,
                Phase::Due { .. } => ContainerState::Restarting,
                Phase::Exited => ContainerState::Exited,
            };
            status
        };
        let all = Vec::from_iter(self.lock().group.iter().map(describe));
        let written = host::json::to_vec(&all).map_err(io::Error::from);
        if let Err(error) = written.and_then(|it| host::durable::replace_unsynced(&ContainerStatus::path(paths), &it)) {
            tracing::warn!(%error, "can't report the states of the job's containers");
        }
    }
}

impl Table {
    /// The group's time.
    pub fn now_ms(&self) -> u64 {
        self.clock.1.saturating_add(u64::try_from(self.clock.0.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Tells the clients of a container that its run has ended. Those of its next run get new events.
    pub fn end_run(&mut self, member: &Member, exit: Exit) {
        if let Some(events) = self.events.remove(member) {
            events.send_replace(Some(ShimEvent::Exited(exit)));
        }
    }

    /// Forgets the events for clients that have attached between two runs.
    pub fn begin_run(&mut self, member: &Member) {
        self.events.remove(member);
    }
}

/// How a process has ended, for clients.
pub fn exit_of(status: ExitStatus) -> Exit {
    match status {
        ExitStatus::Code(code) => Exit::Code(u8::try_from(code & 0xff).unwrap_or(u8::MAX)),
        ExitStatus::Signal(signal) => Exit::Signal(signal),
    }
}

/// The inverse of [`exit_of`].
pub fn status_of(exit: Exit) -> ExitStatus {
    match exit {
        Exit::Code(code) => ExitStatus::Code(code.into()),
        Exit::Signal(signal) => ExitStatus::Signal(signal),
        _ => ExitStatus::Signal(nix::libc::SIGKILL),
    }
}
