//! A seeded simulation of automatic failover: one job never runs twice, and runs again once the faults end.
//!
//! It drives [`Holder`] and [`Witness`] as the daemon does. Messages are delayed, reordered and lost, links fail in one
//! direction, daemons are stopped and killed, nodes lose power, the job migrates, and each clock has its own rate.
//! The job's node refreshes a standby copy as the daemon's `storage::standby` does, which must never change a copy in use.
//! `SEEDS` sets the number of runs.

use fastrand::Rng;
use lifecycle::lease::{Holder, LEASE_MS, Length, RENEW_MS, Term, Witness};

const NODES: usize = 3;
/// The store's index, as the end of a link.
const STORE: usize = NODES;
const STEP_MS: u64 = 250;
/// How long a shim takes to kill its job.
const KILL_MS: u64 = 750;
const FAULTY_MS: u64 = 600_000;
/// Longer than any delay and a failover.
const CALM_MS: u64 = 120_000;

/// The job's records. A write is a compare-and-swap on all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Records {
    /// `None` while the job is lost.
    owner: Option<usize>,
    /// Changes with each run and migration, as the claim or the manifest does.
    epoch: u64,
    appointment: Option<Appointment>,
    /// The node with the current copy of the job's volume.
    volume: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Appointment {
    epoch: u64,
    witness: Option<(usize, Term)>,
    nonce: u64,
}

#[derive(Debug, Clone, Copy)]
enum Purpose {
    Appoint { attempt: u64 },
    Declare,
    Start,
    Link(Link),
}

/// A connection to a standby copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Link {
    sender: usize,
    id: u64,
}

#[derive(Debug, Clone, Copy)]
enum Message {
    Enlist { attempt: u64, basis: Records, asked_ms: u64 },
    Enlisted { attempt: u64, basis: Records, asked_ms: u64, term: Term },
    Renew { term: Term, asked_ms: u64 },
    Renewed { term: Term, asked_ms: u64 },
    Open(Link),
    Refresh(Link),
    Read(Purpose),
    Found(Purpose, Records),
    Write { purpose: Purpose, basis: Records, new: Records },
    Written(Purpose, Records),
}

struct Packet {
    due_ms: u64,
    from: usize,
    to: usize,
    /// The daemon that has sent the request. No other gets the response.
    client: u64,
    message: Message,
}

struct Daemon {
    run: u64,
    witness: Witness<usize>,
    holder: Holder<usize>,
    /// The only attempt to appoint a witness whose responses still count.
    attempt: u64,
    attempt_until_ms: u64,
    is_settled: bool,
    is_stopped: bool,
    /// Its link to a standby, and that node.
    outgoing: Option<(Link, usize)>,
    /// The link to its own copy, and whether the store has confirmed the sender.
    incoming: Option<(Link, bool)>,
}

struct Node {
    /// The rate of its clock, in thousandths.
    rate: u64,
    offset_ms: u64,
    daemon: Option<Daemon>,
    /// The lease that the shim enforces, while the job runs here.
    shim: Option<Holder<usize>>,
}

struct World {
    rng: Rng,
    now_ms: u64,
    nodes: Vec<Node>,
    records: Records,
    packets: Vec<Packet>,
    is_cut: [[bool; NODES + 1]; NODES + 1],
    is_faulty: bool,
    failovers: usize,
    /// Whether a standby checks its senders against the store.
    checks_senders: bool,
    refreshes: usize,
    has_overwritten: bool,
}

impl World {
    /// The rates of the clocks differ by up to `drift` thousandths.
    fn new(seed: u64, drift: u64, checks_senders: bool) -> World {
        let mut rng = Rng::with_seed(seed);
        let mut node = |_| {
            let rate = 1000 + if rng.bool() { drift } else { 0 };
            Node { rate, offset_ms: rng.u64(..1 << 40), daemon: None, shim: None }
        };
        let nodes = (0..NODES).map(&mut node).collect();
        let (packets, is_cut, now_ms, failovers, refreshes, has_overwritten) = Default::default();
        let records = Records { owner: None, epoch: 0, appointment: None, volume: 0 };
        let mut world = World {
            rng,
            now_ms,
            nodes,
            records,
            packets,
            is_cut,
            is_faulty: true,
            failovers,
            checks_senders,
            refreshes,
            has_overwritten,
        };
        (0..NODES).for_each(|node| world.start_daemon(node));
        world
    }

