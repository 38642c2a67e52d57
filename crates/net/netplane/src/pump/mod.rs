//! The pump: the net thread's event loop.
//!
//! Each round handles the pending syscall, packets and socket pair events, lets the bridge serve every socket that
//! changed, and then transmits until the stack has no more packets. One ACK and one segment thus cover a whole batch of
//! received packets.
//!
//! * [`packets`] is the packet path; [`busy_poll`], [`cpu_pinning`] and [`packet_steering`] tune it.
//! * [`resolving`] diverts the packets to and from the job's resolver.
//! * [`shortcut`] controls the kernel engine's packet path.
//! * [`departure`] copies and freezes the sockets, and [`memory`] measures them.
//! * [`commands`] defines the commands from other threads, and [`control`] executes them.

mod busy_poll;
pub(crate) mod commands;
mod control;
mod cpu_pinning;
mod departure;
mod memory;
mod packet_steering;
mod packets;
mod resolving;
mod shortcut;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use netstack::{Instant, Secrets};
use sys::fd::epoll::{Epoll, Events, Interest};
use sys::net::tun::Tun;
use sys::process::seccomp::Listener;

use self::busy_poll::{BusyPoll, WINDOW};
use self::commands::Mailbox;
use self::cpu_pinning::CpuPinning;
use self::packet_steering::PacketSteering;
use crate::bridge::data::delegation::ThreadsImage;
use crate::bridge::image::pair_pool::SocketPairPool;
use crate::bridge::socket::zero_copy::SlotPool;
use crate::bridge::{Bridge, EVENTS_PER_ROUND, SOCKETS_PER_ROUND, SocketKey};
use crate::capture::Captures;
use crate::clock::Clock;
use crate::config::NetConfig;
use crate::device::BULK_LEN;
use crate::edge::{Edge, EdgeImage};
use crate::error::NetError;
use crate::eth0::forwarder::{Amount, Eth0Forwarder};
use crate::eth0::multicast::MulticastForwarder;
use crate::filters::cookies::CookieResponders;
use crate::filters::flood::FloodFilter;
use crate::filters::syn_limiter::SynLimiter;
use crate::home::{HomeConnection, Packet, RemoteStack};
use crate::image::NetImage;
use crate::kernel::KernelTcp;
use crate::kernel::takeover::Takeover;
use crate::port_forward::{self, Forwards};
use crate::random::random;
use crate::resolver::{Resolver, is_segment_of_resolver};
use crate::stack::Stack;
use crate::workers::{self, Workers};

const TOKEN_TUN: u64 = u64::MAX;
const TOKEN_LISTENER: u64 = u64::MAX - 1;
const TOKEN_COMMAND: u64 = u64::MAX - 2;
const TOKEN_ETH0: u64 = u64::MAX - 3;
const TOKEN_HOME: u64 = u64::MAX - 4;
const TOKEN_MULTICAST: u64 = u64::MAX - 5;
const TOKEN_WORKERS: u64 = u64::MAX - 6;
const TOKEN_OPTIONS: u64 = u64::MAX - 7;
const TOKEN_TAKEOVER: u64 = u64::MAX - 8;
const TOKEN_COOKIES: u64 = u64::MAX - 9;
/// First epoll token for a home's relay connections. It is above all socket keys.
const TOKEN_RELAYS: u64 = 1 << 62;

/// Whether the plane starts empty or from an image.
pub(crate) enum Start {
    Fresh,
    Thaw(Box<NetImage>, SocketPairPool, Option<(HomeConnection, u64)>),
}

/// The state of the net thread.
pub(crate) struct Pump {
    workers: Workers,
    bridge: Bridge,
    kernel: Option<KernelTcp>,
    /// The end of the last pause, while its packets may still be queued.
    resumed_at: Option<Instant>,
    tun: Tun,
    edge: Edge,
    /// See [`NetConfig::owner`].
    owner: (u32, u32),
    forwarder: Option<Eth0Forwarder>,
    epoll: Rc<Epoll>,
    mailbox: Mailbox,
    clock: Clock,
    slots: SlotPool,
    captures: Captures,
    resolver: Resolver,
    forwards: Forwards,
    /// The kernel engine's part in an upgrade.
    takeover: Option<Takeover>,
    /// Non-TCP packets that the former home node received during the migration, to be delivered on resume.
    late_packets: Vec<Packet>,
    /// Packets that were taken from a TUN device during a pause. They precede those in this one.
    delivered: VecDeque<Vec<u8>>,
    departure: departure::Departure,
    memory_review: memory::MemoryReview,
    load_meter: crate::load::LoadMeter,
    busy_poll: BusyPoll,
    packet_steering: PacketSteering,
    cpu_pinning: CpuPinning,
    syn_limiter: SynLimiter,
    flood_filter: FloodFilter,
    cookies: CookieResponders,
    /// A packet flood was detected in this round.
    is_flooded: bool,
    parked: bool,
    is_resume_prepared: bool,
    tun_readable: bool,
    calls_waiting: bool,
    /// Number of consecutive rounds in which ACKs of in-order data were delayed.
    rounds_held: u32,
    refused_packets: u64,
}

