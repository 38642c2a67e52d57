//! Simulates both state machines, the cluster store and the connection under a seeded scheduler that injects delays,
//! message loss, disconnections and crashes.
//!
//! At every step at most one side runs the job. At the end, when the store is reachable again, no side is frozen and
//! the job runs on the owner recorded in the store, unless that node crashed. Packets arrive during the pause;
//! the job gets none twice, and misses none unless the connection broke. A failure prints the seed to replay.

use std::collections::VecDeque;
use std::time::Duration;

use handoff::frame::{HEADER_LEN, Header, encode};
use handoff::message::{Claim, Message, Offer};
use handoff::source::{self, Extension, Source};
use handoff::target::{self, Target};
use handoff::{Ownership, Timer};

const SOURCE: &str = "A";
const TARGET: &str = "B";
const EPOCH: u64 = 7;
/// The store's content when it has no record of the job.
const NO_RECORD: (&str, u64) = ("none", 0);
/// A successful migration takes about 60 steps. Even with all faults it must finish well within this limit.
const STEP_LIMIT: usize = 20_000;

struct Random(fastrand::Rng);

impl Random {
    fn new(seed: u64) -> Random {
        Random(fastrand::Rng::with_seed(seed))
    }

    fn below(&mut self, bound: usize) -> usize {
        self.0.usize(..bound)
    }

    fn chance(&mut self, one_in: usize) -> bool {
        self.below(one_in) == 0
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Source,
    Target,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Job {
    Absent,
    Running,
    Frozen,
}

/// A compare-and-swap in flight to the store. `timed_out` is set if its sender has already seen a timeout.
struct Request {
    requester: Side,
    timed_out: bool,
    /// The source has the target's promise.
    promised: bool,
    /// The request was sent before the target promised not to run the job.
    in_time: bool,
}

/// A blocking step of a driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Work {
    Round(u32),
    Freeze,
    Residual,
    Judge,
    Prepare,
    Run,
}

struct Node {
    alive: bool,
    job: Job,
    inbox: VecDeque<Vec<u8>>,
    /// The connection has closed, and this side has not noticed yet.
    hangup: bool,
    work: Option<Work>,
    timer: Option<Timer>,
    finished: bool,
    /// The packets that the driver holds for the job: copies on the source, received ones on the target.
    held: Vec<u8>,
    /// The side's clock says that the limit on the downtime has passed. The two clocks are independent.
    overdue: bool,
}

impl Node {
    fn new(job: Job) -> Node {
        Node {
            alive: true,
            job,
            inbox: VecDeque::new(),
            hangup: false,
            work: None,
            timer: None,
            finished: false,
            held: Vec::new(),
            overdue: false,
        }
    }
}

struct Faults {
    /// The connection is cut in one of this many steps; 0 means never.
    cut: usize,
    crash: Option<(Side, usize)>,
    cancel: usize,
    fail: usize,
    unknown: usize,
    early_timeouts: bool,
    /// The store's disk is permanently full.
    full: bool,
    /// The target fails to start the job after winning ownership.
    unstartable: bool,
    /// In one of this many steps the store is restored from a backup, in which the source owns the job or the job is
    /// missing. The nodes can reach each other in these runs; otherwise they couldn't determine where the job runs.
    restore_backup: usize,
    /// In one of this many steps of the pause, the limit on the downtime passes for one side.
    overdue: usize,
    /// A deliberate bug that the invariant checks must detect.
    bug: Option<Bug>,
}

/// Bugs that a driver or a daemon could have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// The target runs the job after losing the swap.
    TakesLostForWon,
    /// The source resumes the job while the fence's result is unknown.
    TakesUnknownForWon,
    /// The source discards the job while the fence's result is unknown.
    TakesUnknownForLost,
    /// All responses of the store are lost.
    NeverResponds,
    /// The source's daemon keeps the job with neither the store's confirmation nor the target's promise.
    NeedsNoPromise,
    /// After the commit, the source also forwards the packets that it has sent already.
    ForwardsSentPackets,
    /// After an abort, the source drops the packets that it has sent.
    DropsSentPackets,
}