    fn clock_ms(&self, node: usize) -> u64 {
        self.nodes[node].offset_ms + self.now_ms * self.nodes[node].rate / 1000
    }

    fn instances(&self) -> usize {
        self.nodes.iter().filter(|node| node.shim.is_some()).count()
    }

    fn start_daemon(&mut self, node: usize) {
        let (run, holder) = (self.rng.u64(..), self.nodes[node].shim.clone().unwrap_or_default());
        // Witnesses may differ in their leases, also from one daemon to the next.
        let length = if self.rng.u8(..4) == 0 { Length::Short } else { Length::Standard };
        let witness = Witness::new(run, self.clock_ms(node)).granting(length);
        let (attempt, attempt_until_ms, is_settled, is_stopped, outgoing, incoming) = Default::default();
        self.nodes[node].daemon = Some(Daemon {
            run,
            witness,
            holder,
            attempt,
            attempt_until_ms,
            is_settled,
            is_stopped,
            outgoing,
            incoming,
        });
    }

    /// Begins or ends a run. The daemon's keeper lasts for one.
    fn set_running(&mut self, node: usize, runs: bool) {
        self.nodes[node].shim = runs.then(Holder::default);
        if let Some(daemon) = &mut self.nodes[node].daemon {
            (daemon.holder, daemon.attempt, daemon.is_settled) = (Holder::default(), daemon.attempt + 1, false);
            daemon.outgoing = None;
            daemon.incoming.take_if(|_| runs);
        }
    }

    fn send(&mut self, from: usize, to: usize, client: u64, message: Message) {
        let delay_ms = match self.rng.u8(..100) {
            _ if !self.is_faulty => 0,
            0..5 => return,
            5..8 => self.rng.u64(..3 * LEASE_MS),
            8..20 => self.rng.u64(..3000),
            _ => 0,
        };
        if !self.is_cut[from][to] {
            self.packets.push(Packet { due_ms: self.now_ms + delay_ms, from, to, client, message });
        }
    }

    fn strike(&mut self) {
        let (node, other) = (self.rng.usize(..NODES), self.rng.usize(..=NODES));
        match self.rng.u16(..400) {
            0 | 1 => self.is_cut[node][other] = true,
            2 | 3 => self.is_cut[other][node] = true,
            4 => self.is_cut[node] = [true; NODES + 1],
            5 => self.is_cut.iter_mut().for_each(|from| from[other] = true),
            6..9 => self.is_cut = Default::default(),
            9 => self.nodes[node].daemon = None,
            10 => (self.nodes[node].daemon, self.nodes[node].shim) = (None, None),
            11 => self.nodes[node].daemon.iter_mut().for_each(|daemon| daemon.is_stopped = true),
            12..20 => self.repair(node),
            20 => self.set_running(node, false),
            // A migration, or with the same node one that is aborted.
            21..24 if other < NODES && self.records.owner == Some(node) && self.nodes[node].shim.is_some() => {
                (self.records.owner, self.records.epoch) = (Some(other), self.records.epoch + 1);
                self.records.volume = other;
                if other == node {
                    self.nodes[node].daemon.iter_mut().for_each(|daemon| daemon.is_settled = false);
                } else {
                    self.set_running(node, false);
                    self.set_running(other, true);
                }
            }
            _ => {}
        }
    }

    fn repair(&mut self, node: usize) {
        match &mut self.nodes[node].daemon {
            Some(daemon) => daemon.is_stopped = false,
            None => self.start_daemon(node),
        }
    }

    fn step(&mut self) {
        self.now_ms += STEP_MS;
        for node in 0..NODES {
            let deadline_ms = self.nodes[node].shim.as_ref().and_then(Holder::deadline_ms);
            if deadline_ms.is_some_and(|deadline_ms| deadline_ms + KILL_MS <= self.clock_ms(node)) {
                self.set_running(node, false);
            }
            if self.now_ms.is_multiple_of(RENEW_MS) {
                self.tick(node);
            }
        }
        loop {
            let is_stopped = |to: usize| to < NODES && self.nodes[to].daemon.as_ref().is_some_and(|it| it.is_stopped);
            let due = self.packets.iter().position(|packet| packet.due_ms <= self.now_ms && !is_stopped(packet.to));
            let Some(index) = due else { return };
            let packet = self.packets.swap_remove(index);
            if packet.to == STORE { self.serve(&packet) } else { self.receive(&packet) }
        }
    }