impl Pump {
    pub(crate) fn new(
        config: NetConfig,
        (start, mut kernel): (Start, Option<KernelTcp>),
        tun: OwnedFd,
        listener: OwnedFd,
        mailbox: Mailbox,
    ) -> Result<(Pump, BTreeMap<SocketKey, OwnedFd>), NetError> {
        if let Err(error) = sys::process::raise_descriptor_limit() {
            tracing::warn!(%error, "can't raise the limit of open descriptors; the job can have fewer connections");
        }
        if let Some(namespace) = &config.namespace {
            sys::namespaces::netns::enter(namespace.as_fd())
                .map_err(NetError::io("enter the job's network namespace"))?;
        }
        let slots = SlotPool::new().map_err(NetError::io("allocate packet buffers"))?;
        let clock = Clock::start();
        let parked = matches!(start, Start::Thaw(..));
        let (epoll, pairs, start) = match start {
            Start::Fresh => (Epoll::new().map_err(NetError::io("create an epoll instance"))?, Default::default(), None),
            Start::Thaw(image, pair_pool, home) => {
                let (epoll, pairs) = pair_pool.into_parts();
                (epoll, pairs, Some((image, home)))
            }
        };
        let epoll = Rc::new(epoll);
        let tun = Tun::from(tun);
        let listener = Listener::from(listener);
        if let Err(error) = listener.set_synchronous_wake_up(true) {
            tracing::debug!(%error, "the kernel has no synchronous wake-up for notifications (it came with Linux 6.6)");
        }
        let watch = NetError::io;
        epoll.add(tun.as_fd(), TOKEN_TUN, Interest::IN | Interest::EDGE).map_err(watch("watch the TUN device"))?;
        epoll.add(listener.as_fd(), TOKEN_LISTENER, Interest::IN).map_err(watch("watch the seccomp listener"))?;
        epoll.add(mailbox.wake.as_fd(), TOKEN_COMMAND, Interest::IN).map_err(watch("watch the mailbox"))?;
        if let Some(hook) = crate::bridge::options::keepalive_hook::get() {
            // An earlier plane of this process may have polled it.
            hook.set_polled(false);
            epoll
                .add(hook.as_fd(), TOKEN_OPTIONS, Interest::IN | Interest::EDGE)
                .map_err(watch("watch the option hook"))?;
        }

        let stack_config = config.stack_config();
        let forwarder = match config.eth0 {
            Some(eth0) => {
                let groups = MulticastForwarder::new(config.multicast);
                groups.watch(&epoll, TOKEN_MULTICAST).map_err(watch("watch the node's networks for multicast"))?;
                let forwarder = Eth0Forwarder::new(eth0, config.addresses.clone(), groups, config.udp_sessions)
                    .map_err(watch("get the MAC address of the job's eth0"))?;
                epoll
                    .add(forwarder.as_fd(), TOKEN_ETH0, Interest::IN | Interest::EDGE)
                    .map_err(watch("watch the job's eth0"))?;
                Some(forwarder)
            }
            None => None,
        };

        let mut captures = Captures::new(config.site);
        let mut late_packets = Vec::new();
        let mut resolver = Resolver::new(std::sync::Arc::clone(&mailbox.wake));
        let (mut edge, mut threads) = (EdgeImage::of_new_job(), ThreadsImage::default());
        let mut kernel_ends = BTreeMap::new();
        let (mut bridge, mut programs_ends) = match start {
            None => {
                let stack = netstack::Stack::new(stack_config, Secrets(random()?), clock.now());
                (Bridge::new(Stack::here(stack), listener, Rc::clone(&epoll), config.init_pid), BTreeMap::new())
            }
            Some((image, home)) => {
                let NetImage { stack, away, inner, mut bridge, recordings, packets, .. } = *image;
                resolver.thaw(image.resolver, clock.now())?;
                (edge, threads) = (image.edge, image.threads);
                if let Some(remote) = &away {
                    let lacking = packets.into_iter().filter(|(number, _)| *number >= remote.packet());
                    late_packets = lacking.map(|(_, packet)| packet).collect();
                }
                captures.thaw(recordings);
                let mut stack = match (stack, away, home, &mut kernel) {
                    (Some(image), .., Some(kernel)) if inner.is_empty() => {
                        let thaw =
                            |image| netstack::Stack::thaw(image, clock.now(), stack_config).map_err(io::Error::other);
                        let stack;
                        (stack, kernel_ends) = kernel
                            .thaw((*image, &mut bridge), clock.now(), thaw)
                            .map_err(watch("restore the kernel sockets"))?;
                        Stack::here(stack)
                    }
                    (.., Some(_)) => {
                        let cause = "the job has home-routed sockets or network namespaces of its own; use --tcp user";
                        return Err(watch("restore the kernel sockets")(io::Error::other(cause)));
                    }
                    (Some(stack), ..) => Stack::here(netstack::Stack::thaw(*stack, clock.now(), stack_config)?),
                    (None, Some(image), Some((home, epoch)), _) => {
                        let remote = RemoteStack::new(home, epoch, image);
                        remote
                            .watch(&epoll, TOKEN_HOME)
                            .map_err(watch("watch the relay connection to the job's home node"))?;
                        Stack::remote(remote)
                    }
                    _ => return Err(NetError::NoLine),
                };
                stack.thaw_inner(clock.now(), inner)?;
                Bridge::thaw(stack, bridge, listener, Rc::clone(&epoll), config.init_pid, pairs)?
            }
        };
        programs_ends.append(&mut kernel_ends);
        bridge.added_calls = config.added_calls;
        if let (Some(kernel), Some(stack)) = (&mut kernel, bridge.stack.as_here()) {
            stack.set_foreign_tcp();
            kernel.cookies.adopt(stack, clock.now());
            epoll.add(kernel.cookies.as_fd(), TOKEN_COOKIES, Interest::IN).map_err(watch("watch the SYN cookies"))?;
            kernel.init = config.init_pid;
            kernel.unpark();
        }
        let syn_limiter = SynLimiter::new(clock.now());
        let flood_filter = FloodFilter::new(u64::from_ne_bytes(random()?), clock.now(), &tun);
        let packet_steering = PacketSteering::new(clock.now(), bridge.sockets_made());
        let forwards = Forwards::new(&config.addresses, kernel.is_some());
        let mut pump = Pump {
            workers: Workers::thaw(threads, clock.now()),
            bridge,
            kernel,
            resumed_at: None,
            tun,
            edge: Edge::thaw(edge, clock.now()),
            owner: config.owner,
            forwarder,
            epoll,
            mailbox,
            clock,
            slots,
            captures,
            resolver,
            forwards,
            takeover: None,
            late_packets,
            delivered: VecDeque::new(),
            departure: Default::default(),
            memory_review: Default::default(),
            load_meter: Default::default(),
            busy_poll: BusyPoll::new(),
            packet_steering,
            cpu_pinning: CpuPinning::default(),
            syn_limiter,
            flood_filter,
            cookies: CookieResponders::default(),
            is_flooded: false,
            parked,
            is_resume_prepared: false,
            tun_readable: true,
            calls_waiting: false,
            rounds_held: 0,
            refused_packets: 0,
        };
        pump.mirror_edge();
        Ok((pump, programs_ends))
    }