struct World {
    random: Random,
    source: Source,
    target: Target,
    nodes: [Node; 2],
    connected: bool,
    store: (&'static str, u64),
    requests: VecDeque<Request>,
    responses: Vec<(Side, Ownership)>,
    residual_received: bool,
    target_ran: bool,
    /// The target won the job but failed before its first instruction.
    unstarted: bool,
    /// The target's node has promised never to run the job.
    withdrawn: bool,
    /// The source's daemon has kept the job without the store, and updates the record later.
    decided: bool,
    faults: Faults,
    refuse: bool,
    /// Both sides support the extensions.
    extended: bool,
    /// The target has received the time limit.
    limited: bool,
    /// The connection broke while it may have carried packets.
    was_cut: bool,
    /// The number of packets that have reached the paused job on the source. It numbers them too.
    arrived: u8,
    /// The packets in the source's TUN device.
    queued: Vec<u8>,
    /// The packets that the job has got, on either side.
    delivered: Vec<u8>,
    steps: usize,
}

impl World {
    fn new(seed: u64, faults: Faults) -> World {
        let claim = Claim { job: "j1".into(), epoch: EPOCH, source: SOURCE.into(), target: TARGET.into() };
        let mut random = Random::new(seed);
        let (refuse, extended) = (random.chance(40), !random.chance(4));
        World {
            random,
            source: Source::new(claim),
            target: Target::new(TARGET),
            nodes: [Node::new(Job::Running), Node::new(Job::Absent)],
            connected: true,
            store: (SOURCE, EPOCH),
            requests: VecDeque::new(),
            responses: Vec::new(),
            residual_received: false,
            target_ran: false,
            unstarted: false,
            withdrawn: false,
            decided: false,
            faults,
            refuse,
            extended,
            limited: false,
            was_cut: false,
            arrived: 0,
            queued: Vec::new(),
            delivered: Vec::new(),
            steps: 0,
        }
    }

    fn node(&mut self, side: Side) -> &mut Node {
        &mut self.nodes[side as usize]
    }

    fn notify_source(&mut self, event: source::Event<'_>) {
        for action in self.source.handle_event(event) {
            self.do_source(action);
        }
    }

    fn notify_target(&mut self, event: target::Event<'_>) {
        for action in self.target.handle_event(event) {
            self.do_target(action);
        }
    }

    fn send(&mut self, from: Side, message: &Message<'_>) {
        if !self.connected {
            return;
        }
        let mut bytes = Vec::new();
        encode(message, &mut bytes);
        let to = if from == Side::Source { Side::Target } else { Side::Source };
        self.node(to).inbox.push_back(bytes);
    }

    fn do_source(&mut self, action: source::Action) {
        use source::Action;
        match action {
            Action::Send(message) => self.send(Side::Source, &message),
            Action::SendOffer => {
                let offer =
                    Offer { claim: self.source.claim().clone(), spec: vec![1], process: vec![2; 40], net: Vec::new() };
                self.send(Side::Source, &Message::Offer(offer));
            }
            Action::Arm(timer) => self.node(Side::Source).timer = Some(timer),
            Action::CopyRound { number } => self.node(Side::Source).work = Some(Work::Round(number)),
            Action::Freeze => {
                if self.extended {
                    self.send(Side::Source, &Extension::TimeLimit(Duration::from_millis(50)).message());
                }
                self.node(Side::Source).work = Some(Work::Freeze);
            }
            Action::SendResidual => self.node(Side::Source).work = Some(Work::Residual),
            Action::Fence => {
                let promised = self.source.has_promise();
                self.requests.push_back(Request { requester: Side::Source, timed_out: false, promised, in_time: true });
            }
            Action::Resume => {
                assert_ne!(self.nodes[0].job, Job::Absent, "resumed a discarded job");
                if self.target_ran {
                    // No record of the commit is left. The source's copy has seen none of the packets.
                    assert!(!self.nodes[1].alive && self.faults.restore_backup > 0, "resumed a job that has moved");
                    self.delivered.clear();
                }
                self.node(Side::Source).job = Job::Running;
                self.node(Side::Source).work = None;
                if self.faults.bug != Some(Bug::DropsSentPackets) {
                    self.delivered.append(&mut self.nodes[0].held);
                }
                self.delivered.append(&mut self.queued);
            }
            Action::Discard => {
                self.node(Side::Source).job = Job::Absent;
                if self.faults.bug == Some(Bug::ForwardsSentPackets) {
                    self.delivered.append(&mut self.nodes[0].held);
                }
                self.delivered.append(&mut self.queued);
            }
            Action::Finish(_) => self.finish(Side::Source),
        }
        self.check();
    }

