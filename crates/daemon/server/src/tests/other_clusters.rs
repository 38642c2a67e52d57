//! Nodes, jobs and stores of different clusters are kept apart.

use super::*;

#[tokio::test]
async fn nodes_of_different_clusters_refuse_each_other() {
    let cluster = TestCluster::new();
    let (a, _b) = cluster.pair().await;
    let c = cluster.daemon("C", None, JoinMode::Create { prefixes: Vec::new() }).await;
    let peers = daemon_node::peer::Peers::new(
        "B",
        daemon_node::peer::Trust::load(&a.paths.root().join("no-identity")).unwrap(),
    );
    peers.set_cluster("another");
    let refused = peers.connect(a.peer).await.unwrap_err();
    assert!(refused.to_string().contains("belongs to cluster"), "{refused}");
    assert_eq!(c.job("web").await, None);
}

#[tokio::test]
async fn a_node_keeps_its_jobs_when_a_new_cluster_replaces_its_own() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    let (first, state) = (a.kill(), cluster.dir.path().join("A"));
    std::fs::remove_dir_all(state).unwrap();

    // The first node is reinstalled.
    let a = cluster.daemon("A", Some(first), JoinMode::Create { prefixes: Vec::new() }).await;
    let refused = until(async || match b.run("more", "prog", "B").await {
        Err(ClientError::Api(error)) if error.message.contains("belongs to cluster") => Some(error),
        _ => None,
    });
    assert_eq!(refused.await.kind, ErrorKind::Unavailable);
    assert_eq!(a.jobs().await.jobs, []);
    // The new cluster learns which of its addresses are in use.
    until(async || {
        let list = a.client.call(&request::Addresses::new()).await.ok()?;
        list.reservations.iter().any(|reserved| reserved.addresses.contains(&job.address.into())).then_some(())
    })
    .await;
    assert_ne!(a.run("first", "prog", "A").await.unwrap().address, job.address);
    let second = b.kill();
    let (b, served) = cluster.start("B", Some(second), JoinMode::Join(first));
    let runs = |job: &JobView| job.state == JobState::Running;
    until(async || {
        let list = b.client.call(&request::Jobs::new(true)).await.ok()?;
        list.jobs.into_iter().find(|found| found.id == job.id && runs(found))
    })
    .await;
    assert!(!served.is_finished());
    b.kill_job("web", 15).await.unwrap();
    let error = tokio::time::timeout(TIMEOUT, served).await.expect("in time").unwrap().unwrap_err().to_string();
    assert!(error.contains("belongs to cluster"), "without jobs there is nothing to stay for: {error}");
}

#[tokio::test]
async fn jobs_without_files_keep_their_node_out_of_other_clusters() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    a.run("web", "prog", "A").await.unwrap();
    let peer = a.kill();
    std::fs::remove_dir_all(cluster.dir.path().join("A")).unwrap();
    let other = cluster.daemon("C", None, JoinMode::Create { prefixes: Vec::new() }).await;
    for mode in [JoinMode::Create { prefixes: Vec::new() }, JoinMode::Join(other.peer)] {
        let (daemon, served) = cluster.start("A", Some(peer), mode);
        let error = tokio::time::timeout(TIMEOUT, served).await.expect("in time").unwrap().unwrap_err().to_string();
        assert!(error.contains("still running on this machine"), "{error}");
        // The next one needs its port.
        daemon.kill();
    }
    drop(b);
}

#[tokio::test]
async fn the_store_file_of_another_cluster_is_refused() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let other = cluster.daemon("C", None, JoinMode::Create { prefixes: Vec::new() }).await;
    let (first, copied) = (a.kill(), cluster.dir.path().join("C/directory.redb"));
    other.kill();
    std::fs::copy(copied, cluster.dir.path().join("A/directory.redb")).unwrap();
    let (_a, served) = cluster.start("A", Some(first), JoinMode::Create { prefixes: Vec::new() });
    let error = tokio::time::timeout(TIMEOUT, served).await.expect("in time").unwrap().unwrap_err().to_string();
    assert!(error.contains("this node belongs to cluster"), "{error}");
    drop(b);
}