    pub(crate) fn memory_budget(&self) -> netstack::MemoryBudget {
        self.bridge.budget.clone()
    }

    /// Runs until [`commands::Command::Stop`].
    pub(crate) fn run(mut self) {
        let mut events = Events::with_capacity(EVENTS_PER_ROUND);
        loop {
            let timeout = self.timeout();
            if let Err(error) = self.wait(&mut events, timeout) {
                tracing::error!(%error, "the net thread can't wait for events and exits");
                return;
            }
            let mut commanded = false;
            for event in events.iter() {
                commanded |= event.token == TOKEN_COMMAND;
                self.note(event.token, event.ready);
            }
            // Handle all earlier events first, so that the command sees an up-to-date state.
            if !self.parked {
                self.round();
            }
            if commanded && self.handle_commands().is_break() {
                return;
            }
        }
    }

    /// Waits for events, at most for `timeout`.
    fn wait(&mut self, events: &mut Events, timeout: Option<Duration>) -> io::Result<()> {
        if timeout == Some(Duration::ZERO) {
            return self.epoll.wait(events, timeout);
        }
        let begun = std::time::Instant::now();
        if !self.busy_poll.is_worthwhile() {
            self.epoll.wait(events, timeout)?;
            if !events.is_empty() {
                self.busy_poll.slept(begun.elapsed());
            }
            return Ok(());
        }
        let window = timeout.map_or(WINDOW, |timeout| timeout.min(WINDOW));
        while begun.elapsed() < window {
            self.epoll.wait(events, Some(Duration::ZERO))?;
            if !events.is_empty() {
                self.busy_poll.hit();
                return Ok(());
            }
            std::hint::spin_loop();
        }
        self.busy_poll.missed();
        self.epoll.wait(events, timeout.map(|timeout| timeout.saturating_sub(begun.elapsed())))
    }