    fn do_target(&mut self, action: target::Action) {
        use target::Action;
        match action {
            Action::Send(message) => self.send(Side::Target, &message),
            Action::Arm(timer) => self.node(Side::Target).timer = Some(timer),
            Action::Judge => self.node(Side::Target).work = Some(Work::Judge),
            Action::Apply => {
                assert_eq!(self.nodes[1].job, Job::Frozen, "bulk data arrived before the offer was accepted")
            }
            Action::Prepare => {
                self.residual_received = true;
                self.node(Side::Target).work = Some(Work::Prepare);
            }
            Action::Transfer => {
                let in_time = !self.withdrawn;
                self.requests.push_back(Request { requester: Side::Target, timed_out: false, promised: false, in_time })
            }
            Action::Run { epoch } => {
                assert_eq!(epoch, EPOCH + 1);
                self.node(Side::Target).work = Some(Work::Run);
            }
            Action::Discard => {
                assert!(!self.target_ran, "discarded a job that runs");
                self.node(Side::Target).job = Job::Absent;
                self.node(Side::Target).work = None;
            }
            Action::Finish(_) => self.finish(Side::Target),
        }
        self.check();
    }

    fn finish(&mut self, side: Side) {
        let node = self.node(side);
        assert!(!node.finished, "{side:?} finished twice");
        node.finished = true;
        node.timer = None;
        // A target that runs the job keeps reading packets until the source closes the connection.
        if side == Side::Source || !self.target_ran {
            self.close();
        }
    }

    /// Closes the connection. Messages already sent may still arrive before each side sees the hang-up.
    fn close(&mut self) {
        if self.connected {
            self.connected = false;
            self.nodes[0].hangup = true;
            self.nodes[1].hangup = true;
        }
    }

    fn crash(&mut self, side: Side) {
        let node = self.node(side);
        node.alive = false;
        node.job = Job::Absent;
        node.work = None;
        node.timer = None;
        node.inbox.clear();
        self.was_cut = true;
        self.close();
        self.responses.retain(|(requester, _)| *requester != side);
    }

    fn check(&self) {
        let running = self.nodes.iter().filter(|node| node.job == Job::Running).count();
        assert!(running <= 1, "two sides run the job");
        if self.nodes[1].job == Job::Running && !self.is_behind() {
            assert_eq!(self.store, (TARGET, EPOCH + 1), "the target runs a job that it does not own");
        }
        // After the target's promise the source resumes the job before the store is updated.
        if self.nodes[0].job == Job::Running && !self.is_behind() && !self.source.has_promise() && !self.decided {
            assert_eq!(self.store.0, SOURCE, "the source runs a job that it does not own");
        }
    }

    /// Whether the store may have been rolled back to a backup, so that the nodes have to repair its record.
    fn is_behind(&self) -> bool {
        self.faults.restore_backup > 0 && self.store.1 <= EPOCH
    }

