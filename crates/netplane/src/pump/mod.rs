//! The net thread: waits for packets, bytes, calls, timers and commands, and handles them.
//!
//! A round reads what has arrived (packets in a batch, then events of socket pairs, then calls), lets the bridge serve
//! every socket that changed, and finally sends packets until the stack has none. So one acknowledgement and one
//! segment answer a whole batch.

mod busy_poll;
pub(crate) mod commands;
mod cpu_pinning;
mod packet_steering;

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use netstack::{Checksum, Handled, Instant, RxPacket, Secrets};
use rustc_hash::FxHashMap;
use sys::epoll::{Epoll, Events, Interest};
use sys::seccomp::Listener;
use sys::tun::{self, Tun};

use crate::bridge::pair_pool::Stock;
use crate::bridge::zero_copy::{BATCH, SlotPool};
use crate::bridge::{Bridge, SERVED_A_ROUND, SocketKey};
use crate::capture::Recorder;
use crate::capture::pcapng::Direction;
use crate::config::NetConfig;
use crate::error::NetError;
use crate::eth0::forwarder::{self, Amount, Viewers, WHOLE, Wire};
use crate::eth0::multicast::Groups;
use crate::filters::flood::KernelFilter;
use crate::filters::syn_limiter::{SynLimiter, is_syn};
use crate::home::{HomeConnection, HomeServer, Packet, RemoteStack};
use crate::image::NetImage;
use crate::image::preview::NetPreview;
use crate::pump::busy_poll::{BusyPoll, WINDOW};
use crate::pump::commands::{Command, Mailbox};
use crate::pump::cpu_pinning::CpuPinning;
use crate::pump::packet_steering::PacketSteering;
use crate::random::random;
use crate::stack::Stack;

const TOKEN_TUN: u64 = u64::MAX;
const TOKEN_LISTENER: u64 = u64::MAX - 1;
const TOKEN_COMMAND: u64 = u64::MAX - 2;
const TOKEN_WIRE: u64 = u64::MAX - 3;
const TOKEN_HOME: u64 = u64::MAX - 4;
const TOKEN_GROUPS: u64 = u64::MAX - 5;
/// Tokens of the lines to a home begin here, beyond the keys of all sockets.
const TOKEN_LINES: u64 = 1 << 62;

/// Bytes of packets read in one round before sockets are served: enough to batch, few enough to keep the answer prompt and in
/// the processor's cache.
const BYTES_A_ROUND: usize = 512 << 10;
/// Rounds in a row, while packets wait, before data in order is acknowledged.
const ROUNDS_A_SERIES: u32 = 4;
/// The least that a packet counts, in bytes. A round has to read more acknowledgements than it sends packets, or they
/// pile up.
const PACKET_WEIGHT: usize = 2 << 10;
/// Packets from this length on are bulk rather than requests and answers.
const BULK_LEN: usize = 8 << 10;

/// Events handled at once.
const EVENTS_A_ROUND: usize = 256;

/// How the plane begins.
pub(crate) enum Start {
    Fresh,
    Thaw(Box<NetImage>, Stock, Option<(HomeConnection, u64)>),
}

/// The state of the net thread.
pub(crate) struct Pump {
    bridge: Bridge,
    tun: Tun,
    wire: Option<Wire>,
    epoll: Rc<Epoll>,
    mailbox: Mailbox,
    clock: Clock,
    slots: SlotPool,
    recorder: Recorder,
    /// Packets for the process's kernel that came to a former home while the process was on its way.
    late_packets: Vec<Packet>,
    busy_poll: BusyPoll,
    packet_steering: PacketSteering,
    cpu_pinning: CpuPinning,
    syn_limiter: SynLimiter,
    kernel_filter: KernelFilter,
    /// A flood was noticed in this round.
    is_flooded: bool,
    parked: bool,
    tun_readable: bool,
    calls_waiting: bool,
    /// Rounds since acknowledgments of data in order were last sent.
    rounds_held: u32,
    refused_packets: u64,
}

/// The stack's clock: CLOCK_MONOTONIC since the start of the thread.
pub(crate) struct Clock(std::time::Instant);

