//! Simulates thousands of connections over bad links, checking TCP's invariants at each step (`harness/audit.rs`).
//!
//! A failure prints the simulation's plan. `SIMULATOR_SEED=n` replays one simulation, and `SIMULATOR_WORLDS=n` sets how
//! many are run (`make soak` uses it).

use crate::harness::world::{Plan, Tally, World};

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn simulate(seeds: impl Iterator<Item = u64>, change: impl Fn(&mut Plan)) -> Tally {
    let mut all = Tally::default();
    for seed in seeds {
        let mut plan = Plan::random(seed);
        change(&mut plan);
        let outcome = std::panic::catch_unwind(|| World::new(plan).run());
        let tally = match outcome {
            Ok(Ok(tally)) => tally,
            Ok(Err(what)) => panic!("seed {seed}: {what}"),
            Err(_) => panic!("seed {seed} panicked, see above"),
        };
        assert!(tally.whole + tally.aborted + tally.failed >= tally.connections, "seed {seed}: {tally:?}");
        all.connections += tally.connections;
        all.whole += tally.whole;
        all.aborted += tally.aborted;
        all.failed += tally.failed;
        all.segments += tally.segments;
        all.bytes += tally.bytes;
        all.diverted += tally.diverted;
    }
    println!("{all:?}");
    all
}

#[test]
fn connections_over_bad_links() {
    simulate_bad_links(0);
}

#[test]
fn connections_move_between_four_threads_over_bad_links() {
    let tally = simulate_bad_links(3);
    assert!(tally.diverted * 20 > tally.segments, "the shards were hardly used: {tally:?}");
}

fn simulate_bad_links(shards: usize) -> Tally {
    let seeds = match number("SIMULATOR_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("SIMULATOR_WORLDS").unwrap_or(150),
    };
    let tally = simulate(seeds, |plan| plan.shards = shards);
    // Each abort also causes one failure on the other side.
    let broken = tally.failed.saturating_sub(tally.aborted);
    assert!(broken * 20 <= tally.connections.max(20), "too many connections broke: {tally:?}");
    tally
}

/// On a link without faults, connections fail only because a program aborted them.
#[test]
fn connections_over_a_good_link() {
    let tally = simulate(1_000_000..1_000_030, |plan| {
        plan.faults = crate::harness::world::Faults::default();
        plan.mtu_change = None;
        plan.rate = None;
    });
    assert!(tally.failed <= 2 * tally.aborted, "{tally:?}");
}
