//! Draining nodes.

use super::*;

impl Daemon {
    pub(super) async fn drain(&self, request: DrainRequest) -> Result<DrainReport, ClientError> {
        let (mut report, mut connection) =
            self.client.stream(&request::Drain::new(request, Default::default())).await?;
        while report.outcome.is_none() {
            let event = tokio::time::timeout(TIMEOUT, connection.receive::<DrainEvent>()).await.expect("in time");
            match event.unwrap().expect("an end") {
                DrainEvent::Job { job, .. } => match report.jobs.iter_mut().find(|known| known.id == job.id) {
                    Some(known) => *known = job,
                    None => report.jobs.push(job),
                },
                DrainEvent::Done(outcome) => report.outcome = Some(outcome),
            }
        }
        Ok(report)
    }

    async fn drained(&self) -> Vec<bool> {
        let nodes = self.client.call(&request::Nodes::new()).await.unwrap();
        nodes.nodes.iter().map(|node| node.drained).collect()
    }
}

#[tokio::test]
async fn a_drained_node_stays_empty_until_it_is_undrained() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let c = cluster.daemon("C", None, JoinMode::Join(a.peer)).await;
    until(async || (a.drained().await.len() == 3).then_some(())).await;
    for name in ["one", "two", "three", "four"] {
        a.run(name, "prog", "B").await.unwrap();
    }
    let planned = c.drain(DrainRequest { dry_run: true, ..drain_request("B") }).await.unwrap();
    assert_eq!((planned.outcome, planned.jobs.len()), (Some(DrainOutcome::Planned), 4));
    assert_eq!(c.drained().await, [false; 3], "nothing was done");

    let report = c.drain(DrainRequest { parallel: 2, ..drain_request("B") }).await.unwrap();
    assert_eq!(report.outcome, Some(DrainOutcome::Empty), "{report:?}");
    assert!(report.jobs.iter().all(|job| job.state == DrainState::Moved && job.downtime_us == Some(1)), "{report:?}");
    let mut at: Vec<_> = a.jobs().await.jobs.into_iter().map(|job| job.node).collect();
    at.sort();
    assert_eq!(at, ["A", "A", "C", "C"]);
    assert_eq!(std::fs::read_dir(b.paths.jobs()).unwrap().count(), 0);

    // The mark survives a restart of the daemon.
    let peer = b.kill();
    let b = cluster.daemon("B", Some(peer), JoinMode::Join(a.peer)).await;
    assert_eq!(a.drained().await, [false, true, false]);
    let refused = a.run("five", "prog", "B").await.unwrap_err().to_string();
    assert_eq!(refused, "node B is drained and takes no jobs");
    let MigrationEvent::Done(MigrationOutcome::Refused { reasons, .. }) = a.move_job("one", "B").await else {
        panic!("refused")
    };
    assert!(reasons[0].contains("migd undrain B"), "{reasons:?}");
    assert_eq!(c.drain(drain_request("B")).await.unwrap().outcome, Some(DrainOutcome::Empty), "it may be asked again");

    assert!(a.client.call(&request::Undrain::new(Some("B".into()))).await.unwrap());
    assert!(!b.client.call(&request::Undrain::new(None)).await.unwrap());
    b.run("five", "prog", "B").await.unwrap();
    assert_eq!(kind(a.drain(drain_request("D")).await.unwrap_err()), ErrorKind::NotFound);
}

