//! Jobs and migrations while the cluster store is unreachable or has lost records.

use std::assert_matches;

use super::*;

impl Daemon {
    /// Begins a migration that never finishes, and waits until the source's shim is in it.
    async fn begin_endless_move(&self, job: &JobView, node: &str) {
        let request = request::Migrate::new(job.id.to_string(), node.into(), Default::default());
        self.client.stream(&request).await.unwrap();
        let mut shim = Connection::connect(&self.paths.job(job.id.job.as_str()).socket()).await.unwrap();
        shim.send(&ShimRequest::Watch).await.unwrap();
        while !matches!(shim.receive().await.unwrap().expect("an event"), ShimEvent::Moving { .. }) {}
    }
}

#[tokio::test]
async fn jobs_survive_a_rollback_of_the_store() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let old = a.run("old", "prog", "B").await.unwrap();
    let file = a.paths.store_file();
    let restart = async |a: Daemon, change: &dyn Fn()| {
        let peer = a.kill();
        change();
        cluster.daemon("A", Some(peer), JoinMode::Create { prefixes: Vec::new() }).await
    };
    let copy = cluster.dir.path().join("copy");
    let a = restart(a, &|| assert!(std::fs::copy(&file, &copy).is_ok())).await;
    let started = b.run("new", "prog", "B").await.unwrap();
    let MigrationEvent::Done(MigrationOutcome::Moved(_)) = b.move_job("old", "A").await else { panic!("moved") };

    let a = restart(a, &|| assert!(std::fs::copy(&copy, &file).is_ok())).await;
    let found = until(async || a.job("new").await).await;
    assert_eq!((found.id, found.address, found.node.as_str()), (started.id, started.address, "B"));
    until(async || a.job("old").await.filter(|job| job.node == "A")).await;
    let next = a.run("next", "prog", "B").await.unwrap();
    assert!(next.address != started.address && next.address != old.address);
    // Until its record is restored, only its own node knows the job.
    until(async || a.client.call(&request::Inspect::new("new".into())).await.ok()).await;
    let MigrationEvent::Done(MigrationOutcome::Moved(_)) = a.move_job("new", "A").await else { panic!("moved") };
}

#[tokio::test]
async fn a_job_keeps_running_if_its_record_vanishes_during_a_migration() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = b.run("web", "never arrives", "B").await.unwrap();
    let forget = async || {
        let delete = StoreRequest::Transact(Transaction::default().delete(format!("job/{}", job.id)));
        let peers = daemon_node::peer::Peers::new(
            "B",
            daemon_node::peer::Trust::load(&a.paths.root().join("no-identity")).unwrap(),
        );
        let done = peers.exchange::<StoreReply>(a.peer, &PeerRequest::Store(delete), STEP * 1000).await;
        assert_matches!(done, Ok(Ok(StoreResponse::Transact(Outcome::Done(_)))));
    };
    b.begin_endless_move(&job, "A").await;
    let shim = a.paths.job(job.id.job.as_str()).socket();
    forget().await;
    let reply = b.transfer(&job, 1, "B", "B").await;
    assert_matches!(reply, TransferReply::Unknown { .. }, "A may still get it: {reply:?}");

    Connection::connect(&shim).await.unwrap().send(&ShimRequest::Kill { signal: 9 }).await.unwrap();
    until(async || (b.transfer(&job, 1, "B", "B").await == TransferReply::Won { epoch: 2 }).then_some(())).await;
    b.kill_job("web", 15).await.unwrap();
    until(async || a.run("web", "prog", "A").await.ok()).await;
    let lost = TransferReply::Lost { owner: None, epoch: 0 };
    assert_eq!(b.transfer(&job, 2, "B", "B").await, lost, "it has exited");
}

