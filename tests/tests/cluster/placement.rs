//! Labels, constraints, the best node, and the return of jobs after a drain.

use std::collections::BTreeMap;
use std::process::Stdio;

use tests::Fixture;
use tests::cli::migd;

#[track_caller]
fn says(fixture: &Fixture, line: &str, status: i32, words: &str) {
    let output = migd(fixture, line, status);
    assert!(output.contains(words), "{line}: {output}");
}

fn run(fixture: &Fixture, name: &str, options: &str) {
    migd(fixture, &format!("run -d --name {name} {options} -- sleep 1000"), 0);
}

/// Runs commands at the same time, each at its node, and returns how many succeeded.
fn race(fixture: &Fixture, lines: impl IntoIterator<Item = (&'static str, String)>) -> usize {
    let start = |(node, line): (_, String)| {
        let mut command = fixture.migd(node, &line.split(' ').collect::<Vec<_>>());
        command.stdout(Stdio::null()).spawn().expect("migd starts")
    };
    let children: Vec<_> = lines.into_iter().map(start).collect();
    children.into_iter().map(|mut child| child.wait().expect("it exits")).filter(|status| status.success()).count()
}

/// The nodes of the running jobs, by name.
fn nodes(fixture: &Fixture) -> BTreeMap<String, String> {
    let jobs = fixture.lab.jobs("A").unwrap_or_else(|error| panic!("{error:#}"));
    jobs.into_iter().filter(|job| job.exit.is_none()).map(|job| (job.name, job.node)).collect()
}

/// A lab of three nodes that have all heard from each other.
fn lab() -> Fixture {
    let fixture = Fixture::with_nodes(3);
    for node in ["A", "B", "C"] {
        let _ = fixture.migd_output(node, &["nodes"]);
    }
    fixture
}

#[test]
fn constraints_bind_every_command() {
    let fixture = &lab();
    says(fixture, "node label B ssd zone=east", 0, "ssd\nzone=east\n");
    says(fixture, "node label C zone=west old --json", 0, "\"zone=west\"");
    assert_eq!(migd(fixture, "node label C --rm old", 0), "zone=west\n");
    says(fixture, "nodes", 0, "ssd,zone=east");
    says(fixture, "node label D ssd", 1, "there is no node D");
    says(fixture, "node label B a,b", 2, "is not a label");

    says(fixture, "run -d --require ssd true", 125, "migd node label A ssd");
    says(fixture, "run -d --node best --require gpu true", 125, "lacks the label gpu");
    says(fixture, "run -d --anti-affinity a/b true", 125, "--anti-affinity");
    run(fixture, "db", "--node best --require ssd --restart");
    run(fixture, "standby", "--node best --require zone --anti-affinity db");
    assert_eq!(Vec::from_iter(nodes(fixture).into_values()), ["B", "C"]);
    says(fixture, "inspect standby", 0, "requires   zone\navoids     db\n");

    says(fixture, "move db A --json", 3, "missing_label");
    says(fixture, "move db best", 3, "migd update --require-rm ssd db");
    says(fixture, "move standby B", 3, "migd update --anti-affinity-rm db standby");
    migd(fixture, "update --require-rm ssd --pin db", 0);
    says(fixture, "move db A --json", 3, "pinned");
    says(fixture, "drain B", 3, "migd update --unpin db");
    migd(fixture, "update --unpin db", 0);
    says(fixture, "move db C --dry-run", 3, "job standby, which has an anti-affinity to job db");
    says(fixture, "move db best --dry-run", 0, "from B to A");
    says(fixture, "update --require zone=north db", 0, "migd move db best");
    migd(fixture, "node label A zone=north", 0);
    says(fixture, "move db best", 0, "B -> A");
    says(fixture, "inspect db", 0, "requires   zone=north\n");

    migd(fixture, "stop -t 0 standby", 0);
    says(fixture, "start standby --on A", 1, "anti-affinity");
    migd(fixture, "node label C --rm zone", 0);
    migd(fixture, "start standby --on best", 0);
    assert_eq!(nodes(fixture)["standby"], "B");
    says(fixture, "inspect standby", 0, "avoids     db\n");
    let file = fixture.path("db.job");
    migd(fixture, &format!("checkpoint db -o {file}"), 0);
    says(fixture, &format!("restore {file} --node C"), 3, "lacks the label zone=north");
    says(fixture, &format!("restore {file} --node best"), 0, "on node A");
}

#[test]
fn concurrent_placements_see_each_other() {
    let fixture = &lab();
    // Only one of the jobs that all exclude each other gets onto node B, whether it starts or migrates.
    let apart = "--anti-affinity a --anti-affinity b --anti-affinity c --anti-affinity d";
    run(fixture, "a", apart);
    run(fixture, "b", &format!("--node C {apart}"));
    let start = |name| format!("run -d --name {name} --node B {apart} sleep 1000");
    let lines = [("A", "move a B".into()), ("C", "move b B".into()), ("A", start("c")), ("C", start("d"))];
    assert_eq!(race(fixture, lines), 1);
    migd(fixture, "rm -f a b c d", 0);

    let burst = ["A", "B", "C"].into_iter().cycle().take(9).map(|at| (at, "run -d --node best sleep 1000".to_owned()));
    assert_eq!(race(fixture, burst), 9);
    let placed = nodes(fixture);
    // The nodes measure the load of this machine at different times, so they need not get equally many.
    assert!(["A", "B", "C"].iter().all(|node| placed.values().filter(|at| at == node).count() < 8), "{placed:?}");
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn jobs_return_after_a_drain_and_keep_constraints_after_a_failover() {
    let mut fixture = lab();
    for name in ["back", "moved", "exited"] {
        run(&fixture, name, "--node B");
    }
    migd(&fixture, "drain B", 0);
    let other = if nodes(&fixture)["moved"] == "A" { "C" } else { "A" };
    migd(&fixture, &format!("move moved {other}"), 0);
    migd(&fixture, "rm -f exited", 0);
    // Another drain doesn't make the job forget its node.
    let host = nodes(&fixture)["back"].clone();
    migd(&fixture, &format!("drain {host}"), 0);
    migd(&fixture, &format!("undrain {host}"), 0);
    fixture.reboot("B");
    says(&fixture, "undrain --return B", 0, "-> B");
    let placed = nodes(&fixture);
    assert!(placed["back"] == "B" && placed["moved"] != "B", "{placed:?}");
    says(&fixture, "undrain --return B", 0, "no job has to return");
    assert!(!migd(&fixture, &format!("undrain --return {host} --json"), 0).contains("back"));

    migd(&fixture, "node label B ssd", 0);
    migd(&fixture, "node label C ssd", 0);
    run(&fixture, "db", "--node B --restart");
    migd(&fixture, "update --require ssd --pin db", 0);
    fixture.lab.kill_daemon("B").expect("the daemon runs");
    says(&fixture, "node forget B", 0, "restarted on C");
    says(&fixture, "inspect db", 0, "requires   ssd\npinned     yes\n");
}