    /// Notes an event, to be handled in the next round.
    fn note(&mut self, token: u64, ready: Interest) {
        match token {
            TOKEN_TUN => self.tun_readable = true,
            TOKEN_ETH0 => self.forwarder.iter_mut().for_each(|forwarder| forwarder.readable = true),
            TOKEN_MULTICAST => self.forwarder.iter_mut().for_each(|forwarder| forwarder.groups.readable = true),
            TOKEN_LISTENER => self.note_listener(ready),
            TOKEN_COMMAND | TOKEN_OPTIONS => {}
            TOKEN_TAKEOVER => self.takeover.iter_mut().for_each(Takeover::admit_local_clients),
            TOKEN_COOKIES => self.kernel.iter_mut().for_each(KernelTcp::adopt_cookies),
            TOKEN_WORKERS => self.workers.note_reports(),
            TOKEN_HOME => {
                if let Some(remote) = self.bridge.stack.as_remote() {
                    remote.note_ready();
                }
            }
            relay if relay >= TOKEN_RELAYS => {
                if let Some((home, _)) = self.bridge.stack.as_home() {
                    home.note_ready(relay - TOKEN_RELAYS);
                }
            }
            client if port_forward::TOKENS.contains(&client) => self.forwards.note(client),
            key => self.bridge.handle_event(SocketKey(key), ready),
        }
    }

    /// Handles an event on the seccomp listener. A hang-up means that the last filtered process has exited, so the
    /// listener is unregistered.
    fn note_listener(&mut self, ready: Interest) {
        if ready.contains(Interest::IN) {
            self.calls_waiting = true;
        } else {
            drop(self.epoll.remove(self.bridge.listener().as_fd()));
        }
    }

