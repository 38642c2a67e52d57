//! A deterministic simulation in virtual time: many nodes create, transfer and release jobs while responses are delayed
//! or lost, daemons and machines crash, nodes are partitioned and the store has outages. Both the nodes' results and
//! the store's changes are checked against the invariants ([`history`]), and the final records against each other.
//!
//! `make soak-addresses` runs 200 nodes and 60,000 addresses over 1,000 seeds; the default run is smaller.

mod history;
mod node;
mod world;

use std::time::{Duration, Instant};

use cluster_addr::allocator::QUARANTINE;

use world::{Faults, World};

/// A number from the environment.
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
fn no_address_is_given_out_twice_despite_faults() {
    let seeds = setting("SIM_SEEDS", 1);
    let first = setting("SIM_FIRST", 1);
    let nodes = usize::try_from(setting("SIM_NODES", 25)).expect("few");
    let takes = setting("SIM_TAKES", 3000);
    let began = Instant::now();
    let mut told = Instant::now();
    for seed in first..first + seeds {
        let report = world::run(seed, nodes, takes, Faults::ALL);
        assert_eq!(report.violations, Vec::<String>::new(), "seed {seed}");
        assert!(report.taken >= takes, "seed {seed}: {report:?}");
        assert!(report.crashes > 0 && report.lost_responses > 0 && report.moved > 0 && report.reused > 0, "{report:?}");
        if told.elapsed() > Duration::from_secs(10) || seed == first {
            println!("seed {seed}: {report:?}, {:?} so far", began.elapsed());
            told = Instant::now();
        }
    }
    println!("{seeds} seeds from {first} in {:?}", began.elapsed());
}

#[test]
fn same_seed_gives_the_same_run() {
    let [one, other] = [world::run(7, 5, 300, Faults::ALL), world::run(7, 5, 300, Faults::ALL)];
    assert_eq!(format!("{one:?}"), format!("{other:?}"));
}

#[test]
fn store_that_ignores_conditions_is_detected() {
    let found = (1..20).any(|seed| {
        let faults = Faults { unchecked: true, ..Faults::ALL };
        !world::run(seed, 10, 1000, faults).violations.is_empty()
    });
    assert!(found);
}

#[test]
fn short_quarantine_is_detected() {
    let world = World::play(3, 5, 500, Faults::ALL);
    assert_eq!(world.told.check(QUARANTINE), []);
    assert!(!world.told.check(QUARANTINE * 20).is_empty(), "a longer quarantine than the real one is violated");
}
