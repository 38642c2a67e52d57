//! One of three nodes fails permanently while all serve jobs and two jobs migrate. The other nodes' clients are
//! unaffected, and each of their jobs can migrate.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::{JobState, JobView};
use lab::{Spec, unique_name};
use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT, text};
use tests::nodes::on_node;
use tests::processes::kill_all_in;
use tests::{Fixture, Setup};

const NODES: [&str; 3] = ["A", "B", "C"];
/// How many jobs serve.
const JOBS: usize = 20;
/// How long replicating the cluster store to three nodes may take.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(120);
/// The time after the failure within which each surviving job must have migrated.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause of a client between two requests.
const PAUSE: Duration = Duration::from_millis(20);

/// A client that counts until it is told to stop.
struct Client {
    job: String,
    halt: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<()>>,
}

impl Client {
    fn start(fixture: &Fixture, job: &JobView) -> Client {
        let mut counter = Counter::new(fixture, SocketAddr::new(job.address.into(), REDIS_PORT));
        let halt = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&halt);
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                counter.step()?;
                std::thread::sleep(PAUSE);
            }
            Ok(())
        });
        Client { job: job.name.clone(), halt, thread }
    }
}

struct Scenario {
    fixture: Fixture,
    clients: Vec<Client>,
}

impl Scenario {
    fn new() -> Scenario {
        let spec = Spec { nodes: NODES.len(), ..Spec::new(unique_name("outages")).expect("this program has a path") };
        let fixture = Setup::of(spec).daemon_arguments("--replicas 3").up();
        let began = Instant::now();
        while NODES.iter().any(|node| replica_count(&fixture, node) < NODES.len()) {
            assert!(
                began.elapsed() < REPLICATION_TIMEOUT,
                "the cluster store is not on three nodes\n{}",
                fixture.state_logs()
            );
            std::thread::sleep(Duration::from_millis(200));
        }
        let run = |number: usize| fixture.run(NODES[number % NODES.len()], &format!("redis{number}"), &REDIS);
        let jobs: Vec<JobView> = (0..JOBS).map(run).collect();
        for job in &jobs {
            fixture.wait_until_it_serves(&job.name, SocketAddr::new(job.address.into(), REDIS_PORT));
        }
        let clients = jobs.iter().map(|job| Client::start(&fixture, job)).collect();
        Scenario { fixture, clients }
    }

    /// Simulates a power failure. The link goes down first, so that the node sends no resets.
    fn kill(&self, node: &str) {
        on_node(&self.fixture, node, &["ip", "link", "set", "eth0", "down"]);
        let namespace = self.fixture.lab.namespace(node).expect("the node");
        kill_all_in(&namespace);
    }

    fn jobs(&self, node: &str) -> Vec<JobView> {
        let output = self.fixture.try_migd(node, &["ps", "--json"]).stdout;
        serde_json::from_slice(&output).unwrap_or_default()
    }

    /// Kills a node, and returns the time until the last surviving job has migrated.
    fn play(mut self, victim: &str, delay: Duration) -> Result<Duration, String> {
        let others: Vec<&str> = NODES.into_iter().filter(|node| *node != victim).collect();
        // One job migrates to the victim, and another away from it.
        let moves = [(others[0], victim), (victim, others[1])].map(|(from, to)| {
            let job = self.jobs(from).into_iter().find(|job| job.node == from).expect("it has jobs");
            self.fixture
                .migd(from, &["move", &job.name, to])
                .stderr(std::process::Stdio::null())
                .spawn()
                .expect("migd starts")
        });
        std::thread::sleep(delay);
        self.kill(victim);
        let death = Instant::now();
        let mut slowest = Duration::ZERO;
        let mut moved = BTreeSet::new();
        // A job that was migrating to a surviving node may appear there later.
        loop {
            let here = self.jobs(others[0]).into_iter();
            let left: Vec<_> = here.filter(|job| job.node != victim && !moved.contains(&job.name)).collect();
            if left.is_empty() {
                break;
            }
            for job in left {
                let to = others.iter().find(|node| **node != job.node).expect("there are two");
                let output = self.fixture.try_migd(&job.node, &["move", &job.name, to]);
                if output.status.success() {
                    slowest = slowest.max(death.elapsed());
                    moved.insert(job.name);
                } else if death.elapsed() > RECOVERY_TIMEOUT {
                    return Err(format!("{} can't move: {}", job.name, text(&output.stderr)));
                }
            }
        }
        for mut command in moves {
            let _ = command.kill();
            let _ = command.wait();
        }
        let forgotten = self.fixture.migd_output(others[1], &["node", "forget", victim, "--json"]);
        let forgotten: serde_json::Value = serde_json::from_str(&forgotten).map_err(|error| error.to_string())?;
        let lost: BTreeSet<String> = forgotten["lost"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|job| job["name"].as_str().unwrap_or("").to_owned())
            .collect();
        let all: BTreeSet<String> = self.clients.iter().map(|client| client.job.clone()).collect();
        if lost.union(&moved).cloned().collect::<BTreeSet<_>>() != all || !lost.is_disjoint(&moved) {
            return Err(format!("lost {lost:?}, moved {moved:?}"));
        }
        if self.jobs(others[0]).iter().any(|job| job.state != JobState::Running) {
            return Err(format!("{:?}", self.jobs(others[0])));
        }
        for client in self.clients.drain(..) {
            client.halt.store(true, Ordering::Relaxed);
            // The clients of lost jobs would block until their timeout.
            if moved.contains(&client.job) {
                let ended = client.thread.join().map_err(|_| format!("{} has counted otherwise", client.job))?;
                ended.map_err(|error| format!("the client of {} lost its connection: {error}", client.job))?;
            }
        }
        Ok(slowest)
    }
}

/// The number of store replicas that a node lists.
fn replica_count(fixture: &Fixture, node: &str) -> usize {
    let output = fixture.try_migd(node, &["nodes", "--json"]).stdout;
    let nodes: serde_json::Value = serde_json::from_slice(&output).unwrap_or_default();
    nodes.as_array().into_iter().flatten().filter(|node| node["directory"] == true).count()
}

#[test]
#[ignore = "slow: starts 20 jobs in each of ROUNDS (50) labs"]
fn any_node_can_die_under_load() {
    let rounds: usize = std::env::var("ROUNDS").map_or(50, |text| text.parse().expect("ROUNDS is a number"));
    let first: usize = std::env::var("FIRST").map_or(0, |text| text.parse().expect("FIRST is a number"));
    let (mut times, mut failed) = (Vec::new(), 0);
    for round in first..first + rounds {
        let victim = NODES[round % NODES.len()];
        // The delays range from before the migrations begin until after they finish.
        let delay = Duration::from_millis((round as u64 * 37) % 400);
        let outcome = match Scenario::new().play(victim, delay) {
            Ok(time) => {
                times.push(time);
                format!("all others had moved after {time:?}")
            }
            Err(error) => {
                failed += 1;
                format!("FAILED: {error}")
            }
        };
        println!("round {round}, node {victim} dies {delay:?} into two moves: {outcome}");
    }
    times.sort();
    println!("{rounds} rounds, {failed} failed; median {:?}, slowest {:?}", times.get(times.len() / 2), times.last());
    assert_eq!(failed, 0);
}
