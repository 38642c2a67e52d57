//! Injects each fault on each node at each moment of a migration. Afterwards exactly one node has the job, its client
//! has lost no data, the job is neither traced nor throttled, nothing is left over, and the next migration succeeds.
//!
//! `FAULT_SECONDS` is the duration of a stop or a partition, and `FAULTS` selects the rounds whose printed name
//! contains it.

mod job;
mod round;
mod scenario;

use std::time::{Duration, Instant};

use job::Program;
use round::{CANCELS, Fault, Moment, Node, Round, Victim, failures};
use scenario::{Ending, Scenario};

const SOURCE_SHIM: Victim = Victim::Shim(Node::Source);

/// Longer than a shim waits for a silent peer.
const DEFAULT_FAULT_SECONDS: u64 = 5;

/// Defines the tests of each step, from the text that a node's shim logs when the step begins.
macro_rules! steps {
    ($($step:ident: $node:ident $text:literal,)*) => {$(
        mod $step {
            use super::*;

            pub const MOMENT: Moment = Moment::Step(Node::$node, $text);

            #[test]
            #[ignore = "slow: waits for each fault to end"]
            fn survives_every_fault() {
                play(Program::Redis, Round::all(MOMENT, &failures()).filter(Round::is_survivable));
            }

            #[test]
            #[ignore = "slow: part of the fault matrix"]
            fn survives_a_cancel() {
                play(Program::Redis, Round::all(MOMENT, &CANCELS));
            }
        }
    )*};
}

steps! {
    send_offer: Source "SendOffer",
    judge: Target "Judge",
    copy_round: Source "CopyRound",
    freeze: Source "Freeze",
    send_residual: Source "SendResidual",
    prepare: Target "Prepare",
    transfer: Target "Transfer",
    run: Target "Run",
    discard: Source "Discard",
    after_the_last_step: Source "the job has moved",
}

/// The sample for `make test`: faults before, during and after the commit.
#[test]
fn a_migration_survives_a_sample_of_faults() {
    let rounds = [
        (judge::MOMENT, Fault::Kill(Victim::Shim(Node::Target))),
        (copy_round::MOMENT, Fault::Cancel(Node::Source)),
        (freeze::MOMENT, Fault::Partition(Node::Target)),
        (prepare::MOMENT, Fault::Stop(Victim::Daemon(Node::Store))),
        (transfer::MOMENT, Fault::Kill(Victim::Daemon(Node::Target))),
        (run::MOMENT, Fault::Kill(Victim::Daemon(Node::Source))),
    ];
    play(Program::Redis, rounds.into_iter().map(|(moment, fault)| Round { moment, fault }));
}

#[test]
#[ignore = "slow: waits for each fault to end"]
fn throttling_ends_after_every_fault() {
    let further = [Fault::Stop(SOURCE_SHIM), Fault::Reboot(Node::Target)];
    play(Program::Writer, Round::all(Moment::Throttled, &[&failures()[..], &CANCELS, &further].concat()));
}

#[test]
#[ignore = "slow: waits for each fault to end"]
fn post_copy_keeps_every_page_or_ends_the_job() {
    let further =
        [Fault::Stop(SOURCE_SHIM), Fault::Kill(SOURCE_SHIM), Fault::Reboot(Node::Source), Fault::Reboot(Node::Target)];
    play(Program::Writer, Round::all(Moment::PostCopy, &[&failures()[..], &CANCELS, &further].concat()));
}

#[test]
#[ignore = "slow: waits for the target's timeout"]
fn a_source_that_stalls_is_a_transient_obstacle() {
    let round = Round { moment: Moment::Throttled, fault: Fault::Stop(SOURCE_SHIM) };
    let lasting = handoff::Limits::default().precopy + Duration::from_secs(2);
    assert_eq!(Scenario::new(Program::Writer).play(round, lasting).unwrap(), Ending::Stayed);
}

fn play(program: Program, rounds: impl Iterator<Item = Round>) {
    let seconds = std::env::var("FAULT_SECONDS")
        .map_or(DEFAULT_FAULT_SECONDS, |text| text.parse().expect("FAULT_SECONDS is a number"));
    let name = |round: &Round| format!("{:?} {:?}", round.moment, round.fault);
    let only = std::env::var("FAULTS").unwrap_or_default();
    let (mut reusable, mut failed) = (None, Vec::new());
    for round in rounds.filter(|round| name(round).contains(&only)) {
        let mut scenario = reusable.take().unwrap_or_else(|| Scenario::new(program));
        let begin = Instant::now();
        let words = match scenario.play(round, Duration::from_secs(seconds)) {
            Ok(ending) => {
                reusable = (ending != Ending::Lost).then_some(scenario);
                format!("{ending:?}")
            }
            Err(error) => {
                failed.push(name(&round));
                format!("FAILED: {error:#}\n{}", scenario.fixture.state_logs())
            }
        };
        println!("{}, {} s: {words}", name(&round), begin.elapsed().as_secs());
    }
    assert!(failed.is_empty(), "these rounds failed: {failed:#?}");
}