    /// Models the daemons repairing the store's record of a job that they run.
    fn restore_records(&mut self) {
        if self.is_behind() && self.nodes[1].job == Job::Running {
            self.store = (TARGET, EPOCH + 1);
        }
        if self.decided && self.nodes[0].job == Job::Running {
            self.store = (SOURCE, EPOCH + 2);
        }
    }

    fn step(&mut self, faulty: bool) -> bool {
        self.steps += 1;
        if let Some((side, at)) = self.faults.crash
            && at == self.steps
        {
            self.crash(side);
            return true;
        }
        if faulty {
            if self.faults.cut > 0 && self.connected && self.random.chance(self.faults.cut) {
                let lose = self.random.below(3);
                self.was_cut = true;
                self.close();
                for node in &mut self.nodes {
                    // Cutting the connection loses the last messages sent.
                    let keep = node.inbox.len().saturating_sub(lose);
                    node.inbox.truncate(keep);
                }
            }
            if self.faults.restore_backup > 0 && self.random.chance(self.faults.restore_backup) {
                self.store = if self.random.chance(2) { (SOURCE, EPOCH) } else { NO_RECORD };
                // Restoring a backup restarts the store, which loses the requests in flight.
                for request in self.requests.drain(..).filter(|request| !request.timed_out) {
                    if self.nodes[request.requester as usize].alive {
                        self.responses.push((request.requester, Ownership::Unknown));
                    }
                }
            }
            if self.faults.restore_backup > 0 && self.random.chance(20) {
                self.restore_records();
            }
            if self.faults.cancel > 0 && self.nodes[0].alive && self.random.chance(self.faults.cancel) {
                self.notify_source(source::Event::Cancel("the user changed their mind".into()));
            }
            if self.faults.fail > 0 && self.nodes[1].alive && self.random.chance(self.faults.fail) {
                self.notify_target(target::Event::Failed("no memory".into()));
            }
        }
        self.pass_pause(faulty);
        let mut choices: Vec<usize> = Vec::new();
        for (index, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.alive) {
            if node.work.is_some() {
                choices.push(index);
            } else if !node.inbox.is_empty() || node.hangup {
                choices.push(2 + index);
            }
        }
        choices.extend((!self.requests.is_empty()).then_some(4));
        choices.extend((!self.responses.is_empty()).then_some(5));
        let timers: Vec<usize> =
            (0..2).filter(|&side| self.nodes[side].alive && self.nodes[side].timer.is_some()).map(|s| 6 + s).collect();
        // Timers fire only when nothing else can happen, unless the run simulates slow peers.
        if choices.is_empty() || (faulty && self.faults.early_timeouts && self.random.chance(8)) {
            choices.extend(timers);
        }
        if choices.is_empty() {
            return false;
        }
        match choices[self.random.below(choices.len())] {
            0 => self.work_source(),
            1 => self.work_target(),
            2 => self.deliver(Side::Source),
            3 => self.deliver(Side::Target),
            4 => self.serve_store(faulty),
            5 => self.deliver_response(),
            6 => {
                let timer = self.nodes[0].timer.take().expect("armed");
                self.notify_source(source::Event::Timeout(timer));
            }
            _ => {
                let timer = self.nodes[1].timer.take().expect("armed");
                self.notify_target(target::Event::Timeout(timer));
            }
        }
        true
    }

    /// Lets packets arrive and the limit on the downtime pass while the job is paused.
    fn pass_pause(&mut self, faulty: bool) {
        if self.nodes[0].job != Job::Frozen {
            return;
        }
        if self.arrived < u8::MAX && self.random.chance(3) {
            self.queued.push(self.arrived);
            self.arrived += 1;
        }
        if self.extended && self.source.is_committing() && self.random.chance(2) {
            for packet in std::mem::take(&mut self.queued) {
                self.send(Side::Source, &Extension::Packet(&[packet]).message());
                self.nodes[0].held.push(packet);
            }
        }
        if faulty && self.faults.overdue > 0 && self.random.chance(self.faults.overdue) {
            let side = self.random.below(2);
            let is_new = !std::mem::replace(&mut self.nodes[side].overdue, true);
            if side == 0 && is_new && !self.source.is_prepared() {
                self.notify_source(source::Event::Cancel("the downtime is too long".into()));
            }
        }
    }

