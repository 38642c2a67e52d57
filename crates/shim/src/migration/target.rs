//! The target's side of a migration.
//!
//! [`Phase`] is the progress of an incoming job, and [`Phase::step`] makes the transitions. Each phase has its own
//! struct, so a field exists only while it is meaningful. A step consumes the phase, so a failed step releases all of
//! the job's resources. `handoff`'s state machine decides when a step is due, and [`Driver`] performs it.

use std::io;
use std::net::Shutdown;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use api::{ApiError, ErrorKind, NodeAddress, Obstacle};
use checkpoint::{ClockOffsets, Sandbox, TreeImage};
use handoff::message::{Claim, Message, Offer, ResidualEnd, SectionKind, Wanted};
use handoff::target::{Action, Event, Extension, Outcome};
use handoff::{Limits, Target};
use host::job_log::Log;
use identity::LinkEnd;
use netplane::{HomeConnection, NetPlane, NetPreview};
use parking_lot::Mutex;
use scopeguard::ScopeGuard;

use super::connection::{Arrival, Peer, batch, extension, lanes};
use super::heartbeat::Heartbeat;
use super::network::{Network, OnProgress, Origin, Parts, ProgramEnds, Sockets};
use super::postcopy::Paging;
use super::queued_packets::PacketReceiver;
use super::sections::{OutputCopy, Sections};
use super::stats::Steps;
use super::time_limit::TimeLimit;
use super::{SocketsOffer, error_chain, undecodable, unpack, unpack_image};
use crate::containers::table::ContainersOffer;
use crate::job::{Announced, Job, JobEnvironment};
use crate::stdio::StdioImage;
use crate::{Shared, daemon, obstacles};

/// The phases of an incoming migration, in order.
enum Phase<'a> {
    /// Both sides identify themselves, and the source sends its offer.
    Greeting(Greeting<'a>),
    /// Pre-copy: the job runs on the source, while its memory is written to stub processes and its sockets are created.
    Receiving(Box<Receiving<'a>>),
    /// The job is paused. Its network is restored, while the source still dumps the processes.
    Networked(Box<Networked>),
    /// The job is fully restored and still paused. The cluster store now decides which node owns it.
    Restored(Box<Restored>),
    /// This node owns the job, which runs.
    Running(Box<Running>),
    /// The job's resources are released, and the source is about to be told why. Also the placeholder during a step.
    Discarded,
    /// The migration has failed, and the source has been told why.
    Over { reason: String },
}

impl<'a> Phase<'a> {
    /// Performs `action`, which `message` has caused. Returns the next phase and the event for the state machine.
    fn step(
        self,
        action: &Action,
        message: Option<&Message<'_>>,
        shared: &Arc<Shared>,
        on_progress: OnProgress<'_>,
    ) -> anyhow::Result<(Phase<'a>, Option<Event<'static>>)> {
        Ok(match (self, action, message) {
            (Phase::Greeting(greeting), Action::Judge, Some(Message::Offer(offer))) => {
                (Phase::Receiving(greeting.check_offer(offer, shared)?), Some(Event::Judged(Ok(()))))
            }
            // An empty chunk marks the end of the sockets' image. The output log and the streams' image precede it.
            (
                Phase::Receiving(receiving),
                Action::Apply,
                Some(Message::Section { kind: SectionKind::Net, data: [] }),
            ) => (Phase::Networked(receiving.make_network(shared, on_progress)?), None),
            (
                Phase::Receiving(mut receiving),
                Action::Apply,
                Some(Message::Pages { process: extension::POST_COPY, data, .. }),
            ) => {
                Paging::take_notice(shared, &receiving.claim, &mut receiving.processes.tree, data)?;
                (Phase::Receiving(receiving), None)
            }
            (Phase::Receiving(receiving), Action::Apply, Some(message)) => {
                (Phase::Receiving(receiving.apply(message)?), None)
            }
            (Phase::Networked(networked), Action::Apply, Some(message)) => {
                (Phase::Networked(networked.apply(message)?), None)
            }
            // The source marks the end of the sockets' image only if that has the stack, and so not for home-routed
            // sockets.
            (Phase::Receiving(receiving), Action::Prepare, Some(Message::ResidualEnd(end))) => {
                receiving.sections.check(&end.sections)?;
                let restored = receiving.make_network(shared, on_progress)?.restore(end, shared)?;
                shared.check_memory()?;
                (Phase::Restored(restored), Some(Event::Prepared))
            }
            (Phase::Networked(networked), Action::Prepare, Some(Message::ResidualEnd(end))) => {
                let restored = networked.restore(end, shared)?;
                shared.check_memory()?;
                (Phase::Restored(restored), Some(Event::Prepared))
            }
            // Past the point of no return: the cluster store has made this node the owner.
            (Phase::Restored(restored), Action::Run { epoch }, _) => {
                let (running, event) = restored.run(*epoch, shared)?;
                (Phase::Running(running), Some(event))
            }
            (_, action, _) => anyhow::bail!("{action:?} is not possible in this phase"),
        })
    }
}

/// Receives the job. If anything fails before the commit, nothing of the job is left here.
pub fn receive(
    shared: &Arc<Shared>,
    source: &NodeAddress,
    stream: LinkEnd,
    relay: Option<LinkEnd>,
) -> anyhow::Result<Job> {
    take(shared, source, stream, relay, None)
}

/// The state of a home node to which the process migrates back.
#[derive(Debug)]
pub struct LocalHome<'a> {
    /// The home's plane. It is frozen once the process has arrived.
    pub plane: &'a NetPlane,
    /// The job's epoch before this migration.
    pub epoch: u64,
}