    fn round(&mut self) {
        let now = self.clock.now();
        self.bridge.set_now(now);
        self.workers.receive(&mut self.bridge, now);
        self.bridge.take_hooked_options();
        self.pass_foreign();
        if let Some(remote) = self.bridge.stack.as_remote() {
            remote.receive();
            while let Some(packet) = remote.poll_packet() {
                if let Some(forwarder) = &mut self.forwarder {
                    resolving::from_home(forwarder, &mut self.resolver, packet);
                }
            }
        }
        if let Some((home, stack)) = self.bridge.stack.as_home() {
            home.receive(stack, &mut self.edge, now);
            while let Some((header, packet)) = home.poll_packet() {
                if is_segment_of_resolver(&packet) {
                    stack.handle_packet(now, resolving::received(&packet));
                    continue;
                }
                // A write error is treated as packet loss.
                let _ = self.edge.send(&self.tun, &header, [&packet, &[], &[]], now);
            }
            if home.is_frozen() {
                self.cookies.suspend();
                home.flush();
                return;
            }
        }
        if self.bridge.has_deferred_call() {
            self.serve(now);
            self.bridge.handle_deferred_calls();
        }
        if self.calls_waiting {
            // Handle the syscall before packets, because its caller is blocked. Handle only one: the caller's earlier
            // actions, such as closing a socket, are among the events collected so far, which may not hold for the next
            // syscall.
            self.calls_waiting = false;
            self.serve(now);
            self.bridge.handle_next_call();
        }
        self.is_flooded |= self.edge.release_held(now) && self.kernel.is_none();
        self.receive_returned();
        if self.tun_readable {
            self.receive_packets();
            self.note_more_packets();
        }
        if let Some(forwarder) = &mut self.forwarder {
            forwarder.receive_from_groups(|packet| self.edge.admits(packet, || now));
        }
        self.send_from_job(Amount::OneRound);
        if self.bridge.stack.poll_timeout().is_some_and(|due| due <= now) {
            self.bridge.stack.handle_timeout(now);
        }
        self.bridge.handle_deadlines();
        self.forwards.serve(&mut self.bridge.stack, now);
        self.serve(now);
        loop {
            self.transmit(now);
            // Deferred resets can now be sent, which produces more packets.
            if !self.finish_resets(now) {
                break;
            }
        }
        if self.captures.is_on() {
            self.captures.flush();
        }
        // Sending over loopback inside the stack changes sockets without a packet, and these may have more to send.
        self.serve(now);
        self.transmit(now);
        self.serve_resolver(now);
        if let Some(remote) = self.bridge.stack.as_remote() {
            remote.transmit();
        }
        if self.edge.sweep(|| open_flows(self.kernel.as_ref(), &mut self.bridge)) {
            self.mirror_edge();
        }
        self.review_memory(now);
        self.update_shortcut(now);
        self.update_flood_filter(now);
        self.packet_steering.note_sockets(self.bridge.sockets_made());
        self.packet_steering.tick(now, &self.tun);
        self.cpu_pinning.tick(now);
        let is_observed = self.captures.is_on() || self.bridge.packet_sockets.any();
        self.update_cookies(now, is_observed);
        let Pump { workers, bridge, edge, tun, epoll, clock, .. } = self;
        workers.finish_round(
            &mut workers::Context { bridge, edge, tun, epoll: (epoll, TOKEN_WORKERS), clock: *clock, is_observed },
            now,
        );
    }

    /// Serves the sockets that changed. Bulk data is transmitted before the next socket is served, so that it is still
    /// in the CPU cache for its second copy.
    fn serve(&mut self, now: Instant) {
        if let Some((home, stack)) = self.bridge.stack.as_home() {
            return home.serve(stack, now);
        }
        for _ in 0..SOCKETS_PER_ROUND {
            let Some(key) = self.bridge.serve_next() else { return };
            self.busy_poll.note_socket(key.0);
            if self.bridge.take_pulled() >= BULK_LEN {
                self.transmit(now);
            }
        }
    }

    fn finish_resets(&mut self, now: Instant) -> bool {
        match self.bridge.stack.as_home() {
            Some((home, stack)) => home.finish_resets(stack, now),
            None => self.bridge.finish_resets(),
        }
    }

    /// The timeout for the next epoll_wait(2). `None` means no timeout.
    fn timeout(&mut self) -> Option<Duration> {
        if self.parked {
            return None;
        }
        let home_works = self.bridge.stack.has_work();
        if self.bridge.stack.as_home().is_some_and(|(home, _)| home.is_frozen()) {
            return home_works.then_some(Duration::ZERO);
        }
        let from_job = self.forwarder.as_ref().is_some_and(|forwarder| forwarder.readable || forwarder.groups.readable);
        if self.tun_readable || from_job || !self.edge.returned.is_empty() || self.bridge.has_work() || home_works {
            return Some(Duration::ZERO);
        }
        if self.forwards.has_work(&self.bridge.stack) || self.bridge.has_deferred_call() {
            return Some(Duration::ZERO);
        }
        let due = [
            self.bridge.stack.poll_timeout(),
            self.bridge.next_deadline(),
            self.flood_filter.due(),
            self.cookies.due(),
            self.edge.due(),
            self.resolver.due(),
            self.workers.due(),
            self.memory_review.due,
        ];
        let due = due.into_iter().flatten().min()?;
        Some(due.since(self.clock.now()))
    }
}

/// The local port and the remote address of each connection, unless they are on another node.
fn open_flows(kernel: Option<&KernelTcp>, bridge: &mut Bridge) -> Option<Vec<(u16, std::net::SocketAddr)>> {
    kernel.map(KernelTcp::flows).or_else(|| Some(crate::edge::open_connections(bridge.stack.as_here()?).collect()))
}