    fn tick(&mut self, node: usize) {
        let (now_ms, runs) = (self.clock_ms(node), self.nodes[node].shim.is_some());
        let Some(daemon) = self.nodes[node].daemon.as_mut().filter(|daemon| !daemon.is_stopped) else { return };
        daemon.witness.poll_expiry(now_ms);
        let renewals = daemon.holder.promises().iter();
        let mut messages =
            Vec::from_iter(renewals.map(|it| (it.witness, Message::Renew { term: it.term, asked_ms: now_ms })));
        messages.push((STORE, Message::Read(Purpose::Declare)));
        let is_sound = daemon.holder.promises().len() == 1 && daemon.holder.sound(now_ms).is_some();
        if !runs {
            messages.push((STORE, Message::Read(Purpose::Start)));
        } else if !(daemon.is_settled && is_sound) && now_ms >= daemon.attempt_until_ms {
            (daemon.attempt, daemon.attempt_until_ms) = (daemon.attempt + 1, now_ms + 2000);
            messages.push((STORE, Message::Read(Purpose::Appoint { attempt: daemon.attempt })));
        }
        match daemon.outgoing {
            _ if !runs => {}
            Some((link, standby)) if self.rng.u8(..20) > 0 => {
                messages.push((standby, Message::Refresh(link)));
            }
            _ => {
                let (link, standby) =
                    (Link { sender: node, id: self.rng.u64(..) }, (node + self.rng.usize(1..NODES)) % NODES);
                daemon.outgoing = Some((link, standby));
                messages.push((standby, Message::Open(link)));
            }
        }
        let client = daemon.run;
        messages.into_iter().for_each(|(to, message)| self.send(node, to, client, message));
    }

    fn serve(&mut self, packet: &Packet) {
        let response = match packet.message {
            Message::Read(purpose) => Message::Found(purpose, self.records),
            Message::Write { purpose, basis, new } if basis == self.records => {
                self.failovers += usize::from(matches!(purpose, Purpose::Declare));
                self.records = new;
                Message::Written(purpose, new)
            }
            _ => return,
        };
        self.send(STORE, packet.from, packet.client, response);
    }