/// Receives the process of a job whose home is this node.
pub fn take_back(
    shared: &Arc<Shared>,
    source: &NodeAddress,
    stream: LinkEnd,
    back: &LocalHome<'_>,
) -> anyhow::Result<Job> {
    take(shared, source, stream, None, Some(back))
}

fn take(
    shared: &Arc<Shared>,
    source: &NodeAddress,
    stream: LinkEnd,
    relay: Option<LinkEnd>,
    back: Option<&LocalHome<'_>>,
) -> anyhow::Result<Job> {
    tracing::info!(from = source.name, "receiving the job");
    let mut peer = Peer::of_shim(stream.server())?;
    if shared.tcp_engine().is_ok_and(|engine| engine == api::TcpEngine::Kernel) {
        peer.sockets = netplane::Recipient::KernelEngine;
    }
    // From here on, every failure goes through the state machine, which reports it to the source.
    let (phase, event) = match Log::create(&shared.paths.output(), 0) {
        Ok(log) => {
            let (output, relay) = (OutputCopy::new(log), relay.map(HomeConnection::from_link));
            (Phase::Greeting(Greeting { output, relay, back, hello_sent: Instant::now() }), Event::Start)
        }
        Err(error) => {
            (Phase::Discarded, Event::Failed(format!("can't create {}: {error}", shared.paths.output().display())))
        }
    };
    let machine = Target::new(&shared.file.node.name);
    Driver {
        shared: Arc::clone(shared),
        machine,
        peer,
        lanes: lanes::Incoming::default(),
        phase,
        obstacles: Vec::new(),
        packets: PacketReceiver::default(),
        acknowledged: Instant::now(),
        limit: None,
    }
    .run(event)
}

/// See [`Phase::Greeting`].
struct Greeting<'a> {
    output: OutputCopy,
    /// The relay connection to the job's home, if that is another node.
    relay: Option<HomeConnection>,
    /// Set if this node is the job's home.
    back: Option<&'a LocalHome<'a>>,
    /// When our hello was sent. The source reads the job's clocks after that.
    hello_sent: Instant,
}

