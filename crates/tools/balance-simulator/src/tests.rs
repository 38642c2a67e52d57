use std::assert_matches;

use balance::policy::Motive;

use super::workload::{JobSpec, NodeSpec, Workload};
use super::world::World;
use super::*;

const MB: u64 = 1_000_000;
/// When the jobs of a scripted workload start.
const START: f64 = 5.0;
const MOSIX: Strategy = Strategy::Balance(PolicyName::Mosix);

fn nodes(count: usize, cpus: u32) -> Vec<NodeSpec> {
    vec![NodeSpec { cpus, memory_bytes: 4000 * MB, ..NodeSpec::default() }; count]
}

fn job(node: usize, threads: u32, run_time: f64) -> JobSpec {
    JobSpec { arrives: START, node, threads, run_time, memory_bytes: 10 * MB, ..JobSpec::default() }
}

fn run(nodes: Vec<NodeSpec>, jobs: Vec<JobSpec>, strategy: Strategy) -> (World, Report) {
    let mut world = World::new(Workload { nodes, jobs }, strategy, 1);
    let report = world.run();
    assert_eq!(report.violations, [""; 0]);
    (world, report)
}

#[test]
fn one_job_too_many_causes_one_migration_within_ten_seconds() {
    for policy in PolicyName::ALL {
        for (count, cpus) in [(2, 1), (2, 2), (3, 1), (5, 8), (2, 64)] {
            let jobs = |count: u32| vec![job(0, 1, 320.0); count as usize];
            let (world, _) = run(nodes(count, cpus), jobs(cpus + 1), Strategy::Balance(policy));
            // Packing resumes when the first job has finished.
            let begun: Vec<_> = world.migrations.iter().map(|it| it.begun - START).filter(|at| *at < 310.0).collect();
            assert_matches!(begun[..], [..6.0], "{policy}, {count} nodes of {cpus} CPUs: {begun:?}");
            assert_eq!(run(nodes(count, cpus), jobs(cpus), Strategy::Balance(policy)).1.migrations, 0);
        }
    }
}

#[test]
fn a_job_with_more_threads_than_any_node_has_cpus_stays() {
    assert_eq!(run(nodes(3, 2), vec![job(0, 8, 100.0)], MOSIX).1.migrations, 0);
}

#[test]
fn a_batch_finishes_almost_as_fast_as_with_a_perfect_placement() {
    let equal = [10.0; 8];
    let mixed = [5.0, 30.0, 5.0, 30.0, 10.0, 20.0, 10.0, 10.0];
    for (cpus, run_times) in [(1, equal), (2, equal.map(|time| time * 2.0)), (1, mixed)] {
        for policy in PolicyName::ALL {
            let (_, report) =
                run(nodes(2, cpus), run_times.map(|time| job(0, 1, time)).into(), Strategy::Balance(policy));
            let perfect = run_times.iter().sum::<f64>() / f64::from(2 * cpus);
            assert!(report.seconds - START < 1.15 * perfect, "{cpus} CPUs, {run_times:?}: {report:?}");
        }
    }
}

#[test]
fn an_idle_node_is_not_flooded() {
    let jobs = (1..30).flat_map(|node| vec![job(node, 1, 40.0); 3]).collect();
    let (world, report) = run(nodes(30, 1), jobs, MOSIX);
    let early = world.migrations.iter().filter(|migration| migration.begun < 60.0).count();
    assert!(early == 2 && report.rejected_claims > 0, "{early} migrations, {report:?}");
}

#[test]
fn a_growing_job_gets_room_before_the_memory_runs_out() {
    for growth_mb in [10, 100, 400] {
        let growing = JobSpec { growth_bytes: growth_mb * MB, ..job(0, 1, 3000.0 / growth_mb as f64) };
        let jobs = vec![JobSpec { memory_bytes: 1500 * MB, ..job(0, 1, 400.0) }, growing];
        assert!(run(nodes(2, 4), jobs.clone(), Strategy::None).0.has_thrashed());
        let (world, _) = run(nodes(2, 4), jobs, MOSIX);
        let motives: Vec<_> = world.migrations.iter().map(|migration| migration.motive).collect();
        assert_eq!((world.has_thrashed(), &motives[..]), (false, &[Some(Motive::Memory)][..]), "{growth_mb} MB/s");
    }
}

#[test]
fn pack_empties_all_nodes_that_it_can() {
    let (world, _) =
        run(nodes(8, 4), (0..8).map(|node| job(node, 1, 200.0)).collect(), Strategy::Balance(PolicyName::Pack));
    let mut places: Vec<_> = (0..8).collect();
    world.migrations.iter().filter(|it| it.begun < 190.0).for_each(|it| places[it.job] = it.target);
    places.sort_unstable();
    places.dedup();
    assert_eq!(places.len(), 2, "{:?}", world.migrations);
}

#[test]
fn policies_keep_their_promises_and_beat_static_placement() {
    let scenario = Scenario::new(64, 1500, 7);
    let [none, round_robin] = [Strategy::None, Strategy::RoundRobin].map(|strategy| scenario.run(strategy));
    for policy in PolicyName::ALL {
        let report = scenario.run(Strategy::Balance(policy));
        assert_eq!((report.violations.len(), report.finished_jobs + report.lost_jobs), (0, 1500), "{report:?}");
        assert_eq!((report.joined_nodes, report.drained_nodes, report.dead_nodes), (2, 1, 1));
        assert!(report.mean_slowdown < none.mean_slowdown / 2.0, "{report:?} against {none:?}");
        assert!(report.p99_slowdown < round_robin.p99_slowdown, "{report:?} against {round_robin:?}");
    }
    assert_eq!(scenario.run(Strategy::Best), scenario.run(Strategy::Best), "a seed determines the result");
}