impl Clock {
    fn now(&self) -> Instant {
        Instant::from_nanos(u64::try_from(self.0.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }
}

impl Pump {
    pub(crate) fn new(
        config: NetConfig,
        start: Start,
        tun: OwnedFd,
        listener: OwnedFd,
        mailbox: Mailbox,
    ) -> Result<(Pump, BTreeMap<SocketKey, OwnedFd>), NetError> {
        if let Err(error) = sys::process::raise_descriptor_limit() {
            tracing::warn!(%error, "can't raise the limit of open descriptors; the job can have fewer connections");
        }
        if let Some(namespace) = &config.namespace {
            sys::netns::enter(namespace.as_fd()).map_err(NetError::io("enter the job's network namespace"))?;
        }
        let slots = SlotPool::new().map_err(NetError::io("get memory for packets"))?;
        let clock = Clock(std::time::Instant::now());
        let parked = matches!(start, Start::Thaw(..));
        let (epoll, pairs, start) = match start {
            Start::Fresh => (Epoll::new().map_err(NetError::io("make an epoll instance"))?, FxHashMap::default(), None),
            Start::Thaw(image, stock, home) => {
                let (epoll, pairs) = stock.into_parts();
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

        let stack_config = config.stack_config();
        let wire = match config.eth0 {
            Some(eth0) => {
                let groups = Groups::new(config.multicast);
                groups.watch(&epoll, TOKEN_GROUPS).map_err(watch("watch the node's networks for multicast"))?;
                let wire = Wire::new(eth0, config.addresses.clone(), groups)
                    .map_err(watch("ask the job's eth0 for its address"))?;
                epoll
                    .add(wire.as_fd(), TOKEN_WIRE, Interest::IN | Interest::EDGE)
                    .map_err(watch("watch the job's eth0"))?;
                Some(wire)
            }
            None => None,
        };

        let mut recorder = Recorder::new(config.site);
        let mut late_packets = Vec::new();
        let (bridge, programs_ends) = match start {
            None => {
                let stack = netstack::Stack::new(stack_config, Secrets(random()?), clock.now());
                (Bridge::new(Stack::here(stack), listener, Rc::clone(&epoll), config.init_pid), BTreeMap::new())
            }
            Some((image, home)) => {
                let NetImage { stack, away, inner, bridge, recordings, packets } = *image;
                if let Some(remote) = &away {
                    let lacking = packets.into_iter().filter(|(number, _)| *number >= remote.packet());
                    late_packets = lacking.map(|(_, packet)| packet).collect();
                }
                recorder.thaw(recordings);
                let mut stack = match (stack, away, home) {
                    (Some(stack), ..) => Stack::here(netstack::Stack::thaw(*stack, clock.now(), stack_config)?),
                    (None, Some(image), Some((home, epoch))) => {
                        let remote = RemoteStack::new(home, epoch, image);
                        remote.watch(&epoll, TOKEN_HOME).map_err(watch("watch the line to the job's home"))?;
                        Stack::remote(remote)
                    }
                    _ => return Err(NetError::NoLine),
                };
                stack.thaw_inner(clock.now(), inner)?;
                Bridge::thaw(stack, bridge, listener, Rc::clone(&epoll), config.init_pid, pairs)?
            }
        };
        let syn_limiter = SynLimiter::new(clock.now());
        let kernel_filter = KernelFilter::new(u64::from_ne_bytes(random()?), clock.now(), &tun);
        let packet_steering = PacketSteering::new(clock.now(), bridge.sockets_made());
        let pump = Pump {
            bridge,
            tun,
            wire,
            epoll,
            mailbox,
            clock,
            slots,
            recorder,
            late_packets,
            busy_poll: BusyPoll::new(),
            packet_steering,
            cpu_pinning: CpuPinning::default(),
            syn_limiter,
            kernel_filter,
            is_flooded: false,
            parked,
            tun_readable: true,
            calls_waiting: false,
            rounds_held: 0,
            refused_packets: 0,
        };
        Ok((pump, programs_ends))
    }

    /// Runs until [`Command::Stop`].
    pub(crate) fn run(mut self) {
        let mut events = Events::with_capacity(EVENTS_A_ROUND);
        loop {
            let timeout = self.timeout();
            if let Err(error) = self.wait(&mut events, timeout) {
                tracing::error!(%error, "the net thread can't wait for events any more and ends");
                return;
            }
            let mut commanded = false;
            for event in events.iter() {
                commanded |= event.token == TOKEN_COMMAND;
                self.note(event.token, event.ready);
            }
            // Whatever arrived before a command is handled first, so that the command finds an up-to-date state.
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
        if !self.busy_poll.pays() {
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
            TOKEN_WIRE => self.wire.iter_mut().for_each(|wire| wire.readable = true),
            TOKEN_GROUPS => self.wire.iter_mut().for_each(|wire| wire.groups.readable = true),
            TOKEN_LISTENER => self.note_listener(ready),
            TOKEN_COMMAND => {}
            TOKEN_HOME => {
                if let Some(remote) = self.bridge.stack.as_remote() {
                    remote.note_ready();
                }
            }
            line if line >= TOKEN_LINES => {
                if let Some((home, _)) = self.bridge.stack.as_home() {
                    home.note_ready(line - TOKEN_LINES);
                }
            }
            key => self.bridge.handle_event(SocketKey(key), ready),
        }
    }

    /// Notes waiting calls; the end of the last process under the filter shows as a hang-up, after which there is nothing
    /// to wait for.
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
        if let Some(remote) = self.bridge.stack.as_remote() {
            remote.receive();
            while let Some((header, packet)) = remote.poll_packet() {
                self.wire.iter_mut().for_each(|wire| wire.receive(&header, &packet));
            }
        }
        if let Some((home, stack)) = self.bridge.stack.as_home() {
            home.receive(stack, now);
            while let Some((header, packet)) = home.poll_packet() {
                // A packet that the kernel refuses is a lost packet.
                let _ = self.tun.send(&[IoSlice::new(&header), IoSlice::new(&packet)]);
            }
            if home.is_frozen() {
                home.flush();
                return;
            }
        }
        if self.calls_waiting {
            // Before the packets, because the caller is blocked until its call is answered. One call at a time: what
            // its caller did before, such as closing a socket, is among the events noted so far. For the next call that
            // may not be so.
            self.calls_waiting = false;
            self.serve(now);
            self.bridge.handle_next_call();
        }
        if self.tun_readable {
            self.receive_packets();
            self.note_more_packets();
        }
        self.wire.iter_mut().for_each(Wire::receive_from_groups);
        self.send_from_job(Amount::ARound);
        if self.bridge.stack.poll_timeout().is_some_and(|due| due <= now) {
            self.bridge.stack.handle_timeout(now);
        }
        self.bridge.handle_deadlines();
        self.serve(now);
        loop {
            self.transmit(now);
            // Connections that waited for their last bytes to leave may now be reset, which makes new packets.
            if !self.finish_resets(now) {
                break;
            }
        }
        if self.recorder.is_on() {
            self.recorder.flush();
        }
        // Sending over loopback inside the stack changes sockets without a packet, and these may have more to send.
        self.serve(now);
        self.transmit(now);
        if let Some(remote) = self.bridge.stack.as_remote() {
            remote.transmit();
        }
        self.tend_kernel_filter(now);
        self.packet_steering.note_sockets(self.bridge.sockets_made());
        self.packet_steering.turn(now, &self.tun);
        self.cpu_pinning.turn(now);
    }

    /// Attaches the kernel's filter when a flood was noticed, and turns its maps when that is due.
    fn tend_kernel_filter(&mut self, now: Instant) {
        let Pump { bridge, kernel_filter, is_flooded, tun, .. } = self;
        let due = kernel_filter.due().is_some_and(|due| due <= now);
        if !due && !*is_flooded {
            return;
        }
        let stack = bridge.stack.as_here();
        let flows = stack.as_deref().into_iter().flat_map(|stack| {
            stack.sockets().filter_map(|id| {
                let (local, remote) = stack.tcp_endpoints(id);
                local.zip(remote)
            })
        });
        *is_flooded = false;
        if due {
            kernel_filter.turn(now, tun, flows);
        } else {
            kernel_filter.begin(now, tun, flows);
        }
    }

    /// Passes on the packets that the job's kernel has sent, to the TUN device or to the job's home.
    fn send_from_job(&mut self, amount: Amount) {
        let Pump { bridge, wire, tun, recorder, .. } = self;
        let Some(wire) = wire else { return };
        wire.sends_tcp = bridge.observers.any();
        match bridge.stack.as_remote() {
            Some(remote) => wire.send_outward(amount, recorder, &mut |header, packet| {
                remote.send_packet(header, packet);
                Ok(())
            }),
            None => wire.send_outward(amount, recorder, &mut |header, packet| {
                tun.send(&[IoSlice::new(header), IoSlice::new(packet)])
            }),
        }
    }

    /// Serves the sockets that changed. Bulk data that a program wrote is sent before the next socket is served: it is
    /// copied twice, and is still in the processor's cache the second time.
    fn serve(&mut self, now: Instant) {
        if let Some((home, stack)) = self.bridge.stack.as_home() {
            return home.serve(stack, now);
        }
        for _ in 0..SERVED_A_ROUND {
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

    fn receive_packets(&mut self) {
        if self.slots.is_short() {
            self.bridge.settle_loans();
        }
        let mut budget = BYTES_A_ROUND;
        while budget > 0 && self.tun_readable {
            let count = self.read_batch(&mut budget);
            (0..count).for_each(|place| self.handle_packet(place));
        }
    }

    /// Reads packets until there is none or the batch is full; returns how many.
    fn read_batch(&mut self, budget: &mut usize) -> usize {
        for place in 0..BATCH {
            match self.tun.receive(self.slots.buffer(place)) {
                Ok(length) => {
                    self.slots.set_length(place, length);
                    *budget = budget.saturating_sub(length.max(PACKET_WEIGHT));
                }
                Err(error) => {
                    self.tun_readable = false;
                    if error.kind() != io::ErrorKind::WouldBlock {
                        tracing::warn!(%error, "can't read the TUN device");
                    }
                    return place;
                }
            }
        }
        BATCH
    }

    /// Handles one packet of the batch.
    fn handle_packet(&mut self, place: usize) {
        let Pump {
            bridge,
            wire,
            slots,
            recorder,
            busy_poll,
            packet_steering,
            cpu_pinning,
            syn_limiter,
            is_flooded,
            clock,
            ..
        } = self;
        let (whole, lender) = slots.packet(place);
        let Some((header_bytes, data)) = whole.split_first_chunk() else {
            return;
        };
        let header = tun::Header::decode(header_bytes);
        let checksum = match header.checksum {
            tun::Checksum::Full => Checksum::Verify,
            tun::Checksum::Partial { .. } | tun::Checksum::Verified => Checksum::Verified,
        };
        let is_bulk = whole.len() >= BULK_LEN;
        if is_bulk {
            busy_poll.note_bulk();
            cpu_pinning.note_bulk();
        }
        let gso_size = header.segmentation.map(|segmentation| segmentation.size);
        if recorder.is_on() {
            recorder.packet(Direction::In, &[data]);
        }
        if !syn_limiter.admits(data, || clock.now()) {
            *is_flooded = true;
            return;
        }
        if is_syn(data) {
            bridge.sweep_for_syn();
        }
        let handled = bridge.handle_packet(RxPacket { data, checksum, gso_size }, lender);
        if is_bulk && bridge.lends_to_several() {
            packet_steering.note_bulk();
        }
        if handled == Handled::Foreign {
            pass_to_job(wire.as_mut(), bridge, header_bytes, data);
        } else if bridge.observers.any()
            && let Some(wire) = wire
        {
            let to = if bridge.observers.any_raw() { forwarder::viewers(data) } else { Viewers::PacketSockets };
            wire.show(&[data], to);
        }
        while let Some(packet) = bridge.stack.poll_foreign() {
            pass_to_job(wire.as_mut(), bridge, &WHOLE, &packet);
        }
        slots.advance(place);
    }

    /// Reports to the stack whether more packets wait, which the next round reads. Every [`ROUNDS_A_SERIES`] rounds the
    /// answer is no, so that no sender waits for its acknowledgment while others send.
    fn note_more_packets(&mut self) {
        self.rounds_held = if self.tun_readable { (self.rounds_held + 1) % ROUNDS_A_SERIES } else { 0 };
        if let Some(stack) = self.bridge.stack.as_here() {
            stack.set_more_queued(self.rounds_held > 0);
        }
    }

    fn transmit(&mut self, now: Instant) {
        while let Some(packet) = self.bridge.stack.poll_transmit(now) {
            if self.recorder.is_on() {
                self.recorder.packet(Direction::Out, &[packet.header, packet.payload[0], packet.payload[1]]);
            }
            if self.bridge.observers.any()
                && let Some(wire) = &mut self.wire
            {
                wire.show(&[packet.header, packet.payload[0], packet.payload[1]], Viewers::PacketSockets);
            }
            if packet.payload[0].len() >= BULK_LEN {
                self.busy_poll.note_bulk();
                self.packet_steering.note_bulk();
            }
            self.is_flooded |= self.kernel_filter.note_sent(now, packet.header);
            let header = tun::Header {
                checksum: packet.checksum.map_or(tun::Checksum::Full, |checksum| tun::Checksum::Partial {
                    start: checksum.start,
                    offset: checksum.offset,
                }),
                segmentation: packet.gso.map(|gso| tun::Segmentation {
                    size: gso.size,
                    header_len: gso.header_len,
                    v6: gso.v6,
                    ecn: gso.ecn,
                }),
            }
            .encode();
            let slices = [
                IoSlice::new(&header),
                IoSlice::new(packet.header),
                IoSlice::new(packet.payload[0]),
                IoSlice::new(packet.payload[1]),
            ];
            // A packet that the kernel refuses is a lost packet, which TCP sends again.
            if let Err(error) = self.tun.send(&slices) {
                if self.refused_packets.is_power_of_two() || self.refused_packets == 0 {
                    tracing::warn!(%error, count = self.refused_packets + 1, "the TUN device refuses packets");
                }
                self.refused_packets += 1;
            }
        }
    }

    /// How long to sleep; `None`: until an event.
    fn timeout(&mut self) -> Option<Duration> {
        if self.parked {
            return None;
        }
        let home_works = self.bridge.stack.has_work();
        if self.bridge.stack.as_home().is_some_and(|(home, _)| home.is_frozen()) {
            return home_works.then_some(Duration::ZERO);
        }
        let from_job = self.wire.as_ref().is_some_and(|wire| wire.readable || wire.groups.readable);
        if self.tun_readable || from_job || self.bridge.has_work() || home_works {
            return Some(Duration::ZERO);
        }
        let due = [self.bridge.stack.poll_timeout(), self.bridge.next_deadline(), self.kernel_filter.due()];
        let due = due.into_iter().flatten().min()?;
        Some(due.since(self.clock.now()))
    }

    /// Handles all queued commands. Sending a reply fails only if the caller has stopped waiting for it.
    fn handle_commands(&mut self) -> std::ops::ControlFlow<()> {
        self.mailbox.wake.clear();
        while let Ok(command) = self.mailbox.commands.try_recv() {
            match command {
                Command::Park(answer) => {
                    self.park();
                    let _ = answer.send(());
                }
                Command::Precopy { keys, reset, answer } => {
                    if reset {
                        self.bridge.reset_precopied();
                    }
                    let (stack, sockets) = self.bridge.precopy(&keys);
                    let _ = answer.send(NetPreview { stack, sockets });
                }
                Command::Freeze { stays, changed_only, answer } => {
                    self.park();
                    let _ = answer.send(self.freeze(stays, changed_only));
                }
                Command::BecomeHome { epoch, board, answer } => {
                    let ids = self.bridge.ids();
                    self.bridge.leave();
                    // The process's own node answers its calls.
                    drop(self.epoll.remove(self.bridge.listener().as_fd()));
                    self.wire = None;
                    let home = HomeServer::new(epoch, ids.into_iter(), Rc::clone(&self.epoll), board);
                    self.bridge.stack.become_home(home);
                    self.unpark();
                    let _ = answer.send(());
                }
                Command::AddLine { line, peer, answer } => {
                    if let Some((home, _)) = self.bridge.stack.as_home() {
                        home.add_line(line, peer, |line| TOKEN_LINES + line);
                    }
                    let _ = answer.send(());
                }
                Command::Abandon(reason) => {
                    let now = self.clock.now();
                    if let Some((home, stack)) = self.bridge.stack.as_home() {
                        home.abandon(reason, stack, now);
                        self.round();
                    }
                }
                Command::Resume(answer) => {
                    self.unpark();
                    let _ = answer.send(());
                }
                Command::Retire(answer) => {
                    self.park();
                    // The caller's duplicate outlives this thread, which only has to end now.
                    match self.tun.as_fd().try_clone_to_owned() {
                        Ok(tun) => _ = answer.send(tun),
                        Err(error) => tracing::error!(%error, "can't hand the TUN device over"),
                    }
                    self.recorder.end();
                    // Each of the job's sockets is about to hang up, which is no reason to wake.
                    let mut next = crossbeam::channel::Select::new();
                    next.recv(&self.mailbox.commands);
                    next.ready();
                }
                Command::Record { number, snap_length, answer } => {
                    let _ = answer.send(self.recorder.claim(number, snap_length));
                }
                Command::Describe(answer) => {
                    if !self.parked {
                        self.bridge.sweep();
                    }
                    let _ = answer.send(self.bridge.describe());
                }
                Command::Keys(answer) => _ = answer.send((self.bridge.descriptor_keys(), self.bridge.landlock_calls)),
                Command::RefusedQueue(answer) => _ = answer.send(self.bridge.refused_queue()),
                Command::IsQuiet(answer) => {
                    let home_works = self.bridge.stack.as_home().is_some_and(|(home, _)| home.has_work());
                    let quiet = !home_works && self.bridge.is_quiet();
                    let _ = answer.send(quiet);
                }
                Command::Stop => return std::ops::ControlFlow::Break(()),
            }
        }
        std::ops::ControlFlow::Continue(())
    }

    fn freeze(&mut self, stays: bool, changed_only: bool) -> Result<NetImage, NetError> {
        let now = self.clock.now();
        self.bridge.set_now(now);
        self.note_all().map_err(NetError::io("read the events of the sockets"))?;
        let changed_only = changed_only && !stays;
        let bridge = self.bridge.freeze(changed_only)?;
        let stack = match (stays, changed_only) {
            (true, _) => None,
            (false, true) => self.bridge.stack.freeze_changed(now),
            (false, false) => self.bridge.stack.freeze(now),
        };
        let remote = if stack.is_none() { Some(self.bridge.stack.remote_image(&self.bridge.ids())?) } else { None };
        let packets = self.bridge.stack.as_home().map(|(home, _)| home.kept_packets()).unwrap_or_default();
        let inner = self.bridge.stack.freeze_inner(now);
        Ok(NetImage { stack, away: remote, inner, bridge, recordings: self.recorder.freeze(), packets })
    }

    /// Notes all events so far.
    fn note_all(&mut self) -> io::Result<()> {
        let mut events = Events::with_capacity(EVENTS_A_ROUND);
        loop {
            self.epoll.wait(&mut events, Some(Duration::ZERO))?;
            for event in events.iter() {
                self.note(event.token, event.ready);
            }
            // A level-triggered event, such as that of a command, is reported each time and must not keep the thread
            // here.
            if events.iter().count() < EVENTS_A_ROUND {
                return Ok(());
            }
        }
    }

    /// Stops handling everything but commands. The seccomp listener is level-triggered and would keep waking the
    /// thread.
    fn park(&mut self) {
        if !self.parked {
            self.parked = true;
            // What the job's kernel has sent isn't part of the image.
            self.send_from_job(Amount::Everything);
            drop(self.epoll.modify(self.bridge.listener().as_fd(), TOKEN_LISTENER, Interest::empty()));
        }
    }

    fn unpark(&mut self) {
        if self.parked {
            self.parked = false;
            self.tun_readable = true;
            if let Some(wire) = &mut self.wire {
                wire.readable = true;
                self.late_packets.drain(..).for_each(|(header, packet)| wire.receive(&header, &packet));
                self.bridge.observers.look();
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
            // The pairs' events were noted meanwhile; the next round handles them.
            self.bridge.enqueue_busy();
        }
    }
}

/// Passes a packet that isn't for the stack to the kernel of the job's programs, here or on another node.
fn pass_to_job(wire: Option<&mut Wire>, bridge: &mut Bridge, header: &[u8; tun::HEADER_LEN], packet: &[u8]) {
    match wire {
        Some(wire) => wire.receive(header, packet),
        None => {
            if let Some((home, _)) = bridge.stack.as_home() {
                home.send_packet(header, packet);
            }
        }
    }
}
