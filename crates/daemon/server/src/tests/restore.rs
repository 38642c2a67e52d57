//! Restoring the store from a backup while jobs run.

use std::assert_matches;

use super::*;
use crate::restore;

impl Daemon {
    async fn backup(&self) -> Backup {
        self.client.call(&request::BackUp::new()).await.unwrap()
    }

    /// Waits until this node uses the store at `place`. Listings don't show that, because they work without the store.
    async fn wait_for_store_at(&self, place: SocketAddr) {
        until(async || {
            let status = self.client.call(&request::Status::new()).await.ok()?;
            matches!(status.directory, StoreHealth::Remote { peer } if peer == place).then_some(())
        })
        .await;
    }

    async fn running(&self) -> Vec<(String, String)> {
        let jobs = self.jobs().await.jobs.into_iter().filter(|job| job.state == JobState::Running);
        jobs.map(|job| (job.name, job.node)).collect()
    }
}

fn places(all: &[(&str, &str)]) -> Vec<(String, String)> {
    all.iter().map(|(name, node)| ((*name).to_owned(), (*node).to_owned())).collect()
}

#[tokio::test]
async fn a_backup_is_restored_on_another_node() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let token = a.token(None).await;
    let (b, c) = (cluster.join("B", &a, token.clone()).await, cluster.join("C", &a, token).await);
    b.run("stays", "prog", "B").await.unwrap();
    b.run("moves", "prog", "B").await.unwrap();
    b.run("ends", "prog", "B").await.unwrap();
    let copy = a.backup().await;
    // The backup predates these changes.
    assert_matches!(b.move_job("moves", "C").await, MigrationEvent::Done(_));
    let later = c.run("later", "prog", "C").await.unwrap();
    b.kill_job("ends", 15).await.unwrap();
    until(async || b.jobs().await.jobs.iter().all(|job| job.name != "ends" || job.exit.is_some()).then_some(())).await;

    // The store's node is lost, and another takes over.
    let former = a.kill();
    let error = restore(b.paths.root(), &copy).await.unwrap_err();
    assert!(format!("{error:#}").contains("stop the daemon first"), "{error:#}");
    let place = b.kill();
    restore(&cluster.dir.path().join("B"), &copy).await.unwrap();
    let b = cluster.daemon_with("B", Some(place), JoinMode::Create { prefixes: Vec::new() }, Enrollment::NewCa).await;
    c.wait_for_store_at(place).await;
    let all = places(&[("stays", "B"), ("moves", "C"), ("later", "C")]);
    until(async || (b.running().await == all && c.running().await == all).then_some(())).await;
    // No address is assigned twice, and the names of exited jobs are free.
    let new = c.run("ends", "prog", "C").await.unwrap();
    assert!(b.jobs().await.jobs.iter().filter(|job| job.address == new.address && job.exit.is_none()).count() == 1);
    assert_ne!(new.address, later.address);
    let _d = cluster.join("D", &b, b.token(None).await).await;

    // The previous store's node returns and retires its store.
    let a = cluster.daemon("A", Some(former), JoinMode::Create { prefixes: Vec::new() }).await;
    a.wait_for_store_at(place).await;
    until(async || (a.running().await == b.running().await).then_some(())).await;
}

#[tokio::test]
async fn a_backup_of_another_cluster_is_refused() {
    let cluster = TestCluster::new();
    let (a, other) = (cluster.secured().await, TestCluster::new());
    let copy = other.secured().await.backup().await;
    let _ = a.kill();
    let state = cluster.dir.path().join("A");
    let error = restore(&state, &copy).await.unwrap_err().to_string();
    assert!(error.contains("the backup is of cluster"), "{error}");
    let newer = Backup { format: BACKUP_FORMAT + 1, release: "9.9".into(), ..copy };
    let error = restore(&state, &newer).await.unwrap_err().to_string();
    assert!(error.contains("migd 9.9"), "{error}");
}

#[tokio::test]
async fn a_backup_with_a_flipped_bit_is_refused_and_one_without_a_checksum_is_restored() {
    let cluster = TestCluster::new();
    let (intact, state) = (cluster.secured().await.backup().await, cluster.dir.path().join("new"));
    let text = serde_json::to_vec(&intact).unwrap();
    for at in (0..text.len()).step_by(7) {
        let mut flipped = text.clone();
        flipped[at] ^= 1 << (at % 8);
        let read = serde_json::from_slice::<Backup>(&flipped).ok();
        if let Some(read) = read.filter(|it| Backup { checksum: intact.checksum, ..it.clone() } != intact) {
            assert!(restore(&state, &read).await.is_err(), "byte {at}");
        }
    }
    assert!(!state.exists());
    restore(&state, &Backup { checksum: None, ..intact }).await.unwrap();
}