    fn work_source(&mut self) {
        match self.node(Side::Source).work.take().expect("chosen") {
            Work::Round(number) => {
                if number == 1 {
                    self.send(Side::Source, &Message::Layout(b"layout"));
                }
                self.send(Side::Source, &Message::Pages { process: 0, address: 4096, data: &[0; 64] });
                self.notify_source(source::Event::RoundCopied { again: number < 3 });
            }
            Work::Freeze => {
                self.node(Side::Source).job = Job::Frozen;
                self.notify_source(source::Event::Frozen);
            }
            Work::Residual => {
                let kind = handoff::SectionKind::Tree;
                self.send(Side::Source, &Message::Section { kind, data: b"tree" });
                self.notify_source(source::Event::ResidualSent { sections: vec![(kind, 4)] });
            }
            work => panic!("{work:?} at the source"),
        }
    }

    fn work_target(&mut self) {
        match self.node(Side::Target).work.take().expect("chosen") {
            Work::Judge => {
                let verdict = if self.refuse { Err("this CPU lacks avx9".to_owned()) } else { Ok(()) };
                if verdict.is_ok() {
                    self.node(Side::Target).job = Job::Frozen;
                }
                self.notify_target(target::Event::Judged(verdict));
            }
            Work::Prepare if self.limited && self.nodes[1].overdue => {
                let requests = self.requests.len();
                self.notify_target(target::Event::Failed("the downtime is too long".into()));
                assert!(self.nodes[1].finished && self.requests.len() == requests, "ownership was requested too late");
            }
            Work::Prepare => self.notify_target(target::Event::Prepared),
            Work::Run if self.faults.unstartable || self.withdrawn => {
                self.unstarted = true;
                self.notify_target(target::Event::Unstarted("no memory".into()));
            }
            Work::Run => {
                self.node(Side::Target).job = Job::Running;
                self.target_ran = true;
                self.delivered.append(&mut self.nodes[1].held);
                self.check();
                self.notify_target(target::Event::Running { at_ns: 1, steps: Vec::new() });
            }
            work => panic!("{work:?} at the target"),
        }
    }

    fn deliver(&mut self, side: Side) {
        let Some(bytes) = self.node(side).inbox.pop_front() else {
            self.node(side).hangup = false;
            match side {
                Side::Source => self.notify_source(source::Event::Disconnected("cut".into())),
                Side::Target => self.notify_target(target::Event::Disconnected("cut".into())),
            }
            return;
        };
        let (header, payload) = bytes.split_first_chunk::<HEADER_LEN>().expect("a whole frame");
        let message = Header::decode(header).and_then(|header| header.open(payload)).expect("our own frame");
        match side {
            Side::Source => self.notify_source(source::Event::Message(&message)),
            Side::Target => match Extension::of(&message) {
                Some(Extension::Packet(data)) if self.target_ran => self.delivered.extend(data),
                extension => {
                    let actions = self.target.handle_event(target::Event::Message(&message));
                    match extension.filter(|_| actions == [target::Action::Apply]) {
                        Some(Extension::Packet(data)) => self.nodes[1].held.extend(data),
                        Some(Extension::TimeLimit(_)) => self.limited = true,
                        _ => {}
                    }
                    actions.into_iter().for_each(|action| self.do_target(action));
                }
            },
        }
    }

