//! Two operators issue random commands in a lab while its nodes fail and clients write. After each round the failure
//! ends, and every job must be as the acknowledged commands and writes have left it, without a repair.
//!
//! | module | purpose |
//! | --- | --- |
//! | `commands` | the table of commands: a new command gets an entry |
//! | `failures` | the table of failures |
//! | `cluster` | the lab's command line |
//! | `jobs` | the jobs and their clients |
//! | `files` | slow copies into the jobs, changes to standby copies, and file flags |
//! | `stream` | a foreground job with a slow reader |
//! | `own_files` | a job without a volume, and conflicts with its files |
//! | `history` | the states that concurrent commands may have left |
//! | `remedies` | follows the remedies that migd prints |
//! | `copies` | rescue jobs, starts on stale copies, and superseded copies |
//! | `checks` | the checks after a round |
//!
//! `SEED` determines the commands and failures, but not their timing, or which nodes have jobs. `FAILURE=TEXT` selects failures by name.

mod checks;
mod cluster;
mod commands;
mod copies;
mod failures;
mod files;
mod history;
mod jobs;
mod own_files;
mod remedies;
mod stream;

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use lab::{Spec, unique_name};
use tests::Setup;
use tests::wait::eventually;

use cluster::{Cluster, NODES};
use failures::{FAILURES, Failure, Scene};
use jobs::Job;
use stream::Stream;

const OPERATORS: usize = 2;
const COMMANDS_PER_ROUND: usize = 6;
/// The pause of a client between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

#[test]
fn jobs_survive_a_round_with_a_power_cut() {
    play(1, 1, 1, "power cut");
}

#[test]
#[ignore = "slow: plays ROUNDS (12) rounds"]
fn jobs_survive_on_the_embedded_store() {
    play_as_configured(1);
}

#[test]
#[ignore = "slow: plays ROUNDS (12) rounds"]
fn jobs_survive_on_the_replicated_store() {
    play_as_configured(NODES.len());
}

fn play_as_configured(replicas: usize) {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    play(replicas, number("SEED", 1), number("ROUNDS", 12), &std::env::var("FAILURE").unwrap_or_default());
}

fn play(replicas: usize, seed: u64, rounds: u64, selection: &str) {
    let spec = Spec { nodes: NODES.len(), ..Spec::new(unique_name("operator")).expect("this program has a path") };
    // The file `migd.NODE` has further options of a node's daemon.
    let mut fixture = Setup::of(spec).daemon_arguments(&format!("--replicas {replicas} $(cat $0.$2 2>/dev/null)")).up();
    let (cluster, jobs) = (Cluster::of(&fixture, replicas), Job::all(&fixture));
    eventually(|| cluster.check_whole());
    for (job, node) in jobs.iter().zip(NODES.iter().cycle()) {
        commands::run(&cluster, node, job).expect("the job starts");
    }
    cluster.back_up().expect("a backup");
    let (mut rng, mut deck, stream) = (Rng::with_seed(seed), Vec::new(), Stream::create(&fixture));
    for round in 1..=rounds {
        if deck.is_empty() {
            deck.extend(FAILURES.iter().filter(|it| it.name.contains(selection) && replicas <= it.replicas_max));
            rng.shuffle(&mut deck);
        }
        let failure = deck.pop().expect("a failure has that name");
        let (rows, mut nodes) = (eventually(|| cluster.list("A", "ps")), failure.nodes.to_vec());
        rng.shuffle(&mut nodes);
        let node = nodes.iter().copied().find(|node| rows.iter().any(|row| row["node"] == *node)).unwrap_or(nodes[0]);
        cluster.log(&format!("=== SEED={seed}, round {round}: {}, node {node}", failure.name));
        let mut scene = Scene { fixture: &mut fixture, cluster: &cluster, jobs: &jobs, node, follower: None };
        let run = thread::scope(|scope| {
            let (lasting, via) = (Arc::new(()), NODES[rng.usize(..NODES.len())]);
            let (round, cluster, stream) = (Arc::downgrade(&lasting), &cluster, &stream);
            let (until, mut own_rng) = (round.clone(), rng.fork());
            scope.spawn(move || stream.read(cluster, via, &round));
            let run = scope.spawn(move || own_files::Run::play(cluster, &until, &mut own_rng));
            play_round(&mut scene, failure, &mut rng);
            (failure.recover)(&mut scene, &mut rng);
            drop(lasting);
            run.join().expect("every command returns")
        });
        run.into_iter().for_each(|run| run.check(&cluster));
        checks::after_round(&cluster, &jobs, failure.cuts_power, &mut rng);
        failures::return_store(&mut scene);
    }
}

fn play_round(scene: &mut Scene, failure: &Failure, rng: &mut Rng) {
    let (cluster, jobs) = (scene.cluster, scene.jobs);
    thread::scope(|scope| {
        // The clients stop when this is dropped, also by a panic.
        let round = Arc::new(());
        for job in jobs {
            let round = Arc::downgrade(&round);
            scope.spawn(move || {
                while round.strong_count() > 0 {
                    // Only an acknowledged write is a promise.
                    let _ = job.write(cluster);
                    thread::sleep(WRITE_INTERVAL);
                }
            });
        }
        let operators = [(); OPERATORS].map(|()| {
            let mut rng = rng.fork();
            scope.spawn(move || (0..COMMANDS_PER_ROUND).for_each(|_| commands::issue_any(cluster, jobs, &mut rng)))
        });
        thread::sleep(Duration::from_millis(rng.u64(..2000)));
        cluster.log("the failure begins");
        (failure.begin)(scene);
        thread::sleep(Duration::from_millis(rng.u64(..=failure.longest_ms)));
        (failure.end)(scene);
        cluster.log("the failure has ended");
        operators.into_iter().for_each(|operator| operator.join().expect("every command returns"));
    });
}