impl<'a> Greeting<'a> {
    /// Checks that the job can run on this node, and creates its sandbox and stub processes.
    fn check_offer(self, offer: &Offer, shared: &Shared) -> anyhow::Result<Box<Receiving<'a>>> {
        let Greeting { mut output, relay, back, hello_sent } = self;
        let file = &shared.file;
        let claim = offer.claim.clone();
        let epoch = back.map_or(file.epoch, |back| back.epoch);
        if claim.job != file.spec.id.as_str() || claim.epoch != epoch {
            anyhow::bail!(
                "job {} of epoch {} was announced, but job {} of epoch {} was offered",
                file.spec.id,
                epoch,
                claim.job,
                claim.epoch
            );
        }
        shared.health.take_offer(&offer.spec);
        let sockets: SocketsOffer = unpack("the offer of the sockets", &offer.net)?;
        let origin = Origin::new(sockets, &claim.source, &file.node.name, relay, back.map(|back| back.plane))?;
        let mut process = checkpoint::Offer::from_bytes(&offer.process).map_err(undecodable("the offer"))?;
        // The source read the clocks when our hello arrived. Adding all the time since it left puts them ahead by its
        // latency, but ensures that they never go backwards.
        let elapsed_ns = i64::try_from(hello_sent.elapsed().as_nanos())?;
        process.clocks.monotonic_ns = process.clocks.monotonic_ns.saturating_add(elapsed_ns);
        process.clocks.boottime_ns = process.clocks.boottime_ns.saturating_add(elapsed_ns);
        let clocks = ClockOffsets::continuing(process.clocks);
        let containers: ContainersOffer = serde_json::from_slice(&offer.spec).unwrap_or_default();
        let storage = crate::mounts::read(shared)?.storage;
        shared.containers.lock().inode_ranges =
            containers.inode_ranges.arriving(&storage, claim.source == api::IN_FILE);
        let mut environment = JobEnvironment::create(shared, Some((&process, clocks)), shared.tcp_engine()?)?;
        environment.expect_containers(shared, &containers)?;
        for (name, _) in containers.added {
            let path = shared.paths.output_of(Some(&name));
            output.add(name, Log::create(&path, 0).with_context(|| format!("can't create {}", path.display()))?);
        }
        let tree = checkpoint::Target::create(&mut environment.sandbox, &process)?;
        let config = environment.net_config(shared)?;
        let JobEnvironment { sandbox, links, tun, listener, engine, .. } = environment;
        let parts = Parts { config, links, tun, listener, arrival: engine.expect()?, output, origin };
        let sections = Sections::new(sys::proc::available_memory());
        Ok(Box::new(Receiving { claim, processes: Processes { tree, sandbox }, parts, sections }))
    }
}

/// The stub processes that will receive the job's state, and their sandbox.
struct Processes {
    // Dropped first: a sandbox can only terminate after this thread, the tracer, has reaped its processes.
    tree: checkpoint::Target,
    sandbox: Sandbox,
}

/// See [`Phase::Receiving`].
struct Receiving<'a> {
    claim: Claim,
    processes: Processes,
    parts: Parts<'a>,
    sections: Sections,
}