#[tokio::test]
async fn blocked_jobs_are_reported_before_any_job_migrates() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    until(async || (a.drained().await.len() == 2).then_some(())).await;
    a.run("web", "prog", "A").await.unwrap();
    a.run("stubborn", "refuses", "A").await.unwrap();
    b.drain(drain_request("B")).await.unwrap();
    let report = a.drain(drain_request("A")).await.unwrap();
    assert_eq!(report.outcome, Some(DrainOutcome::Refused));
    assert!(report.jobs.iter().all(|job| job.state == DrainState::Stays), "{report:?}");
    assert!(report.jobs[0].obstacles[0].remedy.contains("migd undrain"), "{report:?}");
    assert_eq!(a.drained().await, [false, true], "the node is as it was");

    a.client.call(&request::Undrain::new(Some("B".into()))).await.unwrap();
    let report = a.drain(DrainRequest { keep_going: true, ..drain_request("A") }).await.unwrap();
    assert_eq!(report.outcome, Some(DrainOutcome::Remaining), "{report:?}");
    let state = |name: &str| report.jobs.iter().find(|job| job.name == name).map(|job| job.state);
    assert_eq!((state("web"), state("stubborn")), (Some(DrainState::Moved), Some(DrainState::Stays)), "{report:?}");
    assert_eq!(a.drained().await, [true, false]);
}

#[tokio::test]
async fn a_node_drained_at_shutdown_takes_jobs_after_the_next_boot() {
    use cluster_addr::{Cluster, DrainMark, Embedded, NodeRecord};
    let cluster = TestCluster::new();
    let a = cluster.daemon("A", None, JoinMode::Create { prefixes: Vec::new() }).await;
    let at_shutdown = DrainRequest { until_boot: true, ..DrainRequest::default() };
    assert_eq!(a.drain(at_shutdown.clone()).await.unwrap().outcome, Some(DrainOutcome::Empty));
    assert_eq!(
        kind(a.drain(DrainRequest { node: Some("B".into()), ..at_shutdown }).await.unwrap_err()),
        ErrorKind::Invalid
    );
    let file = a.paths.store_file();
    let peer = a.kill();
    let a = cluster.daemon("A", Some(peer), JoinMode::Create { prefixes: Vec::new() }).await;
    assert_eq!(a.drained().await, [true], "only the daemon was restarted");
    a.kill();
    {
        let backend = Arc::new(Embedded::open(&file).unwrap());
        let cluster = Cluster::open(backend, NodeRecord { name: "A".into(), peer, hops: Vec::new() }).await.unwrap();
        let mark = DrainMark { since_ms: 0, until_boot: Some("an earlier boot".into()) };
        cluster.set_drain_mark("A", Some(mark)).await.unwrap();
    }
    let a = cluster.daemon("A", Some(peer), JoinMode::Create { prefixes: Vec::new() }).await;
    assert_eq!(a.drained().await, [false]);
}

#[tokio::test]
async fn no_job_slips_onto_a_node_while_it_is_drained() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    until(async || (a.drained().await.len() == 2).then_some(())).await;
    for round in 0..5 {
        // Jobs start on B and move there until B refuses them.
        let on_b = std::cell::Cell::new(false);
        let start = async {
            for number in 0.. {
                if b.run(&format!("started-{round}-{number}"), "prog", "B").await.is_err() {
                    return number;
                }
                on_b.set(true);
            }
            unreachable!("the numbers don't end")
        };
        let send = async {
            for number in 0.. {
                let name = format!("sent-{round}-{number}");
                a.run(&name, "prog", "A").await.unwrap();
                if !matches!(a.move_job(&name, "B").await, MigrationEvent::Done(MigrationOutcome::Moved(_))) {
                    return number;
                }
            }
            unreachable!("the numbers don't end")
        };
        let drain = async {
            until(async || on_b.get().then_some(())).await;
            a.drain(DrainRequest { parallel: 4, ..drain_request("B") }).await.unwrap()
        };
        let (started, sent, report) = tokio::join!(start, send, drain);
        assert_eq!(report.outcome, Some(DrainOutcome::Empty), "{report:?}");
        let left: Vec<_> = a.jobs().await.jobs.into_iter().filter(|job| job.node == "B").collect();
        assert!(started + sent > 0 && left.is_empty(), "{left:?}");
        for job in a.jobs().await.jobs {
            a.kill_job(&job.id.to_string(), 15).await.unwrap();
            until(async || a.client.call(&request::Remove::new(job.id.to_string())).await.ok()).await;
        }
        a.client.call(&request::Undrain::new(Some("B".into()))).await.unwrap();
    }
}