    fn serve_store(&mut self, faulty: bool) {
        // The requester's daemon is down, so the request is never sent.
        let daemon_down = faulty && self.faults.unknown > 0 && self.random.chance(3 * self.faults.unknown);
        let index = self.random.below(self.requests.len());
        if daemon_down && !self.requests[index].timed_out {
            let requester = self.requests.remove(index).expect("in range").requester;
            if self.nodes[requester as usize].alive {
                self.responses.push((requester, Ownership::Unasked));
            }
            return;
        }
        let unreachable = faulty && self.faults.unknown > 0 && self.random.chance(self.faults.unknown);
        if unreachable && !self.requests[index].timed_out {
            // The requester times out while the request is still in flight.
            self.requests[index].timed_out = true;
            let requester = self.requests[index].requester;
            if self.nodes[requester as usize].alive {
                let response = if requester == Side::Source {
                    self.decide_without_store(Ownership::Unknown)
                } else {
                    Ownership::Unknown
                };
                self.responses.push((requester, response));
            }
            return;
        }
        let request = self.requests.remove(index).expect("in range");
        // The target's daemon sends no request after its promise, but an earlier request may still be in flight.
        let is_held_back = self.withdrawn && !(request.in_time && self.random.chance(2));
        let response = if self.faults.full {
            if request.requester == Side::Source {
                self.decide_without_store(Ownership::Unasked)
            } else {
                Ownership::Unasked
            }
        } else if request.requester == Side::Source {
            self.fence(faulty, request.promised)
        } else if is_held_back {
            Ownership::Lost { owner: SOURCE.into(), epoch: EPOCH }
        } else if self.store == (SOURCE, EPOCH) {
            self.store = (TARGET, EPOCH + 1);
            Ownership::Won { epoch: EPOCH + 1 }
        } else {
            Ownership::Lost { owner: self.store.0.into(), epoch: self.store.1 }
        };
        if !request.timed_out && self.nodes[request.requester as usize].alive {
            self.responses.push((request.requester, response));
        }
    }

    /// Models the source's daemon when the store fails with `response`: the target's promise suffices to keep the job.
    fn decide_without_store(&mut self, response: Ownership) -> Ownership {
        let is_heard = self.nodes[1].alive && !self.random.chance(3);
        let has_promise = match self.nodes[1].job {
            _ if self.faults.bug == Some(Bug::NeedsNoPromise) => true,
            _ if !is_heard => false,
            Job::Running => return Ownership::Lost { owner: TARGET.into(), epoch: EPOCH + 1 },
            Job::Frozen => {
                self.withdrawn = true;
                true
            }
            Job::Absent => self.withdrawn || self.unstarted,
        };
        if !has_promise {
            return response;
        }
        self.decided = true;
        Ownership::Won { epoch: EPOCH + 2 }
    }

    /// Models the source's daemon during a fence: it requests a promise from the target, then the swap from the store.
    fn fence(&mut self, faulty: bool, promised: bool) -> Ownership {
        let is_heard = self.faults.restore_backup > 0 || !faulty || !self.random.chance(3);
        let target = &self.nodes[1];
        if target.alive && is_heard {
            match target.job {
                Job::Running => return Ownership::Lost { owner: TARGET.into(), epoch: EPOCH + 1 },
                Job::Frozen => self.withdrawn = true,
                Job::Absent => {}
            }
        }
        match self.store {
            (SOURCE, EPOCH) | NO_RECORD => {
                self.store = (SOURCE, EPOCH + 1);
                Ownership::Won { epoch: EPOCH + 1 }
            }
            (SOURCE, epoch) => Ownership::Won { epoch },
            _ if promised
                || self.nodes[1].alive && self.nodes[1].job == Job::Absent && (self.unstarted || self.withdrawn) =>
            {
                self.store = (SOURCE, EPOCH + 2);
                Ownership::Won { epoch: EPOCH + 2 }
            }
            _ if self.nodes[1].alive && self.nodes[1].job == Job::Frozen => Ownership::Unknown,
            (owner, epoch) => Ownership::Lost { owner: owner.into(), epoch },
        }
    }

