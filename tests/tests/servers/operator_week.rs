//! Runs the transcript of the guide "Running services" on three nodes with separate disks, while clients place orders.
//!
//! After each command, all jobs must become healthy and serve. A request may fail only on a day with an outage, and at
//! the end both databases must have every acknowledged order.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde_json::Value;
use tests::fixture::{binary, text};
use tests::{Fixture, Load, load};

const GUIDE: &str = include_str!("../../../docs/guides/services.md");
const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/services");
const NODES: [&str; 3] = ["A", "B", "C"];
const WEB: &str = "10.77.0.80:80";
const CLIENTS: u64 = 2;
const EVENT_TIMEOUT: Duration = Duration::from_secs(120);
/// The commands that cause an outage.
const CRASH: &str = "kill -9 ";
const POWER_CUT: &str = "reboot -ff";
/// Commands that show the effect of an earlier signal or restart. They are repeated until their output matches.
const OBSERVATIONS: [&str; 4] = ["curl ", "tail ", "migd logs ", "migd ps"];

/// A command of the transcript.
#[derive(Debug, Default)]
struct Step {
    machine: String,
    command: String,
    output: String,
}

fn steps() -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in GUIDE.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match (line.split_once("$ "), steps.last_mut()) {
                (_, Some(step)) if step.command.ends_with('\\') => step.command += &format!("\n{line}"),
                (Some((machine, command)), _) if !machine.contains(' ') => {
                    steps.push(Step { machine: machine.into(), command: command.into(), ..Step::default() });
                }
                (_, step) => step.expect("a block begins with a command").output += &format!("{line}\n"),
            }
        }
    }
    steps
}

