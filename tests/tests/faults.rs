//! Injects each fault on each node at each step of a migration. Afterwards exactly one node has the job, its client has
//! lost no data, no shim is left over, and the next migration succeeds. This takes 15 minutes; `make faults` runs it.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lab::{Spec, unique_name};
use tests::Fixture;
use tests::counter::Counter;
use tests::nodes::{nft, on_node};
use tests::processes::{go_on, kill, stop};

/// The node with the cluster store. It is neither source nor target.
const STORE_NODE: &str = "A";
/// How many labs run in parallel. They are mostly idle.
const LABS: usize = 3;
/// How long recovery may take after the fault has ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a migration may take to reach a step.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// The text that a shim logs when each step begins.
const STEPS: [(Side, &str); 10] = [
    (Side::Source, "SendOffer"),
    (Side::Target, "Judge"),
    (Side::Source, "CopyRound"),
    (Side::Source, "Freeze"),
    (Side::Source, "SendResidual"),
    (Side::Target, "Prepare"),
    (Side::Target, "Transfer"),
    (Side::Target, "Run"),
    (Side::Source, "Discard"),
    // Logged after the last step.
    (Side::Source, "the job has moved"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Source,
    Target,
}

/// A fault, and the process or node that it affects.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// SIGKILL. A daemon is then restarted, as by systemd.
    Kill(Victim),
    /// SIGSTOP, and SIGCONT after a while.
    Stop(Victim),
    /// The node's incoming and outgoing packets are dropped for a while.
    Partition(Node),
    /// The node's outgoing packets are dropped for a while.
    OneWayPartition(Node),
}

#[derive(Debug, Clone, Copy)]
enum Victim {
    Daemon(Node),
    /// The target's shim. Killing the source's shim would kill the job.
    Shim,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Node {
    Source,
    Target,
    Store,
}

const NODES: [Node; 3] = [Node::Source, Node::Target, Node::Store];

fn faults() -> Vec<Fault> {
    let victims = || NODES.into_iter().map(Victim::Daemon).chain([Victim::Shim]);
    let kills = victims().map(Fault::Kill).chain(victims().map(Fault::Stop));
    kills.chain(NODES.into_iter().map(Fault::Partition)).chain(NODES.into_iter().map(Fault::OneWayPartition)).collect()
}

struct Round {
    step: (Side, &'static str),
    fault: Fault,
}

impl Round {
    /// Whether the job must survive. Once it runs on the target, it dies with the target's shim.
    fn is_survivable(&self) -> bool {
        let runs = ["Run", "Discard", "the job has moved"].contains(&self.step.1);
        !(runs && matches!(self.fault, Fault::Kill(Victim::Shim)))
    }
}

/// A lab in which a redis migrates between two nodes.
struct Scenario {
    fixture: Fixture,
    server: SocketAddr,
    /// The source and the target of the next migration.
    at: [&'static str; 2],
    job: String,
    /// The target's shims. They are looked up in advance, because scanning /proc takes longer than some steps.
    shims: Vec<u32>,
}

impl Scenario {
    fn new() -> Scenario {
        let spec = Spec { nodes: 3, ..Spec::new(unique_name("faults")).expect("this program has a path") };
        let fixture = Fixture::of_with(spec, "--log debug");
        let job = fixture.run("B", "redis", &tests::fixture::REDIS);
        let server = SocketAddr::new(job.address.into(), tests::fixture::REDIS_PORT);
        fixture.wait_until_it_serves("redis", server);
        Scenario { fixture, server, at: ["B", "C"], job: job.id, shims: Vec::new() }
    }

    fn name(&self, node: Node) -> &'static str {
        match node {
            Node::Source => self.at[0],
            Node::Target => self.at[1],
            Node::Store => STORE_NODE,
        }
    }

    fn start_move(&self) -> Child {
        let mut command = self.fixture.migd(self.at[0], &["move", "redis", self.at[1]]);
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("migd starts")
    }

    /// Opens the log of the job's shim on a node, positioned at its end.
    fn log(&self, node: &str) -> Option<File> {
        let path = self.fixture.lab.names().state(node).join("jobs").join(&self.job).join("shim.log");
        let mut log = File::open(path).ok()?;
        log.seek(SeekFrom::End(0)).ok()?;
        Some(log)
    }

    /// Waits until a shim logs this text. The source's log is deleted after the migration, so it is passed as an open
    /// file.
    fn wait_for(&mut self, (side, words): (Side, &str), mut source: File) -> bool {
        let begin = Instant::now();
        let mut target = None;
        let mut text = String::new();
        while begin.elapsed() < STEP_TIMEOUT {
            if target.is_none() {
                target = self.log(self.at[1]).filter(|log| (&*log).rewind().is_ok());
                if target.is_some() {
                    self.shims = self.fixture.shims(self.at[1]);
                }
            }
            let log = if side == Side::Source { Some(&mut source) } else { target.as_mut() };
            if log.is_some_and(|log| log.read_to_string(&mut text).is_ok()) && text.contains(words) {
                return true;
            }
            std::thread::sleep(Duration::from_micros(50));
        }
        false
    }

