//! A job does seeded file operations without a break while it is moved and drained, and while migrations are aborted.
//! Everything that it reads, and its final tree, must be as in a run on one disk. `FILES_SEED` and `FILES_SECONDS`
//! choose other and longer runs.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use api::JobState;
use tests::fixture::text;
use tests::processes::{go_on, kill, stop};
use tests::repetitions;
use tests::{Fixture, Setup};

const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/file_operations.py");
const DATA: &str = "/srv/data";
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    TargetShim,
    SourceDaemon,
    TargetDaemon,
}

struct Scenario {
    fixture: Fixture,
    job: String,
    /// The job's node, and the other one.
    at: [&'static str; 2],
    random: DefaultHasher,
    /// How long the latest undisturbed migration took.
    duration: Duration,
}

impl Scenario {
    fn below(&mut self, end: u64) -> u64 {
        end.hash(&mut self.random);
        self.random.finish() % end
    }

    /// Returns the command's output if it failed.
    fn migrate(&mut self, fault: Option<Fault>) -> Result<(), String> {
        let ([from, to], is_drain) = (self.at, self.below(3) == 0 && fault.is_none());
        let arguments: &[&str] = if is_drain { &["drain", from] } else { &["move", "job", to] };
        let (mut command, begin) = (self.fixture.migd(from, arguments), Instant::now());
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("migd starts");
        if let Some(fault) = fault {
            std::thread::sleep(self.duration * self.below(100) as u32 / 100);
            self.inject(fault);
        }
        let output = command.wait_with_output().expect("migd exits");
        if fault.is_none() {
            self.duration = begin.elapsed();
        }
        if is_drain {
            let _ = self.fixture.migd_output(from, &["undrain", from]);
        }
        self.settle();
        if output.status.success() { Ok(()) } else { Err(text(&output.stdout) + &text(&output.stderr)) }
    }

    fn inject(&mut self, fault: Fault) {
        let [from, to] = self.at;
        let log = self.fixture.lab.names().state(to).join("jobs").join(&self.job).join("shim.log");
        let kill_shim_before = |fixture: &Fixture, step: &str| {
            let shims = fixture.shims(to);
            shims.iter().copied().for_each(stop);
            let is_late = fs::read_to_string(&log).is_ok_and(|log| log.contains(step));
            shims.into_iter().for_each(if is_late { go_on } else { kill });
        };
        if fault == Fault::TargetShim {
            // A job that runs at the target would die with its shim.
            return kill_shim_before(&self.fixture, "Transfer");
        }
        let node = if fault == Fault::SourceDaemon { from } else { to };
        self.fixture.lab.kill_daemon(node).expect("it runs");
        if fault == Fault::TargetDaemon {
            // A shim that its daemon has not yet given the connection would wait 30 seconds for it.
            kill_shim_before(&self.fixture, "receiving the job");
        }
        self.fixture.lab.restart_daemon(node).unwrap_or_else(|error| panic!("{error:#}"));
    }

