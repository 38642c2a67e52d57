//! The balancer on nodes with CPUs and memory of their own. Each test prints its figures.

use std::thread::sleep;
use std::time::{Duration, Instant};

use api::{DecisionState, Exit, Motive};
use lab::Resources;
use tests::cli::assert_says;
use tests::wait::{eventually, wait_until};
use tests::{Fixture, Setup};

use super::{initiators, migd, places, report, wait_for_place};

/// A job that computes until it has had this much CPU time. It counts in steps, so that it doesn't depend on whether a
/// migration preserves its clock.
const COMPUTE: &str = "
import sys, time
left, last = float(sys.argv[1]), time.process_time()
while left > 0:
    sum(range(200000))
    now = time.process_time()
    left, last = left - min(max(now - last, 0), 0.05), now
";

/// A job that allocates this many megabytes, at this many per second.
const ALLOCATE: &str = "
import sys, time
kept = []
for _ in range(int(sys.argv[1])):
    kept.append(b'x' * 1000000)
    time.sleep(1 / int(sys.argv[2]))
print('allocated', flush=True)
time.sleep(1000)
";

fn variable(name: &str, default: u32) -> u32 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// The CPUs of each of two nodes.
fn cpus() -> u32 {
    let all = std::thread::available_parallelism().map_or(0, usize::from);
    assert!(all >= 2, "two nodes need two CPUs");
    u32::try_from(all / 2).unwrap().min(4)
}

/// Two nodes that know each other's load.
fn lab(memory_bytes: Option<u64>) -> Fixture {
    let fixture = Setup::default().resources(Resources::new(Some(cpus()), memory_bytes)).up();
    sleep(Duration::from_secs(3));
    fixture
}

fn compute(fixture: &Fixture, node: &str, name: &str, seconds: u32) {
    let _ = fixture.run(node, name, &["python3", "-c", COMPUTE, &seconds.to_string()]);
}

#[test]
#[ignore = "slow: needs idle CPUs, and takes QUIET_SECONDS (300)"]
fn one_job_too_many_causes_one_migration() {
    let fixture = lab(None);
    migd(&fixture, "A", "balance on", 0);
    (0..cpus()).for_each(|index| compute(&fixture, "A", &format!("busy{index}"), 100_000));
    sleep(Duration::from_secs(10));
    assert_eq!(initiators(&fixture), [], "every job has a CPU");
    let begun = Instant::now();
    compute(&fixture, "A", "extra", 100_000);
    while !places(&fixture).contains_key("B") && begun.elapsed() < Duration::from_secs(30) {
        sleep(Duration::from_millis(200));
    }
    let (reaction, quiet) = (begun.elapsed(), variable("QUIET_SECONDS", 300));
    sleep(Duration::from_secs(quiet.into()));
    let (migrations, status) = (initiators(&fixture).len(), migd(&fixture, "A", "balance status", 0));
    println!(
        "\n{} jobs on {} CPUs: one moved after {reaction:.1?}; {migrations} migrations in {quiet} s\n{status}",
        cpus() + 1,
        cpus()
    );
    assert_eq!(migrations, 1);
}

#[test]
#[ignore = "slow: needs memory cgroups, and takes a minute"]
fn a_node_sheds_a_job_before_its_memory_runs_out() {
    for rate in ["10", "50"] {
        let fixture = lab(Some(1 << 30));
        migd(&fixture, "A", "balance on", 0);
        let _ = fixture.run("A", "steady", &["python3", "-c", ALLOCATE, "450", "100000"]);
        fixture.wait_for_log("A", "steady", "allocated");
        let _ = fixture.run("A", "growing", &["python3", "-c", ALLOCATE, "700", rate]);
        sleep(Duration::from_secs(700 / rate.parse::<u64>().unwrap()));
        fixture.wait_for_log("A", "growing", "allocated");
        println!("\n450 MB, and 700 MB at {rate} MB/s, on 1 GB:\n{}", migd(&fixture, "A", "balance status", 0));
        assert_eq!(places(&fixture).values().map(Vec::len).collect::<Vec<_>>(), [1, 1]);
        let status = report(&fixture, "balance status");
        assert!(status.nodes[0].decisions.iter().any(|decision| decision.motive == Some(Motive::Memory)));
    }
}

