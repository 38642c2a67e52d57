//! Drives the state machines of three nodes through random commands and failures. A seed determines a history.
//!
//! | module | simulates |
//! | --- | --- |
//! | `world` | the nodes, the clock and the order of all steps |
//! | `job` | a job's definition, directory and shim |
//! | `store` | the cluster store |
//! | `driver`, `effects` | the daemon's `jobs::{driver, supervise, adopt}` |
//! | `recovery`, `receipts` | its `jobs::{sweep, failover, receipts}` |
//! | `transfers` | live migration and relocation |
//! | `volume`, `copies` | a volume's copies with their content, and the daemon's `storage` |
//! | `outsiders` | `migd cp`, and other programs that change a stale copy |
//! | `commands`, `failures` | the operators, and what goes wrong |
//! | `promises` | the checks, and their exemptions |
//!
//! `HISTORIES=N` sets the number of histories of each scope. `HISTORY=SEED` prints each step of one.
//!
//! Adding or removing a container and refreshing a bind are updates of the definition, as here. `container_groups.rs` simulates
//! the containers of one run.
//!
//! Checkpoint files, home-routed sockets and earlier releases are left out.

/// Prints a line of the history that is replayed.
macro_rules! trace {
    ($world:expr, $($argument:tt)*) => {
        if $world.is_traced {
            println!("{:>6} {}", $world.now_ms, format_args!($($argument)*));
        }
    };
}

mod commands;
mod copies;
mod driver;
mod effects;
mod failures;
mod job;
mod outsiders;
mod promises;
mod receipts;
mod recovery;
mod store;
mod transfers;
mod volume;
mod world;

use std::collections::BTreeMap;

use promises::Violation;
use world::{Defect, Scope, World};

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("a number"))
}

#[test]
fn every_history_keeps_the_promises() {
    check_histories(Scope::Jobs);
}

#[test]
fn every_history_with_a_volume_keeps_the_promises() {
    check_histories(Scope::Copies);
}

#[test]
fn every_history_with_writers_and_altered_copies_keeps_the_promises() {
    check_histories(Scope::Outsiders);
}

fn check_histories(scope: Scope) {
    let replayed = variable("HISTORY");
    let seeds = replayed.map_or(0..variable("HISTORIES").unwrap_or(20_000), |seed| seed..seed + 1);
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for seed in seeds {
        let mut world = World::new(scope, seed, None, replayed.is_some());
        if let Some(violation) = world.run() {
            found.entry(violation).or_default().push((world.steps, seed));
        }
    }
    for (violation, histories) in &mut found {
        histories.sort_unstable();
        println!("{violation:?} in {} histories; the shortest is HISTORY={}", histories.len(), histories[0].1);
    }
    assert!(found.is_empty());
}

/// These are too rare for the first 20,000 histories.
#[test]
fn rare_histories_keep_the_promises() {
    for (scope, seed, case) in [
        (Scope::Jobs, 189_697, "an update between a power cut and the target's commit"),
        (Scope::Jobs, 285_954, "a burial without a response"),
        (Scope::Jobs, 542_141, "a receipt for a job whose disk has an unfinished start"),
        (Scope::Copies, 272_204, "two nodes hold a stopped job under one epoch"),
        (Scope::Copies, 425_013, "an interrupted fetch to the last complete copy of an earlier generation"),
        (Scope::Copies, 673_129, "a removed job has left an unmarked directory, and the store is restored"),
        (Scope::Outsiders, 11_074, "a node registers a leftover copy, and is down when the job's node registers"),
    ] {
        assert_eq!(World::new(scope, seed, None, false).run(), None, "HISTORY={seed}: {case}");
    }
}

#[track_caller]
fn assert_finds(defect: Defect, violation: Violation) {
    let scope = match defect {
        _ if defect >= Defect::UninterruptedWriter => Scope::Outsiders,
        _ if defect >= Defect::NoGenerations => Scope::Copies,
        _ => Scope::Jobs,
    };
    let run = |seed, defect| World::new(scope, seed, defect, false).run();
    let seed = (0..20_000).find(|seed| run(*seed, Some(defect)) == Some(violation)).expect("a history shows it");
    assert_eq!(run(seed, None), None);
}

#[test]
fn it_finds_a_removed_job_that_returns_after_a_power_cut() {
    assert_finds(Defect::UnsyncedDeletion, Violation::RemovedJobReturns);
}

#[test]
fn it_finds_an_upgrade_that_is_forgotten_while_the_store_is_down() {
    assert_finds(Defect::StoreBeforeDisk, Violation::OldDefinition);
}

#[test]
fn it_finds_a_second_instance_after_a_restore() {
    assert_finds(Defect::BackupIsTrusted, Violation::SecondInstance);
}

#[test]
fn it_finds_the_deletion_of_a_stopped_jobs_volume() {
    assert_finds(Defect::OnlyClaimsProtectVolumes, Violation::VolumeDeleted);
}

#[test]
fn it_finds_a_restored_store_that_undoes_a_failover() {
    assert_finds(Defect::NoGenerations, Violation::WriteMissing);
}

#[test]
fn it_finds_a_returning_node_that_takes_the_volume_of_a_rescue_job() {
    assert_finds(Defect::ReclaimOverwrites, Violation::SecondWriter);
}

#[test]
fn it_finds_a_refresh_that_ruins_the_copy_of_a_full_volume() {
    assert_finds(Defect::UncheckedJournal, Violation::StandbySpoiled);
}

#[test]
fn it_finds_a_fetch_that_invalidates_the_standby_copy() {
    assert_finds(Defect::FetchWithoutJournal, Violation::StandbySpoiled);
}

#[test]
fn it_finds_the_pruning_of_a_standby_copy() {
    assert_finds(Defect::OnlyLinksProtectStandby, Violation::StandbySpoiled);
}

#[test]
fn it_finds_a_stop_that_a_restored_store_has_lost() {
    assert_finds(Defect::IgnoredReceipts, Violation::StoppedJobRuns);
}

#[test]
fn it_finds_a_copy_command_that_outlasts_a_migration() {
    assert_finds(Defect::UninterruptedWriter, Violation::WriteMissing);
}

#[test]
fn it_finds_a_failover_to_a_copy_that_has_lost_files() {
    assert_finds(Defect::UnsealedCopies, Violation::WriteMissing);
}