impl Receiving<'_> {
    fn apply(mut self: Box<Self>, message: &Message<'_>) -> anyhow::Result<Box<Self>> {
        let tree = &mut self.processes.tree;
        match message {
            Message::Section { kind: SectionKind::Output, data } => {
                self.parts.output.append(data)?;
                self.sections.count(SectionKind::Output, data);
            }
            Message::Pages { process: extension::KEPT_OUTPUT, address, data: [number] } => {
                self.parts.output.keep_from(*number, *address)?;
            }
            Message::Section { kind: SectionKind::Preview, data } => {
                self.parts
                    .make_sockets(&checkpoint::Preview::from_bytes(data).map_err(undecodable("a preview"))?, tree)?;
            }
            Message::Section { kind: SectionKind::EarlyFiles, data } => tree.take_early_files(data)?,
            Message::Pages { process: extension::SLEEPERS, data, .. } => tree.take_sleepers(data)?,
            Message::Pages { process: extension::QUEUED_DATA, data, .. } => self.parts.arrival.add_queues(data)?,
            Message::Pages { process: extension::BASELINE, data, .. } => tree.take_baseline(data)?,
            Message::Pages { process: extension::SIGNAL_ACTIONS, data, .. } => tree.take_signal_actions(data)?,
            Message::Section { kind: SectionKind::NetPreview, data } => {
                let preview = NetPreview::from_bytes(data).map_err(undecodable("a preview of the sockets"))?;
                self.parts.arrival.add_preview(preview).context("can't restore the idle connections")?;
            }
            Message::Section { kind, data } => self.sections.append(*kind, data)?,
            message => fill(tree, message)?,
        }
        Ok(self)
    }

    /// Builds the job's network from the received images.
    fn make_network(
        mut self: Box<Self>,
        shared: &Shared,
        on_progress: OnProgress<'_>,
    ) -> anyhow::Result<Box<Networked>> {
        let mut steps = Steps::begin();
        let image = self.sections.take(SectionKind::Net)?;
        let streams: StdioImage = unpack_image("the streams' image", &self.sections.take(SectionKind::Shim)?)?;
        let (network, ends) =
            self.parts.thaw(&image, &streams, &mut self.processes.tree, shared, &mut steps, on_progress)?;
        let Processes { tree, sandbox } = self.processes;
        let mut parked = scopeguard::guard(Parked { tree, sandbox, network }, Parked::discard as _);
        parked.network.add_routes()?;
        let (claim, sections, udp_sessions) = (self.claim, self.sections, streams.udp_sessions);
        Ok(Box::new(Networked { claim, parked, ends, sections, udp_sessions, steps }))
    }
}

/// Writes received memory into the processes.
fn fill(tree: &mut checkpoint::Target, message: &Message<'_>) -> anyhow::Result<()> {
    match message {
        Message::Layout(data) => {
            tree.layout(checkpoint::Layout::from_bytes(data).map_err(undecodable("the layout"))?)?
        }
        Message::Pages { process: extension::BATCH, address: runs, data } => {
            tree.batch(&batch::chunks(*runs, data)?)?
        }
        Message::Pages { process, address, data } => tree.pages(*process, *address, data)?,
        other => anyhow::bail!("a {:?} message is not expected in this phase", other.kind()),
    }
    Ok(())
}

/// A parked job that is discarded on drop.
type Guarded = ScopeGuard<Parked, fn(Parked)>;

/// A paused job whose network is restored.
struct Parked {
    tree: checkpoint::Target,
    sandbox: Sandbox,
    network: Network,
}

impl Parked {
    fn discard(self) {
        // Dropping the tree kills the stub processes, which must precede the removal of their namespaces.
        drop(self.tree);
        destroy(self.sandbox, self.network);
    }
}

/// Destroys the network and sandbox of a job whose stub processes are gone.
fn destroy(sandbox: Sandbox, mut network: Network) {
    network.remove_routes();
    let Network { links: _links, plane, stdio, .. } = network;
    drop(plane);
    sandbox.destroy();
    stdio.finish();
}

/// See [`Phase::Networked`].
struct Networked {
    claim: Claim,
    parked: Guarded,
    ends: ProgramEnds,
    sections: Sections,
    udp_sessions: netplane::UdpSessionsImage,
    steps: Steps,
}

impl Networked {
    fn apply(mut self: Box<Self>, message: &Message<'_>) -> anyhow::Result<Box<Self>> {
        match message {
            Message::Section { kind: SectionKind::Tree, data } => self.sections.append(SectionKind::Tree, data)?,
            message => fill(&mut self.parked.tree, message)?,
        }
        Ok(self)
    }

