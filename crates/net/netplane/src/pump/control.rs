//! Executes the commands of [`super::commands`] in the net thread: park, freeze, resume and queries.

use std::io;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::Duration;

use sys::fd::epoll::{Events, Interest};

use super::commands::Command;
use super::resolving::from_home;
use super::{EVENTS_PER_ROUND, Pump, TOKEN_LISTENER, TOKEN_RELAYS, TOKEN_TAKEOVER, open_flows};
use crate::DescriptorKeys;
use crate::eth0::forwarder::Amount;
use crate::home::HomeServer;
use crate::kernel::KernelTcp;
use crate::kernel::takeover::Takeover;

impl Pump {
    /// A socket that only the present engine can have.
    fn switch_obstacle(&mut self) -> Option<api::Obstacle> {
        let message = match &self.kernel {
            Some(kernel) => kernel.needs_kernel(&self.bridge.stack.as_here()?.config().addresses)?,
            None if self.bridge.ids().into_iter().all(|id| id.stack() == 0) => return None,
            None => "the job has TCP sockets in its own network namespace, which --tcp kernel can't restore".to_owned(),
        };
        Some(api::Obstacle::new("tcp_engine", message))
    }

    /// Handles all queued commands. Sending a reply fails only if the caller has stopped waiting for it.
    pub(super) fn handle_commands(&mut self) -> std::ops::ControlFlow<()> {
        self.mailbox.wake.clear();
        while let Ok(command) = self.mailbox.commands.try_recv() {
            match command {
                Command::Precopy { keys, first_for, reply } => _ = reply.send(self.precopy(&keys, first_for)),
                Command::CopyQueues(reply) => _ = reply.send(self.copy_queues()),
                Command::SetDeadline(deadline) => self.departure.freeze.deadline = Some(deadline),
                Command::Load(reply) => _ = reply.send(self.load()),
                Command::SocketMemory(reply) => _ = reply.send(self.socket_memory()),
                Command::Obstacle(reply) => _ = reply.send(self.kernel.as_ref().and_then(KernelTcp::obstacle)),
                Command::SwitchObstacle(reply) => _ = reply.send(self.switch_obstacle()),
                Command::Freeze { stays, changed_only, parked, reply } => {
                    self.park();
                    let _freezing = self.kernel.as_ref().map(KernelTcp::announce_freeze);
                    let _ = parked.send(());
                    reply(self.freeze(stays, changed_only));
                }
                Command::BecomeHome { epoch, shared, reply } => {
                    let ids = self.bridge.ids();
                    self.bridge.leave();
                    // The job's syscalls are now handled on the process's node.
                    drop(self.epoll.remove(self.bridge.listener().as_fd()));
                    self.forwarder = None;
                    self.resolver.leave();
                    let home = HomeServer::new(epoch, ids.into_iter(), Rc::clone(&self.epoll), shared);
                    self.bridge.stack.become_home(home);
                    self.unpark();
                    let _ = reply.send(());
                }
                Command::AddRelay { relay, peer, reply } => {
                    if let Some((home, _)) = self.bridge.stack.as_home() {
                        home.add_relay(relay, peer, |relay| TOKEN_RELAYS + relay);
                    }
                    let _ = reply.send(());
                }
                Command::Abandon(reason) => {
                    let now = self.clock.now();
                    if let Some((home, stack)) = self.bridge.stack.as_home() {
                        home.abandon(reason, stack, now);
                        self.round();
                    }
                }
                Command::PrepareResume => self.prepare_resume(),
                Command::Deliver(packets) => {
                    self.delivered.extend(packets);
                    self.tun_readable = true;
                }
                Command::Tun(reply) => _ = reply.send(self.tun.as_fd().try_clone_to_owned()),
                Command::Resume(reply) => {
                    self.unpark();
                    let _ = reply.send(());
                }
                Command::Retire(reply) => {
                    self.park();
                    // Return a duplicate, so that the device outlives this thread.
                    match self.tun.as_fd().try_clone_to_owned() {
                        Ok(tun) => _ = reply.send(tun),
                        Err(error) => tracing::error!(%error, "can't hand the TUN device over"),
                    }
                    self.captures.end();
                    // Block on the command channel instead of epoll: all of the job's sockets are about to hang up, and
                    // those events are irrelevant.
                    let mut next = crossbeam::channel::Select::new();
                    next.recv(&self.mailbox.commands);
                    next.ready();
                }
                Command::Capture { number, snap_length, reply } => {
                    self.recall_connections();
                    self.kernel.iter().for_each(|kernel| kernel.set_shortcut(false));
                    let _ = reply.send(self.captures.claim(number, snap_length));
                }
                Command::Describe(reply) => {
                    if !self.parked {
                        self.recall_connections();
                        self.bridge.sweep();
                    }
                    let _ =
                        reply.send(self.kernel.as_ref().map_or_else(|| self.bridge.describe(), KernelTcp::describe));
                }
                Command::VerifyIdleState => match &mut self.kernel {
                    Some(kernel) => kernel.verifies = true,
                    None => self.bridge.sent_copies = Some(Default::default()),
                },
                Command::SetRules(rules) => {
                    self.edge.rules = rules;
                    self.cookies.detach();
                    self.mirror_edge();
                }
                Command::SetPolicy(policy, reply) => {
                    self.edge.rules.policy = policy;
                    self.cookies.detach();
                    self.mirror_edge();
                    let _ = reply.send(());
                }
                Command::SetGateways(view) => {
                    self.workers.set_gateways(&view);
                    self.edge.set_view(view, self.clock.now());
                    self.edge.follow_firewall(&self.tun, self.owner);
                    self.mirror_edge();
                }
                Command::SetThreads(setting) => self.workers.configure(setting),
                Command::Threads(reply) => _ = reply.send(self.workers.status()),
                Command::Network(reply) => {
                    let is_here = self.bridge.stack.as_here().is_some();
                    let open = || open_flows(self.kernel.as_ref(), &mut self.bridge);
                    let _ = reply.send(self.edge.describe(is_here, open, self.clock.now()));
                }
                Command::Connections(reply) => {
                    let in_stack = self.bridge.stack.as_here().map(|stack| stack.connection_count());
                    let _ = reply.send(self.kernel.as_ref().map_or(in_stack, KernelTcp::connection_count));
                }
                Command::Observations(reply) => {
                    let scan = self.kernel.as_mut().map(KernelTcp::descriptors);
                    let _ = reply.send(crate::Observations {
                        keys: scan.map_or_else(|| self.bridge.descriptor_keys(), DescriptorKeys::of_scan),
                        landlock_calls: self.bridge.landlock_calls,
                        key_calls: self.bridge.key_calls,
                        lost_options: self.bridge.lost_options.iter().copied().collect(),
                    });
                }
                Command::RefusedAsyncIo(reply) => _ = reply.send(self.bridge.refused_async_io()),
                Command::IsQuiet { awaits_fins, reply } => {
                    self.recall_connections();
                    let home_works = self.bridge.stack.as_home().is_some_and(|(home, _)| home.has_work());
                    let quiet = !home_works && self.bridge.is_quiet(awaits_fins) && self.forwards.is_quiet();
                    let _ = reply.send(quiet && self.kernel.iter().all(|kernel| kernel.is_quiet(awaits_fins)));
                }
                Command::ResolveWith(queries) => self.resolver.queries = Some(queries),
                // Dropping the request tells its sender that the job doesn't run here.
                Command::Forward(_) if self.parked || self.bridge.stack.as_home().is_some() => {}
                Command::Forward(request) => {
                    self.forwards.open(request, &mut self.bridge.stack, &self.epoll, self.clock.now());
                    self.round();
                }
                Command::TakeOver(step, reply) if self.kernel.is_some() => {
                    let _ = reply.send(Takeover::step(&mut self.takeover, step, &self.epoll, TOKEN_TAKEOVER));
                }
                Command::TakeOver(step, reply) => {
                    self.recall_connections();
                    // A step must see the closes of the processes that have exited.
                    if let Err(error) = self.note_all() {
                        tracing::warn!(%error, "can't read the events of the sockets");
                    }
                    self.bridge.sweep();
                    self.round();
                    let _ = reply.send(self.bridge.take_over(step));
                    self.round();
                }
                Command::Stop => return std::ops::ControlFlow::Break(()),
            }
        }
        std::ops::ControlFlow::Continue(())
    }