    fn deliver_response(&mut self) {
        let index = self.random.below(self.responses.len());
        let (requester, response) = self.responses.swap_remove(index);
        let won = Ownership::Won { epoch: EPOCH + 1 };
        let response = match (self.faults.bug, requester, response) {
            (Some(Bug::TakesLostForWon), Side::Target, Ownership::Lost { .. }) => won,
            (Some(Bug::TakesUnknownForWon), Side::Source, Ownership::Unknown) => won,
            (Some(Bug::TakesUnknownForLost), Side::Source, Ownership::Unknown) => {
                Ownership::Lost { owner: TARGET.into(), epoch: EPOCH + 1 }
            }
            (Some(Bug::NeverResponds), _, _) => Ownership::Unknown,
            (_, _, response) => response,
        };
        match (requester, response) {
            (Side::Source, response) => self.notify_source(source::Event::Fenced(response)),
            (Side::Target, response) => self.notify_target(target::Event::Transferred(response)),
        }
    }

    /// Runs the simulation to its end. Faults stop after 300 steps.
    fn run(mut self) -> World {
        self.notify_source(source::Event::Start);
        self.notify_target(target::Event::Start);
        while self.step(self.steps < 300) {
            assert!(self.steps < STEP_LIMIT, "the migration never ends: {:?} {:?}", self.source, self.target);
        }
        self.restore_records();
        self.check_end();
        self.check_packets();
        self
    }

    fn check_packets(&self) {
        let mut delivered = self.delivered.clone();
        delivered.sort_unstable();
        assert!(delivered.is_sorted_by(|one, next| one < next), "a packet was delivered twice");
        let [source, target] = &self.nodes;
        if source.job == Job::Running || (target.job == Job::Running && !self.was_cut) {
            assert_eq!(delivered.len(), usize::from(self.arrived), "a packet was lost");
        }
    }

    fn check_end(&self) {
        let [source, target] = &self.nodes;
        if self.is_behind() {
            // The store's record is out of date, so check only that the job survives and no side is frozen.
            let runs = [source, target].into_iter().any(|node| node.job == Job::Running);
            assert!(runs || !source.alive || !target.alive, "the job is lost");
            assert!(source.job != Job::Frozen && target.job != Job::Frozen, "a side is left frozen");
            return;
        }
        for (node, side) in [(source, "source"), (target, "target")] {
            assert!(!node.alive || node.finished, "the {side} never finished: {:?} {:?}", self.source, self.target);
            assert_ne!(node.job, Job::Frozen, "the {side} is left frozen");
        }
        if self.store.0 == SOURCE {
            assert_eq!(source.alive, source.job == Job::Running, "a source that survives and owns the job runs it");
            assert_eq!(target.job, Job::Absent, "nothing is left at the target");
        } else {
            let lost = !target.alive || ((self.unstarted || self.withdrawn) && !source.alive);
            assert_eq!(lost, target.job != Job::Running, "the owner runs the job: {:?} {:?}", self.source, self.target);
            assert_eq!(source.job, Job::Absent);
        }
        if !source.alive
            && target.alive
            && !self.unstarted
            && !self.withdrawn
            && self.residual_received
            && self.store.0 == TARGET
        {
            assert_eq!(target.job, Job::Running);
        }
    }
}

fn no_faults() -> Faults {
    Faults {
        cut: 0,
        crash: None,
        cancel: 0,
        fail: 0,
        unknown: 0,
        early_timeouts: false,
        full: false,
        unstartable: false,
        restore_backup: 0,
        overdue: 0,
        bug: None,
    }
}

/// Runs a simulation with the faults `make(seed)` for every seed, and prints the seed that fails.
fn sweep(seeds: std::ops::Range<u64>, make: impl Fn(u64) -> Faults) {
    for seed in seeds {
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| World::new(seed, make(seed)).run()));
        if let Err(panic) = result {
            eprintln!("the failing seed is {seed}");
            std::panic::resume_unwind(panic);
        }
    }
}

