//! Automatic balancing and eviction. The tests in `measured` need idle CPUs; `make balancing` runs them.

mod measured;

use std::collections::BTreeMap;

use api::{BalanceMode, BalanceReport, DecisionState, Initiator, MigrationRecord, Motive};
use tests::Fixture;
use tests::cli::{assert_says, migd_on as migd};
use tests::wait::eventually;

fn report(fixture: &Fixture, line: &str) -> BalanceReport {
    let arguments: Vec<_> = line.split(' ').chain(["--json"]).collect();
    serde_json::from_str(&fixture.migd_output("A", &arguments)).expect("a report")
}

/// The names of the running jobs, by node.
fn places(fixture: &Fixture) -> BTreeMap<String, Vec<String>> {
    let mut places = BTreeMap::<_, Vec<_>>::new();
    for job in fixture.lab.jobs("A").expect("the jobs").into_iter().filter(|job| job.exit.is_none()) {
        places.entry(job.node).or_default().push(job.name);
    }
    places
}

#[track_caller]
fn wait_for_place(fixture: &Fixture, job: &str, node: &str) {
    eventually(|| match places(fixture).get(node).is_some_and(|jobs| jobs.iter().any(|name| name == job)) {
        true => Ok(()),
        false => Err(format!("{job} is not on {node}:\n{}", migd(fixture, "A", "balance status", 0))),
    });
}

/// The initiators of all migrations, the oldest first.
fn initiators(fixture: &Fixture) -> Vec<Initiator> {
    let history = fixture.migd_output("A", &["history", "--json"]);
    let records: Vec<MigrationRecord> = serde_json::from_str(&history).expect("a history");
    records.into_iter().map(|record| record.initiator).collect()
}

#[test]
fn packing_respects_constraints_and_a_lent_node_evicts_only_guests() {
    let fixture = Fixture::new();
    for (node, options) in [("A", "one"), ("A", "two"), ("A", "three"), ("B", "guest"), ("B", "fixed --pin")] {
        migd(&fixture, node, &format!("run -d --name {options} -- sleep 1000"), 0);
    }
    assert_says(&migd(&fixture, "B", "balance status", 0), &["balancing is off"]);
    assert_says(&migd(&fixture, "A", "balance on --policy best", 2), &["opportunity-cost"]);
    assert_says(&migd(&fixture, "A", "node lend Z", 1), &["there is no node Z"]);

    eventually(|| {
        let plan = report(&fixture, "balance once --dry-run --policy pack");
        let [a, b] = &plan.nodes[..] else { return Err(format!("{plan:?}")) };
        let planned: Vec<_> = b.decisions.iter().map(|it| (&*it.job, &*it.to, it.state, it.motive)).collect();
        let is_pinned = b.staying.iter().any(|it| it.job == "fixed" && it.reason.contains("pinned to node B"));
        let expected = [("guest", "A", DecisionState::Planned, Some(Motive::Consolidation))];
        if a.decisions.is_empty() && planned == expected && is_pinned { Ok(()) } else { Err(format!("{plan:?}")) }
    });
    assert_eq!(initiators(&fixture), []);

    migd(&fixture, "A", "balance on --policy pack --max-downtime none", 0);
    wait_for_place(&fixture, "guest", "A");
    migd(&fixture, "B", "balance off", 0);
    assert_eq!(report(&fixture, "balance status").setting.mode, BalanceMode::Off);

    // The processes that are no jobs always use more memory than this.
    migd(&fixture, "B", "node lend A --host-memory 6m", 0);
    wait_for_place(&fixture, "guest", "B");
    assert_says(&migd(&fixture, "B", "balance status", 0), &["node A is lent, and takes no guests", "emptying node B"]);
    assert_eq!(places(&fixture)["A"].len(), 3);
    // A migration is recorded after the job has arrived.
    eventually(|| {
        let found = initiators(&fixture);
        let is_expected = matches!(&found[..], [Initiator::Balancer { policy, .. }, .., Initiator::Eviction { .. }] if policy == "pack");
        is_expected.then_some(()).ok_or(format!("{found:?}"))
    });
    assert_says(&migd(&fixture, "A", "node unlend A", 0), &["no longer lent"]);
}