    /// Restores the processes from their image.
    fn restore(mut self: Box<Self>, end: &ResidualEnd, shared: &Shared) -> anyhow::Result<Box<Restored>> {
        self.steps.restart();
        self.sections.check(&end.sections)?;
        let image = self.sections.take(SectionKind::Tree)?;
        let image = TreeImage::from_bytes(&image).map_err(undecodable("the processes' image"))?;
        self.steps.end("decode");
        shared.udp_sessions.restore(self.udp_sessions, &image.descriptors.group_members().collect());
        self.ends.restore(&mut self.parked.tree, image)?;
        self.steps.split_off("containers", self.parked.tree.container_time());
        self.steps.end("restore");
        Ok(Box::new(Restored { claim: self.claim, parked: self.parked, steps: self.steps, failure: None }))
    }
}

/// See [`Phase::Restored`].
struct Restored {
    claim: Claim,
    parked: Guarded,
    steps: Steps,
    /// Why the job can't be started, if that was found out during the commit.
    failure: Option<String>,
}

impl Restored {
    /// Commits the migration: makes this node the job's owner in the cluster store. Meanwhile it flushes the connection
    /// and takes the steps of [`Restored::run`] that have no effect outside the job.
    fn claim_job(&mut self, shared: &Shared, peer: &mut Peer) -> handoff::Ownership {
        self.steps.restart();
        let Parked { tree, network, .. } = &mut *self.parked;
        let home = match &network.sockets {
            Sockets::Home(node, _) => Some(node.as_str()),
            _ => None,
        };
        let response = daemon::transfer_while(&shared.file.control, &self.claim, &self.claim.target, home, || {
            if let Err(error) = peer.flush() {
                tracing::warn!(%error, "can't notify the source that everything is ready");
            }
            network.plane.prepare_resume();
            if self.failure.is_none() {
                self.failure = tree.complete_privately().err().map(|error| error_chain(&error));
            }
        });
        self.steps.end("transfer");
        response
    }

    /// Starts the job after the commit. Everything before `tree.run()` adds to the downtime.
    fn run(self: Box<Self>, epoch: u64, shared: &Shared) -> anyhow::Result<(Box<Running>, Event<'static>)> {
        let Restored { parked, mut steps, failure, claim: _ } = *self;
        let Parked { tree, sandbox, mut network } = ScopeGuard::into_inner(parked);
        steps.restart();
        // Creating the `begun` file decides the race with a fence: the source can take the job back only if it never
        // ran here.
        let complete = match failure {
            None => tree.complete().map_err(|error| error_chain(&error)),
            Some(reason) => {
                drop(tree);
                Err(reason)
            }
        };
        let begun = complete.and_then(|tree| match std::fs::File::create_new(shared.paths.begun(epoch)) {
            Ok(_) => Ok(tree),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err("the migration was aborted".to_owned()),
            Err(error) => Err(format!("can't create {}: {error}", shared.paths.begun(epoch).display())),
        });
        let tree = match begun {
            Ok(tree) => tree,
            Err(reason) => {
                destroy(sandbox, network);
                return Err(NotStarted(reason).into());
            }
        };
        network.resume();
        let result = tree.run();
        let at_ns = realtime_ns();
        network.announce(epoch);
        steps.end("run");
        if let Err(error) = result {
            tracing::error!(error = error_chain(&error), "this node owns the job but can't run it");
            destroy(sandbox, network);
            anyhow::bail!("the job did not start: {}", error_chain(&error));
        }
        // Before the source is told: a listing right after `migd move` must show the job as running.
        shared.set_status(|status| status.state = api::ShimState::Running);
        let steps = steps.finish();
        tracing::info!(?steps, "the job runs here");
        Ok((Box::new(Running { sandbox, network, epoch }), Event::Running { at_ns, steps }))
    }
}

/// The reason why a committed job didn't execute any instruction on this node.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NotStarted(String);