#[test]
fn without_faults_the_job_moves_or_is_refused() {
    for seed in 0..500 {
        let world = World::new(seed, no_faults()).run();
        let expected = if world.refuse { SOURCE } else { TARGET };
        assert_eq!(world.store.0, expected, "seed {seed}");
    }
}

#[test]
fn a_cut_connection_leaves_one_owner() {
    sweep(0..6_000, |_| Faults { cut: 25, ..no_faults() });
}

#[test]
fn store_timeouts_only_delay_the_migration() {
    sweep(0..4_000, |_| Faults { unknown: 2, ..no_faults() });
}

#[test]
fn a_pause_that_is_too_long_leaves_one_owner_and_loses_no_packet() {
    sweep(0..2_000, |seed| Faults { overdue: 4, unknown: 3 * (seed as usize % 2), ..no_faults() });
}

#[test]
fn a_full_store_leaves_the_job_running() {
    sweep(0..2_000, |_| Faults { full: true, early_timeouts: true, ..no_faults() });
}

/// `make soak` simulates a million migrations; `SIMULATED_FIRST=SEED SIMULATED_MOVES=1` replays one.
#[test]
fn every_fault_at_once_leaves_one_owner() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (first, moves) = (number("SIMULATED_FIRST", 0), number("SIMULATED_MOVES", 12_000));
    sweep(first..first + moves, |seed| Faults {
        cut: 40,
        cancel: 60,
        fail: 60,
        unknown: 2,
        early_timeouts: seed % 2 == 0,
        crash: match seed % 3 {
            0 => None,
            1 => Some((Side::Source, (seed / 3 % 80) as usize)),
            _ => Some((Side::Target, (seed / 3 % 80) as usize)),
        },
        full: false,
        unstartable: seed % 5 == 0,
        restore_backup: if seed % 7 == 0 { 30 } else { 0 },
        overdue: if seed % 4 == 0 { 10 } else { 0 },
        bug: None,
    });
}

#[test]
fn the_checks_detect_each_injected_bug() {
    for bug in [
        Bug::TakesLostForWon,
        Bug::TakesUnknownForWon,
        Bug::TakesUnknownForLost,
        Bug::NeverResponds,
        Bug::NeedsNoPromise,
        Bug::ForwardsSentPackets,
        Bug::DropsSentPackets,
    ] {
        let faults = |seed: u64| Faults {
            cut: 40,
            unknown: 2,
            early_timeouts: seed.is_multiple_of(2),
            bug: Some(bug),
            ..no_faults()
        };
        let notices = |seed| std::panic::catch_unwind(|| World::new(seed, faults(seed)).run()).is_err();
        assert!((0..3_000).any(notices), "{bug:?} was not detected");
    }
}

#[test]
fn a_job_that_fails_to_start_on_the_target_resumes_on_the_source() {
    for seed in 0..2_000 {
        let world = World::new(seed, Faults { unstartable: true, cut: 60 * (seed as usize % 2), ..no_faults() }).run();
        assert_eq!((world.store.0, world.nodes[0].job), (SOURCE, Job::Running), "seed {seed}");
    }
}

#[test]
fn a_crash_at_every_step_leaves_one_owner() {
    for seed in 0..40 {
        let length = World::new(seed, no_faults()).run().steps;
        for at in 1..=length {
            for side in [Side::Source, Side::Target] {
                for unknown in [0, 2] {
                    let faults = Faults { crash: Some((side, at)), unknown, ..no_faults() };
                    let result =
                        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| World::new(seed, faults).run()));
                    assert!(result.is_ok(), "seed {seed}: {side:?} crashed at step {at}, unknown {unknown}");
                }
            }
        }
    }
}
