//! Random programs of socket calls have the same results on Linux and in a job that migrates and switches engines.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use tests::python::{self, Python};
use tests::{Fixture, Setup};

use super::{KERNEL, USER, addresses, migd};

const SOURCE: &str = include_str!("../../../programs/random_sockets.py");
const STEPS: usize = 8;
/// This many programs share a job and its migrations.
const SEEDS_PER_JOB: u64 = 40;

#[test]
fn a_few_have_the_results_of_linux() {
    compare(&Setup::default().verifying_idle_state().up(), 0, SEEDS_PER_JOB / 2);
}

#[test]
#[ignore = "slow: runs SEEDS (2,000) programs from FIRST"]
fn many_have_the_results_of_linux() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (fixture, first) = (Fixture::new(), number("FIRST", 0));
    for first in (first..first + number("SEEDS", 2000)).step_by(SEEDS_PER_JOB as usize) {
        compare(&fixture, first, SEEDS_PER_JOB);
    }
}

fn compare(fixture: &Fixture, first: u64, count: u64) {
    let start = format!("{SOURCE}\nprograms = Programs({first}, {count})");
    let all = format!("{start}\nfor _ in range({STEPS}): print(programs.step())\nprint(programs.finish())");
    let script = "ip link set lo up && exec /usr/bin/python3 -uc \"$0\"";
    let mut native =
        Command::new("unshare").args(["-n", "sh", "-c", script, &all]).stdout(Stdio::piped()).spawn().unwrap();
    let mut expected = BufReader::new(native.stdout.take().unwrap()).lines().map(Result::unwrap);

    let mut rng = fastrand::Rng::with_seed(first);
    let engines = [(); STEPS + 1].map(|()| if rng.bool() { USER } else { KERNEL });
    drop(Python::start(fixture, "A", "job", &["--tcp", engines[0]]));
    let control = fixture.connect(addresses(fixture, "job", python::PORT)[0]).unwrap();
    // The programs report their own stalls.
    control.set_read_timeout(Some(Duration::from_secs(300))).unwrap();
    let mut job = Python::over("job", control);
    job.run(&start);
    for (step, node) in ["B", "A"].into_iter().cycle().take(STEPS + 1).enumerate() {
        for line in job.run(if step < STEPS { "programs.step()" } else { "programs.finish()" }).lines() {
            assert_eq!(Some(line), expected.next().as_deref(), "FIRST={first}, after {:?}", &engines[..=step]);
        }
        if let Some(engine) = engines.get(step + 1) {
            migd(fixture, &format!("move job {node} --tcp {engine}"));
        }
    }
    assert!(expected.next().is_none() && native.wait().unwrap().success());
    migd(fixture, "rm -f job");
    eprintln!("seeds {first} to {} agree", first + count - 1);
}