/// Compares output with a pattern in which `...` stands for any text. White space is ignored.
fn matches(pattern: &str, output: &str) -> bool {
    let [pattern, output] = [pattern, output].map(|text| text.split_whitespace().collect::<String>());
    let parts: Vec<_> = pattern.split("...").collect();
    let [first, middle @ .., last] = &parts[..] else { return pattern == output };
    let inner = output.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    inner.and_then(|inner| middle.iter().try_fold(inner, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}

/// The results of the clients' requests.
#[derive(Debug, Default)]
struct Orders {
    acknowledged: Vec<u64>,
    failures: Vec<String>,
}

fn place_order(number: u64) -> io::Result<()> {
    let mut stream = load::connect(WEB.parse::<SocketAddr>().map_err(io::Error::other)?)?;
    stream.write_all(format!("POST /orders/{number} HTTP/1.0\r\nContent-Length: 0\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.starts_with("HTTP/1.1 200 ") { Ok(()) } else { Err(io::Error::other(format!("{response:.40}"))) }
}

struct Week {
    fixture: Fixture,
    orders: Arc<Mutex<Orders>>,
}

impl Week {
    fn new() -> Week {
        let fixture = Fixture::with_nodes(NODES.len());
        std::os::unix::fs::symlink(binary(), fixture.path("migd")).expect("the test's directory");
        for node in NODES {
            fixture.sh(node, &format!("install -D -m 644 -t /srv/shop '{FILES}'/*.*; sync -f /srv"));
        }
        Week { fixture, orders: Arc::default() }
    }

    fn orders(&self) -> MutexGuard<'_, Orders> {
        self.orders.lock().expect("no client panics")
    }

    /// Runs a command with a machine's files and network. Returns whether it succeeded, and both of its outputs.
    fn sh(&self, machine: &str, script: &str) -> (bool, String) {
        let mut command = Command::new("sh");
        let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.fixture.path(""));
        command.args(["-c", &format!("exec 2>&1; {script}")]).current_dir("/").env_clear().env("PATH", path);
        let output = match machine {
            "client" => self.fixture.client().run(|| command.output()),
            node => {
                self.fixture.lab.inside(node, || command.env("MIGD_SOCKET", self.fixture.lab.control(node)).output())
            }
        };
        let output = output.unwrap_or_else(|error| panic!("sh on {machine}: {error}"));
        (output.status.success(), text(&output.stdout))
    }

    fn diagnosis(&self) -> String {
        let script = "migd ps -a; for job in db cache app web; do echo == $job; migd logs --tail 15 $job; done";
        format!("{}\n{}", self.sh("A", script).1, self.fixture.state_logs())
    }

    fn wait_until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + EVENT_TIMEOUT;
        while !condition() {
            assert!(Instant::now() < deadline, "timed out: {what}\n{}", self.diagnosis());
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// The jobs, if all four are healthy.
    fn healthy_jobs(&self) -> Option<Vec<Value>> {
        let mut jobs: Vec<Value> = serde_json::from_str(&self.sh("A", "migd ps --json").1).ok()?;
        jobs.retain(|job| job["state"] == "running" && job["health"]["state"] == "healthy");
        (jobs.len() == 4).then_some(jobs)
    }

    fn wait_until_it_serves(&self) {
        self.wait_until("all jobs are healthy", || self.healthy_jobs().is_some());
        let before = self.orders().acknowledged.len();
        self.wait_until("orders are acknowledged", || self.orders().acknowledged.len() >= before + 10);
    }

    fn perform(&mut self, Step { machine, command, output }: &Step) {
        println!("{machine}$ {command}");
        if command == POWER_CUT {
            return self.fixture.reboot(machine);
        }
        // The guide names the version of Debian 12.
        let version = self.fixture.sh("A", "ls /etc/postgresql | sort -n | tail -n 1");
        let command = command.replace("postgresql/15/", &format!("postgresql/{}/", version.trim()));
        let is_observation = OBSERVATIONS.iter().any(|start| command.starts_with(start));
        let deadline = Instant::now() + if is_observation { EVENT_TIMEOUT } else { Duration::ZERO };
        for machine in if machine == "all" { NODES.to_vec() } else { vec![machine.as_str()] } {
            loop {
                let (succeeded, found) = self.sh(machine, &command);
                if succeeded && matches(output, &found) {
                    found.lines().take(20).for_each(|line| println!("{line}"));
                    break;
                }
                assert!(Instant::now() < deadline, "expected:\n{output}found:\n{found}\n{}", self.diagnosis());
                std::thread::sleep(Duration::from_millis(200));
            }
        }
    }

    /// Starts the clients. Each has one request at a time.
    fn start_clients(&self) -> Load {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let orders = Arc::clone(&self.orders);
        let client = move |_, shared: &load::Shared| {
            while !shared.stopped() {
                let number = NEXT.fetch_add(1, Ordering::Relaxed);
                let result = place_order(number);
                let mut orders = orders.lock().expect("no client panics");
                match result {
                    Ok(()) => orders.acknowledged.push(number),
                    Err(error) => orders.failures.push(format!("order {number}: {error}")),
                }
                drop(orders);
                std::thread::sleep(Duration::from_millis(20));
            }
            Ok(())
        };
        Load::start(|| self.fixture.client(), CLIENTS, client)
    }

    fn stop_clients(&self, clients: Load) -> Vec<String> {
        clients.stop().expect("the clients record their errors");
        std::mem::take(&mut self.orders().failures)
    }
}

#[test]
#[ignore = "slow: runs a whole guide"]
fn a_week_of_operations_loses_no_acknowledged_order() {
    let (mut week, steps) = (Week::new(), steps());
    let opens = steps.iter().position(|step| step.machine == "client").expect("a client tries the shop");
    steps[..=opens].iter().for_each(|step| week.perform(step));
    for step in &steps[opens + 1..] {
        // New clients for each step, so that every failure belongs to one.
        let (clients, began) = (week.start_clients(), Instant::now());
        week.wait_until_it_serves();
        let pids = |week: &Week| Some(Vec::from_iter(week.healthy_jobs()?.iter().map(|job| job["pid"].as_u64())));
        let before = pids(&week);
        week.perform(step);
        let is_outage = step.command.starts_with(CRASH) || step.command == POWER_CUT;
        if is_outage {
            week.wait_until("a job is restarted", || pids(&week).is_some_and(|now| Some(now) != before));
        }
        week.wait_until_it_serves();
        let failures = week.stop_clients(clients);
        println!("({:.1?}, {} failed requests)", began.elapsed(), failures.len());
        assert!(is_outage || failures.is_empty(), "{failures:#?}\n{}", week.diagnosis());
    }
    let acknowledged = std::mem::take(&mut week.orders().acknowledged);
    for query in ["db psql -At -d shop -c 'SELECT id FROM orders'", "cache redis-cli smembers orders"] {
        let (succeeded, stored) = week.sh("A", &format!("migd exec {query}"));
        assert!(succeeded, "{stored}");
        let stored: BTreeSet<u64> = stored.lines().filter_map(|line| line.parse().ok()).collect();
        let lost: Vec<_> = acknowledged.iter().filter(|order| !stored.contains(order)).collect();
        assert!(lost.is_empty(), "{query}: {lost:?} are lost");
    }
    println!("both databases have all {} acknowledged orders", acknowledged.len());
}

#[test]
fn patterns_match_in_order() {
    assert!(matches("a ... c\n...", "a b  c d") && matches("", "\n") && matches("...", ""));
    assert!(!matches("a", "ab") && !matches("...c...b...", "abcd") && !matches("a...a", "a"));
}