#[tokio::test]
async fn a_backup_revives_no_job_that_has_moved_or_was_removed() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let token = a.token(None).await;
    let (b, c) = (cluster.join("B", &a, token.clone()).await, cluster.join("C", &a, token).await);
    let moved = a.run_for("moved", "prog", "A", true).await.unwrap();
    b.run_for("removed", "prog", "B", true).await.unwrap();
    let shim = cluster.host.shims.lock().last().unwrap().clone();
    let copy = a.backup().await;
    assert_matches!(a.move_job("moved", "C").await, MigrationEvent::Done(_));
    b.lifecycle("removed", LifecycleRequest::Stop(StopOptions::default())).await.unwrap();
    b.client.call(&request::Remove::new("removed".into())).await.unwrap();

    // The removed job's shim is slow to exit.
    until(async || (!cluster.host.shims.lock().contains(&shim)).then_some(())).await;
    cluster.host.shims.lock().push(shim.clone());

    let [_, place, silent] = [a, b, c].map(Daemon::kill);
    restore(&cluster.dir.path().join("B"), &copy).await.unwrap();
    let b = cluster.daemon_with("B", Some(place), JoinMode::Create { prefixes: Vec::new() }, Enrollment::NewCa).await;
    tokio::time::sleep(STEP * 100).await;
    cluster.host.shims.lock().retain(|other| *other != shim);
    until(async || b.job("removed").await.is_none().then_some(())).await;
    let ForgottenNode { restarted, waiting, .. } = b.forget("A").await;
    assert!(restarted.is_empty() && waiting[0].reason.contains("has not registered"), "{waiting:?}");

    let c = cluster.daemon("C", Some(silent), JoinMode::Join(place)).await;
    until(async || (b.running().await == places(&[("moved", "C")])).then_some(())).await;
    assert_eq!(c.lifecycle("moved", LifecycleRequest::Stop(StopOptions::default())).await.unwrap().job.id, moved.id);
    assert_eq!(b.job("moved").await.unwrap().exit, Some(Exit::Signal(15)));
}

#[tokio::test]
async fn a_job_that_a_backup_lists_as_lost_starts_only_on_request() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let token = a.token(None).await;
    let b = cluster.join("B", &a, token.clone()).await;
    let web = b.run_for("web", "prog", "B", true).await.unwrap();
    let _ = a.client.stream(&request::Drain::new(drain_request("A"), Default::default())).await.unwrap();
    let _ = cluster.join("C", &a, token).await.kill();
    let _ = b.kill();
    assert_eq!(a.forget("B").await.waiting.len(), 1);
    let copy = a.backup().await;

    let place = a.kill();
    restore(&cluster.dir.path().join("A"), &copy).await.unwrap();
    let a = cluster.daemon_with("A", Some(place), JoinMode::Create { prefixes: Vec::new() }, Enrollment::NewCa).await;
    a.client.call(&request::Undrain::new(None)).await.unwrap();
    a.run("other", "prog", "A").await.unwrap();
    // This completes the census, and restarts all lost jobs that are due.
    assert_eq!(a.forget("C").await.restarted.len(), 0);
    assert_eq!(a.job("web").await.unwrap().exit, Some(Exit::Lost));
    let again = a.lifecycle("web", LifecycleRequest::Start { node: None }).await.unwrap().job;
    assert_eq!((again.state, again.address), (JobState::Running, web.address));

    // The same backup doesn't bring it back once its replacement is gone too.
    a.lifecycle("web", LifecycleRequest::Stop(StopOptions::default())).await.unwrap();
    a.client.call(&request::Remove::new("web".into())).await.unwrap();
    let place = a.kill();
    restore(&cluster.dir.path().join("A"), &copy).await.unwrap();
    let a = cluster.daemon_with("A", Some(place), JoinMode::Create { prefixes: Vec::new() }, Enrollment::NewCa).await;
    until(async || (a.job("other").await.is_some() && a.job("web").await.is_none()).then_some(())).await;
}