/// See [`Phase::Running`].
struct Running {
    sandbox: Sandbox,
    network: Network,
    epoch: u64,
}

impl Running {
    /// Converts this into a running [`Job`] and publishes its state to clients.
    fn into_job(self, shared: Arc<Shared>) -> Job {
        let Running { sandbox, network: Network { links, plane, stdio, sockets }, epoch } = self;
        let home = match sockets {
            Sockets::Home(node, relay) => Some((node, relay)),
            _ => None,
        };
        if let Err(error) = shared.limit().and(crate::mounts::limit(&shared, &sandbox)) {
            tracing::error!(error = format!("{error:#}"), "can't set the job's resource limits; it runs without them");
        }
        shared.stdio.send_replace(Some(Arc::clone(&stdio)));
        shared.set_home(home.clone());
        shared.files.get().iter().for_each(|recorder| recorder.adopt_saved(true));
        shared.publish_running(epoch, sandbox.root_pid());
        let home = home.map(|(node, _)| node);
        let notifications = crate::job::notify::Notifications::open(&shared, sandbox.net_namespace());
        let (announced, relays) = (Announced::now(), Vec::new());
        Job { shared, sandbox, links, plane, stdio, epoch, announced, home, relays, notifications }
    }
}

/// Performs the state machine's actions.
struct Driver<'a> {
    shared: Arc<Shared>,
    machine: Target,
    peer: Peer,
    lanes: lanes::Incoming,
    phase: Phase<'a>,
    /// The typed causes of a failed step, if its error has any.
    obstacles: Vec<Obstacle>,
    packets: PacketReceiver,
    /// When the last `RoundAck` was sent.
    acknowledged: Instant,
    /// The time from which ownership must not be requested. It is removed before that request.
    limit: Option<TimeLimit>,
}