#[test]
#[ignore = "benchmark: make balancing"]
fn bench_batch_against_a_perfect_placement() {
    let (jobs, seconds) = (8 * cpus(), variable("JOB_SECONDS", 10));
    let measure = |nodes: &[&str], mode: &str| {
        let fixture = lab(None);
        migd(&fixture, "A", &format!("balance {mode}"), 0);
        let names: Vec<_> = (0..jobs).map(|index| format!("job{index}")).collect();
        let begun = Instant::now();
        names.iter().zip(nodes.iter().cycle()).for_each(|(name, node)| compute(&fixture, node, name, seconds));
        migd(&fixture, "A", &format!("wait {}", names.join(" ")), 0);
        let taken = begun.elapsed().as_secs_f64();
        assert!(fixture.lab.jobs("A").expect("the jobs").iter().all(|job| job.exit == Some(Exit::Code(0))));
        (taken, initiators(&fixture).len())
    };
    let ((perfect, _), (unbalanced, _)) = (measure(&["A", "B"], "off"), measure(&["A"], "off"));
    let (balanced, migrations) = measure(&["A"], "on");
    println!(
        "\n{jobs} jobs of {seconds} s: perfect {perfect:.1} s, unbalanced {unbalanced:.1} s, balanced {balanced:.1} s with \
         {migrations} migrations: {:.2} times the perfect time, and {:.2} times as fast as unbalanced",
        balanced / perfect,
        unbalanced / balanced
    );
    assert!(migrations > 0, "the balancer moved no job");
}

#[test]
#[ignore = "slow: needs idle CPUs"]
fn once_spreads_the_jobs_and_leaves_balancing_off() {
    let fixture = lab(None);
    (0..4 * cpus()).for_each(|index| compute(&fixture, "A", &format!("busy{index}"), 100_000));
    println!("\n{}", migd(&fixture, "B", "balance once --dry-run", 0));
    migd(&fixture, "B", "balance on --dry-run", 0);
    let is_planned =
        || report(&fixture, "balance status").nodes[0].decisions.iter().any(|it| it.state == DecisionState::Planned);
    wait_until("the dry run has recorded a decision", is_planned);
    migd(&fixture, "B", "balance off", 0);
    assert_eq!(initiators(&fixture), []);
    println!("{}", migd(&fixture, "B", "balance once", 0));
    assert_eq!(places(&fixture).values().map(Vec::len).collect::<Vec<_>>(), [2 * cpus() as usize; 2]);
    assert_says(&migd(&fixture, "A", "balance status", 0), &["balancing is off"]);
}

#[test]
#[ignore = "slow: needs idle CPUs"]
fn guests_leave_when_the_owner_returns_even_after_a_restart_of_the_daemon() {
    let mut fixture = lab(None);
    compute(&fixture, "A", "guest", 100_000);
    let _ = fixture.run("B", "own", &["sleep", "1000"]);
    migd(&fixture, "A", "node lend B --idle 3s", 0);
    fixture.move_job("guest", "A", "B");
    fixture.lab.kill_daemon("B").expect("the lab has started it");
    fixture.lab.restart_daemon("B").expect("the daemon restarts");
    sleep(Duration::from_secs(8));
    assert_eq!(initiators(&fixture).len(), 1, "a guest's load is not the owner's");
    let begun = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| fixture.sh("B", "timeout 10 sh -c 'while :; do :; done' || true"));
        wait_for_place(&fixture, "guest", "A");
        println!("\nthe guest has left after {:.1?}\n{}", begun.elapsed(), migd(&fixture, "A", "balance status", 0));
    });
    assert_eq!(places(&fixture)["B"], ["own"]);
    eventually(|| report(&fixture, "balance status").nodes.remove(1).reclaimed.map_or(Ok(()), Err));
}