    /// Takes all connections back from the workers. Those that stay busy are delegated again.
    pub(super) fn recall_connections(&mut self) {
        let now = self.clock.now();
        self.bridge.set_now(now);
        self.workers.recall_all(&mut self.bridge, now);
    }

    /// Collects all pending epoll events.
    pub(super) fn note_all(&mut self) -> io::Result<()> {
        let mut events = Events::with_capacity(EVENTS_PER_ROUND);
        loop {
            self.epoll.wait(&mut events, Some(Duration::ZERO))?;
            for event in events.iter() {
                self.note(event.token, event.ready);
            }
            // Stop at the first partial batch, not at an empty one: level-triggered events such as the command eventfd
            // are reported every time.
            if events.iter().count() < EVENTS_PER_ROUND {
                return Ok(());
            }
        }
    }

    /// Stops handling everything except commands. Disables the seccomp listener's events, which are level-triggered and
    /// would keep waking the thread.
    fn park(&mut self) {
        if !self.parked {
            self.parked = true;
            self.cookies.suspend();
            self.recall_connections();
            let now = self.clock.now();
            if self.forwards.reset(&mut self.bridge.stack, now) {
                self.transmit(now);
            }
            // This also blocks the loopback interface, so it follows those resets.
            self.kernel.iter().for_each(KernelTcp::park);
            // Flush `eth0`, because packets queued there aren't part of the image.
            self.send_from_job(Amount::Everything);
            drop(self.epoll.modify(self.bridge.listener().as_fd(), TOKEN_LISTENER, Interest::empty()));
        }
    }

    /// Finds the work that waits for a parked plane. The job can't add to it except through events, which are noted.
    fn prepare_resume(&mut self) {
        if self.parked && !std::mem::replace(&mut self.is_resume_prepared, true) {
            if self.forwarder.is_some() {
                self.bridge.packet_sockets.refresh();
            }
            self.bridge.enqueue_busy();
        }
    }

    fn unpark(&mut self) {
        self.departure = Default::default();
        if self.parked {
            self.prepare_resume();
            self.is_resume_prepared = false;
            self.parked = false;
            self.kernel.iter_mut().for_each(KernelTcp::unpark);
            self.resumed_at = Some(self.clock.now());
            self.tun_readable = true;
            if let Some(forwarder) = &mut self.forwarder {
                forwarder.readable = true;
                self.late_packets.drain(..).for_each(|packet| from_home(forwarder, &mut self.resolver, packet));
            }
            drop(self.epoll.modify(self.bridge.listener().as_fd(), TOKEN_LISTENER, Interest::IN));
            let now = self.clock.now();
            self.bridge.set_now(now);
            if let Some(remote) = self.bridge.stack.as_remote() {
                remote.activate();
            }
            if let Some((home, _)) = self.bridge.stack.as_home() {
                home.thaw();
            }
        }
    }
}