    /// Waits until both nodes agree on where the job runs.
    fn settle(&mut self) {
        let begin = Instant::now();
        loop {
            let jobs: Vec<_> =
                self.at.iter().flat_map(|node| self.fixture.lab.jobs(node).unwrap_or_default()).collect();
            if jobs.iter().all(|job| job.node == self.at[1]) {
                self.at.reverse();
            }
            let runs = jobs.iter().filter(|job| job.state == JobState::Running && job.node == self.at[0]).count() == 2;
            if runs && self.fixture.shims(self.at[1]).is_empty() {
                return;
            }
            let is_alive = jobs.iter().all(|job| job.exit.is_none());
            assert!(is_alive && begin.elapsed() < RECOVERY_TIMEOUT, "{jobs:?}\n{}", self.logs());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn logs(&self) -> String {
        self.fixture.logs(self.at[0], "job") + &self.fixture.state_logs()
    }
}

/// Where the job's files are.
#[derive(PartialEq, Eq)]
enum Place {
    Managed,
    Directory,
    NoVolume,
}

fn compare_with_one_disk(place: Place) {
    let is_managed = place == Place::Managed;
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect("a number"));
    let (seed, time) = (number("FILES_SEED", 1).to_string(), Duration::from_secs(number("FILES_SECONDS", 6)));
    println!("FILES_SEED={seed}");
    let fixture = Setup::default().unkind().daemon_arguments("--log debug").up();
    let (trace, stop_file) = (fixture.path("trace"), fixture.path("stop"));
    let (volume, kind) = if is_managed { (format!("data:{DATA}"), "managed") } else { (DATA.to_owned(), "plain") };
    match is_managed {
        true => fixture.migd_output("A", &["volume", "create", "data", "--size", "64M"]),
        false => fixture.sh("A", &format!("mkdir {DATA}")),
    };
    let program = ["/usr/bin/python3", PROGRAM, DATA, &seed, &trace, &stop_file, kind];
    let options = if place == Place::NoVolume { ["-w", "/"] } else { ["-v", &volume] };
    let _ = fixture.migd_output("A", &[&["run", "-d", "--name", "job"], &options[..], &["--"], &program[..]].concat());
    fixture.wait_for_log("A", "job", "ready");
    let job = fixture.lab.jobs("A").expect("the jobs").remove(0).id;
    let mut scenario = Scenario {
        fixture,
        job: job.to_string(),
        at: ["A", "B"],
        random: DefaultHasher::new(),
        duration: Duration::ZERO,
    };
    seed.hash(&mut scenario.random);

    let (begin, mut count, mut disturbed, mut aborted, mut failures) = (Instant::now(), 0, 0, 0, Vec::new());
    while begin.elapsed() < time || count < repetitions(3, 6) {
        let faults = [Fault::TargetShim, Fault::TargetShim, Fault::SourceDaemon, Fault::TargetDaemon];
        let fault = (count % 3 == 2).then(|| faults[scenario.below(4) as usize]);
        match (scenario.migrate(fault), fault) {
            (Err(said), None) => failures.push(format!("migration {count}: {said}")),
            (outcome, Some(_)) => (disturbed, aborted) = (disturbed + 1, aborted + u32::from(outcome.is_err())),
            (Ok(()), None) => {}
        }
        count += 1;
    }
    println!("{count} migrations: {disturbed} disturbed, {aborted} of them failed; {} others failed", failures.len());
    failures.iter().for_each(|failure| println!("{failure}"));
    fs::write(&stop_file, "").expect("the test's directory");
    let exit = scenario.fixture.wait_for_end("job");
    let found = fs::read_to_string(&trace).unwrap_or_else(|_| panic!("{exit:?}\n{}", scenario.logs()));

    let (disk, steps) = (scenario.fixture.path("one-disk"), found.lines().next().expect("the number of steps"));
    fs::create_dir(&disk).expect("the test's directory");
    let replay = Command::new(program[0]).args([PROGRAM, &disk, &seed, &trace, steps]).output().expect("python starts");
    assert!(replay.status.success(), "{}", text(&replay.stderr));
    let expected = fs::read_to_string(&trace).expect("the replay writes it");
    let differences = expected.lines().zip(found.lines()).filter(|(expected, found)| expected != found);
    let differences: Vec<_> = differences.take(20).collect();
    assert!(differences.is_empty(), "expected and found, of {steps} steps: {differences:#?}");
    assert_eq!(expected.len(), found.len());
    assert!(failures.is_empty(), "migrations have failed without a fault\n{}", scenario.logs());
}

#[test]
#[ignore = "slow: repeats the operations of the managed volume"]
fn a_directory_volume_behaves_like_a_single_disk() {
    compare_with_one_disk(Place::Directory);
}

#[test]
#[ignore = "slow: repeats the operations of the managed volume"]
fn a_directory_that_is_no_volume_behaves_like_a_single_disk() {
    compare_with_one_disk(Place::NoVolume);
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_managed_volume_behaves_like_a_single_disk_and_keeps_inodes_and_order() {
    compare_with_one_disk(Place::Managed);
}
