//! Migrations, their failures, and changes of ownership.

use std::assert_matches;

use super::*;

#[tokio::test]
async fn output_and_routes_follow_a_move() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = a.run("web", "prog", "A").await.unwrap();
    let mut output = a.attach("web").await;
    let mut next = 0;
    read_output(&mut output, &mut next, 3).await;

    // The request goes to the node that doesn't have the job.
    let end = b.move_job("web", "B").await;
    let MigrationEvent::Done(MigrationOutcome::Moved(summary)) = end else { panic!("{end:?}") };
    assert_eq!((summary.from.as_str(), summary.to.as_str(), summary.epoch), ("A", "B", 2));
    let seen = until(async || a.job("web").await.filter(|job| job.node == "B")).await;
    assert_eq!((seen.address, seen.epoch, seen.state), (job.address, 2, JobState::Running));
    until(async || cluster.route("A", job.address)).await;
    until(async || cluster.route("B", job.address).is_none().then_some(())).await;
    until(async || cluster.route("B", job.address6.unwrap()).is_none().then_some(())).await;
    let goal = next + 10;
    assert_eq!(read_output(&mut output, &mut next, goal).await, None, "the stream goes on");
    until(async || (!a.paths.job(job.id.job.as_str()).root().exists()).then_some(())).await;

    a.kill_job("web", 15).await.unwrap();
    assert_eq!(read_output(&mut output, &mut next, u64::MAX).await, Some(Exit::Signal(15)));
}

#[tokio::test]
async fn a_job_is_listed_as_running_as_soon_as_its_move_returns() {
    let cluster = TestCluster::new();
    let (a, _b) = cluster.pair().await;
    a.run("web", "reports late", "A").await.unwrap();
    let end = a.move_job("web", "B").await;
    assert_matches!(end, MigrationEvent::Done(MigrationOutcome::Moved(_)));
    let listed = a.job("web").await.unwrap();
    assert_eq!((listed.node.as_str(), listed.state), ("B", JobState::Running));
}

#[tokio::test]
async fn a_job_moves_between_nodes_with_certificates() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let b = cluster.join("B", &a, a.token(None).await).await;
    a.run("web", "prog", "A").await.unwrap();
    let mut output = a.attach("web").await;
    let mut next = 0;
    read_output(&mut output, &mut next, 3).await;
    let end = b.move_job("web", "B").await;
    assert_matches!(end, MigrationEvent::Done(MigrationOutcome::Moved(_)));
    let goal = next + 10;
    assert_eq!(read_output(&mut output, &mut next, goal).await, None, "the stream goes on");
}

#[tokio::test]
async fn a_job_can_return_while_its_previous_shim_is_still_exiting() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = a.run("web", "ends slowly", "A").await.unwrap();
    for (epoch, name, node, other) in [(2, "B", &b, &a), (3, "A", &a, &b), (4, "B", &b, &a), (5, "A", &a, &b)] {
        let end = a.move_job("web", name).await;
        assert_matches!(end, MigrationEvent::Done(MigrationOutcome::Moved(_)));
        let runs = |job: &JobView| (job.node.as_str(), job.epoch, job.state) == (name, epoch, JobState::Running);
        until(async || node.job("web").await.filter(runs)).await;
        until(async || (!other.paths.job(job.id.job.as_str()).root().exists()).then_some(())).await;
        assert!(node.paths.job(job.id.job.as_str()).root().exists());
    }
}

#[tokio::test]
async fn a_move_that_fails_leaves_the_job_where_it_was() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = a.run("web", "refuses", "A").await.unwrap();
    let end = a.move_job("web", "B").await;
    assert_matches!(end, MigrationEvent::Done(MigrationOutcome::Aborted { .. }));
    // Again at once, while the shim that refused it is still there.
    let end = a.move_job("web", "B").await;
    assert_matches!(end, MigrationEvent::Done(MigrationOutcome::Aborted { .. }));
    let seen = until(async || b.job("web").await.filter(|job| job.state == JobState::Running)).await;
    assert_eq!((seen.node.as_str(), seen.epoch), ("A", 1));
    until(async || (!b.paths.job(job.id.job.as_str()).root().exists()).then_some(())).await;
    let to_itself = request::Migrate::new("web".into(), "A".into(), Default::default());
    assert_eq!(kind(a.client.stream(&to_itself).await.unwrap_err()), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_job_rolls_back_if_the_target_can_not_start_it() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = b.run("web", "wins and dies", "B").await.unwrap();
    let MigrationEvent::Done(MigrationOutcome::Aborted { .. }) = b.move_job("web", "A").await else {
        panic!("not moved")
    };
    let back = until(async || match b.transfer(&job, 1, "B", "B").await {
        TransferReply::Unknown { .. } => None,
        response => Some(response),
    });
    assert_eq!(back.await, TransferReply::Won { epoch: 3 });
    assert_eq!(b.transfer(&job, 1, "B", "B").await, TransferReply::Won { epoch: 3 }, "asked again");
    until(async || (!a.paths.job(job.id.job.as_str()).root().exists()).then_some(())).await;
    b.kill_job("web", 15).await.unwrap();
    until(async || a.run("web", "prog", "A").await.ok()).await;
}

#[tokio::test]
async fn an_owner_changes_once_per_epoch() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    // The target never gets the job, so its daemon would release the claim.
    let _ = cluster.daemon("C", None, JoinMode::Join(a.peer)).await.kill();
    let job = a.run("web", "prog", "A").await.unwrap();
    assert_eq!(b.transfer(&job, 1, "A", "C").await, TransferReply::Won { epoch: 2 });
    assert_eq!(b.transfer(&job, 1, "A", "C").await, TransferReply::Won { epoch: 2 }, "asked again");
    let lost = TransferReply::Lost { owner: Some("C".into()), epoch: 2 };
    assert_eq!(a.transfer(&job, 1, "A", "A").await, lost, "the fence comes too late");
    assert_eq!(a.transfer(&job, 2, "C", "C").await, TransferReply::Won { epoch: 3 }, "a fence");
    assert_eq!(a.transfer(&job, 2, "C", "A").await, TransferReply::Lost { owner: Some("C".into()), epoch: 3 });
}