    fn receive(&mut self, &Packet { from, to: node, client, message, .. }: &Packet) {
        let (now_ms, nonce) = (self.clock_ms(node), self.rng.u64(..));
        let Node { daemon: Some(daemon), shim, .. } = &mut self.nodes[node] else { return };
        let appoint = |attempt, basis: Records, witness| {
            let new = Records { appointment: Some(Appointment { epoch: basis.epoch, witness, nonce }), ..basis };
            Some((STORE, Message::Write { purpose: Purpose::Appoint { attempt }, basis, new }))
        };
        let next = match message {
            Message::Enlist { attempt, basis, asked_ms } => {
                let term = daemon.witness.handle_enlistment(from, now_ms);
                Some((from, Message::Enlisted { attempt, basis, asked_ms, term }))
            }
            Message::Renew { term, asked_ms } => daemon
                .witness
                .handle_renewal(&from, term, now_ms)
                .then_some((from, Message::Renewed { term, asked_ms })),
            Message::Open(link) => {
                daemon.incoming = Some((link, false));
                let client = daemon.run;
                return self.send(node, STORE, client, Message::Read(Purpose::Link(link)));
            }
            Message::Refresh(link) if daemon.incoming == Some((link, true)) => {
                self.refreshes += 1;
                self.has_overwritten |= shim.is_some();
                None
            }
            _ if client != daemon.run => None,
            Message::Found(Purpose::Link(link), records) if daemon.incoming == Some((link, false)) => {
                daemon.incoming = (records.volume == link.sender || !self.checks_senders).then_some((link, true));
                None
            }
            Message::Renewed { term, asked_ms } => {
                daemon.holder.handle_renewal(term, asked_ms);
                None
            }
            Message::Found(Purpose::Appoint { attempt }, basis)
                if attempt == daemon.attempt && basis.owner == Some(node) =>
            {
                match (daemon.holder.sound(now_ms), self.rng.usize(..NODES)) {
                    (Some(sound), _) => appoint(attempt, basis, Some((sound.witness, sound.term))),
                    (None, other) if other == node => appoint(attempt, basis, None),
                    (None, other) => Some((other, Message::Enlist { attempt, basis, asked_ms: now_ms })),
                }
            }
            Message::Enlisted { attempt, basis, asked_ms, term } if attempt == daemon.attempt => {
                daemon.holder.handle_enlistment(from, term, asked_ms);
                appoint(attempt, basis, Some((from, term)))
            }
            Message::Written(Purpose::Appoint { attempt }, new) if attempt == daemon.attempt => {
                daemon.holder.handle_appointment(new.appointment.and_then(|it| Some(it.witness?.1)));
                daemon.is_settled = true;
                None
            }
            Message::Found(purpose @ Purpose::Declare, basis) => {
                let witness = basis.appointment.filter(|it| it.epoch == basis.epoch).and_then(|it| it.witness);
                let is_lost = witness.is_some_and(|(it, term)| it == node && daemon.witness.has_expired(term, now_ms));
                let new = Records { owner: None, appointment: None, ..basis };
                is_lost.then_some((STORE, Message::Write { purpose, basis, new }))
            }
            Message::Found(purpose @ Purpose::Start, basis)
                if shim.is_none() && basis.owner.is_none_or(|owner| owner == node) =>
            {
                let new = Records { owner: Some(node), epoch: basis.epoch + 1, appointment: None, volume: node };
                Some((STORE, Message::Write { purpose, basis, new }))
            }
            // A driver has one claim in progress at a time, so it never acts on the response to an earlier one.
            Message::Written(Purpose::Start, new) if shim.is_none() && new.epoch == self.records.epoch => {
                return self.set_running(node, true);
            }
            _ => None,
        };
        if let Some(lease) = shim {
            lease.clone_from(&daemon.holder);
        }
        if let Some((to, message)) = next {
            self.send(node, to, client, message);
        }
    }
}

/// Returns the world at the end.
fn simulate(seed: u64, drift: u64, checks_senders: bool) -> Result<World, String> {
    let mut world = World::new(seed, drift, checks_senders);
    while world.now_ms < FAULTY_MS + CALM_MS {
        if world.now_ms < FAULTY_MS {
            world.strike();
        } else {
            (world.is_faulty, world.is_cut) = Default::default();
            (0..NODES).for_each(|node| world.repair(node));
        }
        world.step();
        if world.instances() > 1 {
            return Err(format!("seed {seed}: two instances at {} ms", world.now_ms));
        }
        if world.has_overwritten {
            return Err(format!("seed {seed}: a refresh changes a copy in use at {} ms", world.now_ms));
        }
    }
    assert_eq!(world.instances(), 1, "seed {seed}: the job doesn't run again");
    Ok(world)
}

fn seeds() -> u64 {
    std::env::var("SEEDS").map_or(50, |count| count.parse().expect("SEEDS is a number"))
}

#[test]
fn a_job_never_runs_twice() {
    let worlds = (0..seeds()).map(|seed| simulate(seed, 50, true).unwrap());
    let (failovers, refreshes) = worlds.fold((0, 0), |sums, it| (sums.0 + it.failovers, sums.1 + it.refreshes));
    println!("{failovers} failovers and {refreshes} refreshes in {} runs", seeds());
    assert!(failovers > 0 && refreshes > 0);
}

/// This shows that the simulation reaches the cases that matter.
#[test]
fn clocks_that_break_the_assumption_make_it_run_twice() {
    assert!((0..200).any(|seed| simulate(seed, 300, true).is_err_and(|error| error.contains("two instances"))));
}

#[test]
fn a_standby_that_trusts_any_sender_overwrites_a_copy_in_use() {
    assert!((0..200).any(|seed| simulate(seed, 50, false).is_err_and(|error| error.contains("in use"))));
}
