//! Injects each fault on each node at each moment of a migration. Afterwards exactly one node has the job, its client
//! has lost no data, the job is neither traced nor throttled, nothing is left over, and the next migration succeeds.
//!
//! `make faults` runs these tests. `FAULT_SECONDS` is the duration of a stop or a partition, and `FAULTS` selects the
//! rounds whose printed name contains it.

mod job;
mod round;
mod scenario;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use job::Program;
use round::{CANCELS, Fault, Moment, Node, Round, STEPS, Victim, failures};
use scenario::{Ending, Scenario};

/// How many labs run in parallel. They are mostly idle.
const LABS: usize = 3;
const SOURCE_SHIM: Victim = Victim::Shim(Node::Source);

#[test]
#[ignore = "takes a quarter of an hour; `make faults` runs it"]
fn every_step_of_a_migration_survives_every_fault() {
    play(Program::Redis, Round::all(&STEPS, &failures()).into_iter().filter(Round::is_survivable).collect());
}

#[test]
#[ignore = "takes a minute; `make faults` runs it"]
fn every_step_of_a_migration_survives_a_cancel() {
    play(Program::Redis, Round::all(&STEPS, &CANCELS));
}

#[test]
#[ignore = "takes minutes; `make faults` runs it"]
fn throttling_ends_after_every_fault() {
    let further = [Fault::Stop(SOURCE_SHIM), Fault::Reboot(Node::Target)];
    play(Program::Writer, Round::all(&[Moment::Throttled], &[&failures()[..], &CANCELS, &further].concat()));
}

#[test]
#[ignore = "takes minutes; `make faults` runs it"]
fn post_copy_keeps_every_page_or_ends_the_job() {
    let further =
        [Fault::Stop(SOURCE_SHIM), Fault::Kill(SOURCE_SHIM), Fault::Reboot(Node::Source), Fault::Reboot(Node::Target)];
    play(Program::Writer, Round::all(&[Moment::PostCopy], &[&failures()[..], &CANCELS, &further].concat()));
}

fn play(program: Program, mut rounds: Vec<Round>) {
    let seconds = std::env::var("FAULT_SECONDS").map_or(20, |text| text.parse().expect("FAULT_SECONDS is a number"));
    let name = |round: &Round| format!("{:?} {:?}", round.moment, round.fault);
    let only = std::env::var("FAULTS").unwrap_or_default();
    rounds.retain(|round| name(round).contains(&only));
    let (next, failed) = (AtomicUsize::new(0), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for _ in 0..LABS {
            scope.spawn(|| {
                let mut reusable = None;
                while let Some(round) = rounds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let mut scenario = reusable.take().unwrap_or_else(|| Scenario::new(program));
                    let begin = Instant::now();
                    let words = match scenario.play(*round, Duration::from_secs(seconds)) {
                        Ok(ending) => {
                            reusable = (ending != Ending::Lost).then_some(scenario);
                            format!("{ending:?}")
                        }
                        Err(error) => {
                            failed.fetch_add(1, Ordering::Relaxed);
                            format!("FAILED: {error:#}\n{}", scenario.fixture.state_logs())
                        }
                    };
                    println!("{}, {} s: {words}", name(round), begin.elapsed().as_secs());
                }
            });
        }
    });
    let failed = failed.into_inner();
    println!("{} rounds: {failed} failed", rounds.len());
    assert_eq!(failed, 0);
}