    fn inject(&mut self, fault: Fault, lasting: Duration) {
        match fault {
            Fault::Kill(Victim::Daemon(node)) => {
                let name = self.name(node);
                self.fixture.lab.kill_daemon(name).expect("it runs");
                std::thread::sleep(Duration::from_millis(100));
                self.fixture.lab.restart_daemon(name).unwrap_or_else(|error| panic!("{error:#}"));
            }
            Fault::Kill(Victim::Shim) => self.shims.iter().copied().for_each(kill),
            Fault::Stop(victim) => {
                let pids = match victim {
                    Victim::Daemon(node) => vec![self.fixture.daemon(self.name(node))],
                    Victim::Shim => self.shims.clone(),
                };
                pids.iter().copied().for_each(stop);
                std::thread::sleep(lasting);
                pids.into_iter().for_each(go_on);
            }
            Fault::Partition(node) | Fault::OneWayPartition(node) => {
                let name = self.name(node);
                let received = if matches!(fault, Fault::Partition(_)) { "iifname eth0 drop" } else { "" };
                let rules = format!(
                    "table inet cut {{
                        chain in {{
                            type filter hook prerouting priority -400
                            {received}
                        }}
                        chain out {{
                            type filter hook postrouting priority 400
                            oifname eth0 drop
                        }}
                    }}"
                );
                nft(&self.fixture, name, &rules);
                std::thread::sleep(lasting);
                let _ = on_node(&self.fixture, name, &["nft", "delete", "table", "inet", "cut"]);
            }
        }
    }

    /// Waits until all nodes agree on the job's node and the other node has no shim, and returns the job's node.
    fn settle(&self) -> Result<&'static str, String> {
        let begin = Instant::now();
        loop {
            let found = self.whole();
            if found.is_ok() || begin.elapsed() > RECOVERY_TIMEOUT {
                return found;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn whole(&self) -> Result<&'static str, String> {
        let mut owners = Vec::new();
        for node in [STORE_NODE, self.at[0], self.at[1]] {
            let jobs = self.fixture.lab.jobs(node).map_err(|error| format!("{node}: {error:#}"))?;
            let [job] = &jobs[..] else { return Err(format!("{node} lists {jobs:?}")) };
            if job.state != api::JobState::Running {
                return Err(format!("{node} says {job:?}"));
            }
            owners.push(job.node.clone());
        }
        let owner = self.at.into_iter().find(|node| owners.iter().all(|owner| owner == node));
        let owner = owner.ok_or_else(|| format!("the owners are {owners:?}"))?;
        let other = self.at.into_iter().find(|node| *node != owner).expect("there are two");
        match self.fixture.shims(other)[..] {
            [] => Ok(owner),
            ref shims => Err(format!("{owner} has the job, and {other} still the shims {shims:?}")),
        }
    }

    /// Returns whether the migration reached the step.
    fn play(&mut self, round: &Round, lasting: Duration) -> Result<bool, String> {
        let log = self.log(self.at[0]).ok_or("the job's shim has no log")?;
        let server = self.server;
        let mut counter = Counter::new(&self.fixture, server);
        let stopped = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let halt = std::sync::Arc::clone(&stopped);
        let client = std::thread::spawn(move || {
            while !halt.load(Ordering::Relaxed) {
                counter.steps(1);
                counter.echo(8000).expect("the stream is whole");
            }
            counter.steps(1);
        });
        let mut moving = self.start_move();
        let reached = self.wait_for(round.step, log);
        if reached {
            self.inject(round.fault, lasting);
        }
        let owner = self.settle();
        let _ = moving.kill();
        let said = moving.wait_with_output().map(|output| tests::fixture::text(&output.stderr)).unwrap_or_default();
        stopped.store(true, Ordering::Relaxed);
        let counted = client.join();
        let owner = owner.map_err(|error| format!("{error}; migd move: {said}"))?;
        counted.map_err(|_| format!("the client's connection broke; migd move: {said}"))?;
        if owner != self.at[0] {
            self.at.reverse();
        }
        // The next migration must succeed once the nodes can reach each other again.
        let begin = Instant::now();
        loop {
            match self.fixture.lab.move_job("redis", self.at[0], self.at[1]) {
                Ok(_) => break self.at.reverse(),
                Err(error) if begin.elapsed() > RECOVERY_TIMEOUT => {
                    return Err(format!("the second move fails: {error:#}"));
                }
                Err(_) => std::thread::sleep(Duration::from_millis(200)),
            }
        }
        self.settle().map(|_| reached)
    }
}

#[test]
#[ignore = "takes a quarter of an hour; `make faults` runs it"]
fn every_step_of_a_migration_survives_every_fault() {
    let number = |name: &str, default: u64| {
        std::env::var(name).ok().map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
    };
    let lasting = Duration::from_secs(number("FAULT_SECONDS", 20));
    let only = std::env::var("FAULTS").unwrap_or_default();
    let every = STEPS.into_iter().flat_map(|step| faults().into_iter().map(move |fault| Round { step, fault }));
    let all = every.filter(Round::is_survivable);
    let rounds: Vec<Round> =
        all.filter(|round| format!("{:?} {:?}", round.step, round.fault).contains(&only)).collect();
    let (next, missed, failed) = (AtomicUsize::new(0), AtomicUsize::new(0), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for _ in 0..LABS.min(rounds.len()) {
            scope.spawn(|| {
                let mut scenario = Scenario::new();
                while let Some(round) = rounds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let begin = Instant::now();
                    let outcome = scenario.play(round, lasting);
                    let took = begin.elapsed().as_secs();
                    let words = match outcome {
                        Ok(true) => "survived".to_owned(),
                        Ok(false) => {
                            missed.fetch_add(1, Ordering::Relaxed);
                            "the migration never reached this step".to_owned()
                        }
                        Err(error) => {
                            failed.fetch_add(1, Ordering::Relaxed);
                            let logs = scenario.fixture.state_logs();
                            scenario = Scenario::new();
                            format!("FAILED: {error}\n{logs}")
                        }
                    };
                    println!("{:?} {:?}, {took} s: {words}", round.step, round.fault);
                }
            });
        }
    });
    let (missed, failed) = (missed.into_inner(), failed.into_inner());
    println!("{} steps, {} rounds: {failed} failed, {missed} were not reached", STEPS.len(), rounds.len());
    assert_eq!((missed, failed), (0, 0));
}