impl Driver<'_> {
    fn run(mut self, first: Event<'_>) -> anyhow::Result<Job> {
        let actions = self.machine.handle_event(first);
        self.perform_all(actions, None);
        loop {
            match self.phase {
                Phase::Running(running) => {
                    if self.peer.counterpart().is_shim() {
                        self.packets.deliver_rest(self.peer, running.network.plane.inlet());
                    }
                    return Ok(running.into_job(self.shared));
                }
                Phase::Over { reason } => {
                    tracing::warn!(reason, "receiving the job failed");
                    self.peer.close();
                    let message = format!("job {} did not move here: {reason}", self.shared.file.spec.name);
                    return Err(ApiError::new(ErrorKind::Unavailable, message).into());
                }
                _ => self.wait(),
            }
        }
    }

    /// Waits for the source, and performs the actions that follow.
    fn wait(&mut self) {
        let accept = || self.shared.channels.accept(api::Channel::Bulk, Limits::default().hello);
        let arrival = self.lanes.next(&mut self.peer, accept);
        if self.limit.as_ref().is_some_and(TimeLimit::has_passed) {
            let actions = self.machine.handle_event(withdraw(&mut self.peer));
            return self.perform_all(actions, None);
        }
        let arrival = match self.place_in_parallel(arrival) {
            Ok(Some(arrival)) => arrival,
            Ok(None) => return,
            Err(error) => {
                let actions = self.machine.handle_event(Event::Failed(error_chain(error.as_ref())));
                return self.perform_all(actions, None);
            }
        };
        match arrival {
            Arrival::Frame(frame) => {
                match frame.message() {
                    Ok(message) => {
                        let actions = self.machine.handle_event(Event::Message(&message));
                        self.perform_all(actions, Some(&message));
                    }
                    Err(error) => {
                        let actions = self.machine.handle_event(Event::Failed(error_chain(&error)));
                        self.perform_all(actions, None);
                    }
                }
                self.lanes.recycle(frame, &mut self.peer);
            }
            Arrival::Timeout(timer) => {
                let actions = self.machine.handle_event(Event::Timeout(timer));
                for action in &actions {
                    // Without an obstacle, the source would report the abort as permanent.
                    if let Action::Send(Message::Abort(abort)) = action {
                        self.obstacles = vec![Obstacle::new("timeout", &abort.reason).transient(true)];
                    }
                }
                self.perform_all(actions, None);
            }
            Arrival::End(reason) => {
                let actions = self.machine.handle_event(Event::Disconnected(reason));
                self.perform_all(actions, None);
            }
        }
    }

    /// Lets a lane write its own batch, if possible. Anything else is returned once all those writes have ended.
    fn place_in_parallel(&mut self, arrival: Arrival) -> anyhow::Result<Option<Arrival>> {
        let mut planned = None;
        if let (Arrival::Frame(frame), Phase::Receiving(receiving)) = (&arrival, &mut self.phase)
            && self.lanes.has_carried_latest()
            && let Ok(Message::Pages { process: extension::BATCH, address: runs, data }) = frame.message()
        {
            let chunks = batch::chunks(runs, data)?;
            planned = receiving.processes.tree.plan_batch(&chunks)?.zip(batch::extent(&chunks));
        }
        match (arrival, planned) {
            (Arrival::Frame(frame), Some((placement, extent))) => {
                Ok(self.lanes.place(frame, placement, extent).map(|()| None)?)
            }
            (arrival, _) => Ok(self.lanes.await_writes().map(|()| Some(arrival))?),
        }
    }

    /// Performs the actions and any that result from them. If an event produces new actions, they replace the remaining
    /// ones.
    fn perform_all(&mut self, actions: Vec<Action>, message: Option<&Message<'_>>) {
        let mut actions = actions.into_iter();
        while let Some(action) = actions.next() {
            let Some(event) = self.perform(action, message) else { continue };
            let more = self.machine.handle_event(event);
            if !more.is_empty() {
                actions = more.into_iter();
            }
        }
        if let Err(error) = self.peer.flush() {
            let more = self.machine.handle_event(Event::Disconnected(error.to_string()));
            if !more.is_empty() {
                self.perform_all(more, None);
            }
        }
    }

    fn perform(&mut self, action: Action, message: Option<&Message<'_>>) -> Option<Event<'static>> {
        let broken = |error: io::Error| Some(Event::Disconnected(error.to_string()));
        match action {
            Action::Send(message) => {
                if let (Phase::Greeting(greeting), Message::Hello(_)) = (&mut self.phase, &message) {
                    greeting.hello_sent = Instant::now();
                }
                if matches!(message, Message::RoundAck(_)) {
                    if let Phase::Receiving(receiving) = &mut self.phase {
                        receiving.processes.tree.anticipate_image();
                    }
                    self.acknowledged = Instant::now();
                }
                self.peer.send_with_obstacles(&message, &self.obstacles).err().and_then(broken)
            }
            Action::Arm(timer) => self.peer.flush().and_then(|()| self.peer.arm(timer)).err().and_then(broken),
            Action::Judge => self.advance(&action, message),
            Action::Apply => match message.and_then(Extension::of) {
                Some(Extension::Packet(packet)) => {
                    self.packets.add(packet);
                    None
                }
                Some(Extension::TimeLimit(limit)) => {
                    let left = limit.saturating_sub(self.acknowledged.elapsed());
                    let limit = self.peer.connection().and_then(|it| TimeLimit::begin(left, it, Shutdown::Read));
                    limit.map(|limit| self.limit = Some(limit)).err().and_then(broken)
                }
                _ => self.advance(&action, message),
            },
            Action::Prepare => {
                let event = self.advance(&action, message);
                let deadline = self.limit.take().map(|limit| limit.deadline);
                let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
                if is_late { Some(withdraw(&mut self.peer)) } else { event }
            }
            Action::Transfer => {
                tracing::debug!(?action, "target");
                let Phase::Restored(restored) = &mut self.phase else { return self.advance(&action, message) };
                Some(Event::Transferred(restored.claim_job(&self.shared, &mut self.peer)))
            }
            Action::Run { .. } => {
                if let Phase::Restored(restored) = &self.phase {
                    self.packets.deliver_arrived(&mut self.peer, &restored.parked.network.plane.inlet());
                }
                self.advance(&action, message)
            }
            Action::Discard => {
                self.phase = Phase::Discarded;
                None
            }
            Action::Finish(Outcome::Running { .. }) => None,
            Action::Finish(Outcome::Refused { reason } | Outcome::Aborted { reason }) => {
                self.phase = Phase::Over { reason };
                None
            }
        }
    }

    /// Performs the phase's next step. Returns the resulting event for the state machine.
    fn advance(&mut self, action: &Action, message: Option<&Message<'_>>) -> Option<Event<'static>> {
        if !matches!(action, Action::Apply) {
            tracing::debug!(?action, "target");
        }
        let phase = std::mem::replace(&mut self.phase, Phase::Discarded);
        // The thread that watches the limit also writes to the source.
        let (peer, mut heartbeat) = (Mutex::new(&mut self.peer), Heartbeat::new());
        let source = || peer.lock();
        let step = || phase.step(action, message, &self.shared, &mut || heartbeat.note_progress(&mut source()));
        let is_long = matches!(
            message,
            Some(Message::Layout(_) | Message::Section { kind: SectionKind::Net, data: [] } | Message::ResidualEnd(_))
        );
        let stepped = match self.limit.as_ref().filter(|_| is_long) {
            Some(limit) => {
                limit.watch(step, || drop(withdraw(&mut source()))).unwrap_or_else(|error| Err(error.into()))
            }
            None => step(),
        };
        let error = match stepped {
            Ok((next, event)) => {
                self.phase = next;
                return match self.request_files(action) {
                    Ok(()) => event,
                    Err(error) => Some(Event::Disconnected(error.to_string())),
                };
            }
            Err(error) => error,
        };
        let reason = error_chain(error.as_ref());
        if let Some(error) = error.chain().find_map(|cause| cause.downcast_ref::<checkpoint::Error>()) {
            self.obstacles = error.blockers().iter().map(obstacles::of_blocker).collect();
        }
        match action {
            Action::Judge => Some(Event::Judged(Err(reason))),
            Action::Run { .. } if error.is::<NotStarted>() => Some(Event::Unstarted(reason)),
            // The job may already have run here, so the source must not resume it. It is lost, as if this node had
            // crashed.
            Action::Run { .. } => {
                self.phase = Phase::Over { reason };
                None
            }
            _ => Some(Event::Failed(reason)),
        }
    }
}

impl Driver<'_> {
    /// Before the offer is accepted, tells the source which files it must send.
    fn request_files(&mut self, action: &Action) -> io::Result<()> {
        let (Action::Judge, Phase::Receiving(receiving)) = (action, &self.phase) else { return Ok(()) };
        let files = receiving.processes.tree.wanted_files().to_vec();
        self.peer.send(&Message::Wanted(Wanted { files, takes_early_files: true, shares_memory: true }))
    }
}

/// Promises the source never to run the job, so that it can resume the job before this side has cleaned up. The
/// [`Driver::limit`] must have passed. Returns the event that aborts the migration.
fn withdraw(peer: &mut Peer) -> Event<'static> {
    let reason = "the job could not be restored within the limit on its downtime";
    let obstacles = [Obstacle::new(Obstacle::DOWNTIME_LIMIT, reason)];
    // Without the message, the source fences the job.
    let _ = peer.send_with_obstacles(&Message::abort(reason), &obstacles).and_then(|()| peer.flush());
    Event::Failed(reason.to_owned())
}

/// CLOCK_REALTIME in nanoseconds.
pub fn realtime_ns() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}
