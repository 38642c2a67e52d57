//! Drives the containers of a job with random commands, crashes, failed starts and migrations, beside a model of their
//! processes. `SEED=N` replays one history.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use lifecycle::Termination;
use lifecycle::containers::{Action, Group, Member};

const TERMINATION: Termination = Termination { signal: 15, timeout_ms: 1000 };
/// Longer than any delay of a restart.
const SETTLE_MS: u64 = 61_000;

struct World {
    rng: Rng,
    now_ms: u64,
    group: Group<u8>,
    /// The containers with processes, each with the time by which it must be dead.
    processes: BTreeMap<Member, Option<u64>>,
    /// The containers whose last command has told them to exit.
    stopped: BTreeSet<Member>,
    /// The containers that must run once they get the time.
    wanted: BTreeSet<Member>,
    is_told_to_end: bool,
    /// Whether the first container has exited permanently.
    is_ending: bool,
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World {
            rng: Rng::with_seed(seed),
            now_ms: 0,
            group: Group::new(0),
            processes: [(Member::First, None)].into(),
            stopped: BTreeSet::new(),
            wanted: [Member::First].into(),
            is_told_to_end: false,
            is_ending: false,
        };
        if world.rng.u8(..4) == 0 {
            let names = ["never", "always"].map(String::from);
            (world.processes, world.wanted) = (BTreeMap::new(), names.clone().map(Member::Added).into());
            world.group = Group::without_first(names, 0);
            world.act(true);
        }
        world
    }

    fn step(&mut self) {
        let member = Member::new([None, Some("always"), Some("twice"), Some("never")][self.rng.usize(..4)]);
        match self.rng.u8(..40) {
            0..12 => {
                let runs = self.processes.contains_key(&member);
                assert_eq!(self.group.handle_start(&member, self.now_ms), !self.is_ending);
                if !runs && !self.is_ending {
                    self.stopped.remove(&member);
                    self.wanted.insert(member);
                }
            }
            12..16 => {
                let kill_at_ms = self.rng.bool().then(|| self.now_ms + self.rng.u64(..2000));
                self.group.handle_stop(&member, kill_at_ms);
                self.processes.entry(member.clone()).and_modify(|at| *at = at.iter().copied().chain(kill_at_ms).min());
                self.wanted.remove(&member);
                self.stopped.insert(member);
            }
            16..26 => self.exit(&member),
            26..28 => {
                let is_removable = !self.processes.contains_key(&member);
                assert_eq!(self.group.remove(&member), is_removable);
                self.wanted.retain(|other| !is_removable || *other != member);
            }
            28..32 => {
                let image = serde_json::to_string(&self.group).unwrap();
                self.group = serde_json::from_str(&image).unwrap();
            }
            32 if self.rng.u8(..4) == 0 => {
                self.group.handle_end();
                self.is_told_to_end = true;
                self.is_ending |= !self.processes.contains_key(&Member::First);
            }
            _ => {
                let pause_ms = self.rng.u64(..3000);
                self.advance(pause_ms, true);
            }
        }
        self.act(true);
    }

    /// The main process of a container exits, if it has one.
    fn exit(&mut self, member: &Member) {
        let ran = self.processes.remove(member).is_some();
        let has_others = self.wanted.iter().chain(self.processes.keys()).any(|other| other != member);
        let mut is_restarted = false;
        let policy = |restarts| {
            is_restarted = member.name() != Some("never") && (member.name() != Some("twice") || restarts < 2);
            is_restarted
        };
        self.group.handle_exit(member, 1, policy, self.now_ms);
        if !ran {
            return assert!(!is_restarted);
        }
        let was_stopped = self.stopped.contains(member);
        if *member == Member::First {
            self.is_ending |= self.is_told_to_end || !was_stopped && !has_others;
        }
        if !was_stopped && !self.is_ending && member.name() != Some("never") && member.name() != Some("twice") {
            assert!(is_restarted, "the policy of {member:?} was ignored");
        }
        self.wanted.retain(|other| is_restarted || other != member);
    }

    /// Lets time pass, and wakes the machine only when it asks for that.
    fn advance(&mut self, pause_ms: u64, starts_may_fail: bool) {
        let until_ms = self.now_ms + pause_ms;
        while let Some(at_ms) = self.group.poll_timeout().filter(|at_ms| *at_ms <= until_ms) {
            assert!(at_ms > self.now_ms, "the machine spins");
            self.now_ms = at_ms;
            self.act(starts_may_fail);
        }
        self.now_ms = until_ms;
    }

    fn act(&mut self, starts_may_fail: bool) {
        while let Some(action) = self.group.poll_action(self.now_ms, |_| TERMINATION) {
            match action {
                Action::Start(member) => {
                    assert!(!self.is_ending && !self.stopped.contains(&member), "{member:?} must not start");
                    assert!(self.processes.insert(member.clone(), None).is_none(), "{member:?} runs twice");
                    if starts_may_fail && self.rng.u8(..5) == 0 {
                        self.exit(&member);
                    }
                }
                Action::Signal(member, _) => assert!(self.is_ending && self.processes.contains_key(&member)),
                Action::Kill(member) => {
                    assert!(self.is_ending || self.processes[&member].is_some_and(|at_ms| at_ms <= self.now_ms));
                    self.exit(&member);
                }
            }
        }
        for (member, deadline_ms) in &self.processes {
            assert!(deadline_ms.is_none_or(|at_ms| at_ms > self.now_ms), "{member:?} has outlived its timeout");
        }
        let running = self.group.iter().filter(|(_, container)| container.runs()).map(|(member, _)| member);
        assert!(running.eq(self.processes.keys()));
    }
}

#[test]
fn containers_follow_their_commands_and_policies() {
    let seeds = std::env::var("SEED").map_or(0..=4999, |seed| seed.parse().map(|seed| seed..=seed).unwrap());
    let mut ended = 0;
    for seed in seeds.clone() {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..world.rng.u32(..80) {
            if !world.group.is_over() {
                world.step();
            }
        }
        world.advance(SETTLE_MS, false);
        match world.is_ending {
            true => assert!(world.group.is_over() && world.processes.is_empty()),
            false => assert!(world.wanted.iter().all(|member| world.processes.contains_key(member))),
        }
        ended += usize::from(world.is_ending);
    }
    let count = seeds.count();
    assert!(count == 1 || (count / 10..count * 9 / 10).contains(&ended), "{ended} of {count} jobs have ended");
}
