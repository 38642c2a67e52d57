//! A stack that is frozen and thawed at any point must behave exactly like one that wasn't.
//!
//! A *trace* records all inputs and outputs of one host in a simulation (SYN queues and cookies, every state, loss,
//! reordering, timers, IPv4 and IPv6, ECN). A *cut* is a point in a trace. For each chosen cut, the test replays the
//! trace up to it, then freezes, encodes, decodes and thaws the stack. Replaying what follows must produce identical
//! packets, call results and notifications. `CUTS=n` sets the number of cuts.

use crate::harness::Random;
use crate::harness::actor::{Op, Trace, apply};
use crate::harness::world::{Plan, World};
use netstack::{Config, Instant, Secrets, Stack, StackImage};

/// The number of steps compared after a cut, enough to include timeouts of several minutes.
const REST_MAX: usize = 250;

fn frozen(stack: &Stack, now: Instant) -> Vec<u8> {
    codec::to_vec(&stack.freeze(now)).expect("an image can be written")
}

/// Tests a cut after each step of `trace` with probability `density`. Returns the number of cuts.
fn try_cuts(what: &str, trace: &Trace, fresh: Stack, density: f64, random: &mut Random) -> usize {
    let mut stack = fresh;
    let mut cuts = 0;
    for (at, (now, op, done)) in trace.iter().enumerate() {
        assert_eq!(apply(&mut stack, *now, op), *done, "{what}: replaying the trace diverges at step {at}");
        if !random.chance(density) {
            continue;
        }
        cuts += 1;
        let bytes = frozen(&stack, *now);
        let image: StackImage = codec::from_slice(&bytes).expect("an image can be read");
        // Thaw on a driver clock that has only just started.
        let began = *now;
        let booted = |now: &Instant| Instant::from_nanos(7) + now.since(began);
        let mut thawed =
            Stack::thaw_silently(image, booted(now), stack.config().clone()).expect("an image can be thawed");
        assert!(frozen(&thawed, booted(now)) == bytes, "{what}: cut {at}: the thawed stack has another image");
        for (later, (now, op, done)) in trace.iter().enumerate().skip(at + 1).take(REST_MAX) {
            if matches!(op, Op::Timeout) && !done.packets.is_empty() {
                let is_due = thawed.poll_timeout().is_some_and(|due| due <= booted(now));
                assert!(is_due, "{what}: cut after step {at}, at step {later}: the thawed stack has lost a timer");
            }
            let now_done = apply(&mut thawed, booted(now), op);
            assert!(
                now_done == *done,
                "{what}: cut after step {at}, at step {later}, {op:?}\nunfrozen: {done:?}\nthawed: {now_done:?}"
            );
        }
    }
    cuts
}

/// Simulates a world, and returns each host's trace together with its stack in the initial state.
fn traces(seed: u64) -> Vec<(Trace, Stack)> {
    let mut plan = Plan::random(seed);
    plan.faults.moves = 0.0;
    plan.record = true;
    plan.bytes_max = plan.bytes_max.min(20_000);
    let mut world = World::new(plan);
    let stack_args = world.stack_args();
    if let Err(what) = world.run() {
        panic!("seed {seed}: {what}");
    }
    let traces = world.actors.into_iter().filter_map(|actor| actor.trace);
    let fresh = |(config, secrets, now): (Config, Secrets, Instant)| Stack::new(config, secrets, now);
    traces.zip(stack_args).map(|(trace, beginning)| (trace, fresh(beginning))).collect()
}

#[test]
fn a_thawed_stack_replays_any_trace_identically() {
    let wanted = std::env::var("CUTS").ok().and_then(|text| text.parse().ok()).unwrap_or(1_500);
    let mut random = Random::new(77);
    let mut cuts = 0;
    let mut steps = 0;
    let mut seed = 500_000;
    while cuts < wanted {
        for (index, (trace, fresh)) in traces(seed).into_iter().enumerate() {
            steps += trace.len();
            // About 40 random cuts per trace.
            let density = (40.0 / trace.len().max(1) as f64).min(1.0);
            cuts += try_cuts(&format!("seed {seed}, host {index}"), &trace, fresh, density, &mut random);
        }
        seed += 1;
    }
    println!("{cuts} cuts of {} traces with {steps} steps, all identical", 2 * (seed - 500_000));
}