#[tokio::test]
async fn a_stuck_migration_is_resolved_once_the_target_withdraws() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let c = cluster.daemon("C", None, JoinMode::Join(a.peer)).await;
    let jobs =
        [b.run("web", "stays undecided", "B").await.unwrap(), b.run("old", "stays undecided", "B").await.unwrap()];
    for job in &jobs {
        b.begin_endless_move(job, "C").await;
    }
    let (at, peer) = (c.kill(), a.kill());
    for job in &jobs {
        std::fs::write(b.paths.job(job.id.job.as_str()).root().join(fake_machine::MAY_FENCE), "").unwrap();
    }
    let resolve = async |job: &str, gone: Option<&str>| {
        let request = request::ResolveMove::new(job.into(), gone.map(Into::into));
        b.client.call(&request).await.map(|resolved| resolved.node)
    };
    assert_eq!(kind(resolve("old", Some("A")).await.unwrap_err()), ErrorKind::Conflict, "it doesn't move to A");
    assert_eq!(kind(resolve("old", None).await.unwrap_err()), ErrorKind::Unavailable, "C may run it");
    assert_eq!(resolve("old", Some("C")).await.unwrap(), "B");
    assert_eq!(kind(resolve("old", None).await.unwrap_err()), ErrorKind::Conflict, "it runs");

    // The target's promise is enough.
    let (c, _served) = cluster.start("C", Some(at), JoinMode::Join(peer));
    until(async || b.job("web").await.filter(|job| job.state == JobState::Running)).await;

    let a = cluster.daemon("A", Some(peer), JoinMode::Create { prefixes: Vec::new() }).await;
    for job in ["web", "old"] {
        let known = until(async || a.job(job).await.filter(|job| job.epoch == 3)).await;
        assert_eq!((known.node.as_str(), known.state), ("B", JobState::Running));
    }
    let lost = TransferReply::Lost { owner: Some("B".into()), epoch: 1 };
    until(async || c.client.call(&request::Status::new()).await.ok()?.cluster).await;
    assert_eq!(c.transfer(&jobs[0], 1, "B", "C").await, lost, "C never runs it");
}

#[tokio::test]
async fn a_job_that_runs_on_the_target_stays_there_after_a_store_rollback() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let c = cluster.daemon("C", None, JoinMode::Join(a.peer)).await;
    let job = b.run("web", "is not heard", "B").await.unwrap();
    let (file, copy) = (a.paths.store_file(), cluster.dir.path().join("copy"));
    let restart = async |a: Daemon, from: &std::path::Path, to: &std::path::Path| {
        let peer = a.kill();
        std::fs::copy(from, to).unwrap();
        cluster.daemon("A", Some(peer), JoinMode::Create { prefixes: Vec::new() }).await
    };
    let a = restart(a, &file, &copy).await;
    // The migration needs the store, to which B reconnects after a moment.
    until(async || b.run("probe", "prog", "B").await.ok()).await;
    b.begin_endless_move(&job, "C").await;
    until(async || c.paths.job(job.id.job.as_str()).begun(2).exists().then_some(())).await;
    let _a = restart(a, &copy, &file).await;
    let response = until(async || match b.transfer(&job, 1, "B", "B").await {
        TransferReply::Unknown { .. } | TransferReply::NotMade { .. } => None,
        response => Some(response),
    });
    assert_eq!(response.await, TransferReply::Lost { owner: Some("C".into()), epoch: 2 });
}

#[tokio::test]
async fn resolving_does_not_resume_a_job_that_has_migrated_again() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let c = cluster.daemon("C", None, JoinMode::Join(a.peer)).await;
    let job = b.run("web", "is not heard", "B").await.unwrap();
    b.begin_endless_move(&job, "C").await;
    until(async || c.job("web").await.filter(|job| job.node == "C" && job.state == JobState::Running)).await;
    let MigrationEvent::Done(MigrationOutcome::Moved(_)) = c.move_job("web", "A").await else { panic!("moved") };
    until(async || (!c.paths.job(job.id.job.as_str()).root().exists()).then_some(())).await;
    a.kill();
    let request = request::ResolveMove::new("web".into(), None);
    let refused = b.client.call(&request).await.unwrap_err();
    assert_eq!(kind(refused), ErrorKind::Unavailable, "it runs on A");
    let response = b.transfer(&job, 1, "B", "B").await;
    assert!(!matches!(response, TransferReply::Won { .. }), "B would run it too: {response:?}");
}

#[tokio::test]
async fn without_the_store_local_jobs_work_and_transfers_stay_undecided() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    until(async || b.job("web").await).await;
    let peer = a.kill();

    let list = b.jobs().await;
    assert_eq!(list.jobs.iter().map(|job| job.state).collect::<Vec<_>>(), [JobState::Running]);
    assert!(list.warnings.iter().any(|warning| warning.contains("may be outdated")), "{:?}", list.warnings);
    let nodes = b.client.call(&request::Nodes::new()).await.unwrap();
    assert_eq!(nodes.nodes.iter().map(|node| node.alive).collect::<Vec<_>>(), [false, true]);
    let reply = b.transfer(&job, 1, "B", "A").await;
    assert_matches!(reply, TransferReply::Unknown { .. } | TransferReply::NotMade { .. });
    assert_eq!(kind(b.run("more", "prog", "B").await.unwrap_err()), ErrorKind::Unavailable);
    b.kill_job("web", 15).await.unwrap();
    until(async || b.job("web").await.filter(|job| job.exit.is_some())).await;

    let a = cluster.daemon("A", Some(peer), JoinMode::Create { prefixes: Vec::new() }).await;
    until(async || a.run("web", "prog", "A").await.ok()).await;
}
