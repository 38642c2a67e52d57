//! A replicated store, with real etcd members.

use std::assert_matches;

use daemon_node::peer::protocol::EtcdEndpoint;
use daemon_node::peer::{Peers, Trust};

use super::*;

impl Daemon {
    /// The nodes that hold a replica, as `migd nodes` shows them.
    async fn replica_nodes(&self) -> Vec<String> {
        let list = self.client.call(&request::Nodes::new()).await.unwrap();
        list.nodes.into_iter().filter(|node| node.directory).map(|node| node.name).collect()
    }

    async fn wait_for_replicas(&self, nodes: &[&str]) {
        // An etcd takes a new member only after the others have been connected for a while.
        let seen = async {
            while self.replica_nodes().await != nodes {
                tokio::time::sleep(STEP).await
            }
        };
        tokio::time::timeout(6 * TIMEOUT, seen).await.expect("in time");
    }
}

#[tokio::test]
#[ignore = "slow: waits for etcd's elections"]
async fn a_replicated_store_survives_the_loss_of_any_node() {
    let cluster = TestCluster { replicas: 3, ..TestCluster::new() };
    let a = cluster.secured().await;
    let token = a.token(None).await;
    let b = cluster.join("B", &a, token.clone()).await;
    b.run("web", "prog", "B").await.unwrap();
    assert_eq!(a.replica_nodes().await, ["A"], "two nodes would be worse than one");
    let c = cluster.join("C", &a, token.clone()).await;
    c.wait_for_replicas(&["A", "B", "C"]).await;

    // The first node dies. Jobs start and move as before.
    let first = a.kill();
    until(async || c.run("later", "prog", "C").await.ok()).await;
    assert_matches!(b.move_job("web", "C").await, MigrationEvent::Done(_));
    let a = cluster.daemon("A", Some(first), JoinMode::Create { prefixes: Vec::new() }).await;
    assert_matches!(a.move_job("web", "A").await, MigrationEvent::Done(_));

    // All are off at once, as after a power cut.
    let addresses = [a, b, c].map(Daemon::kill);
    let topology = [JoinMode::Create { prefixes: Vec::new() }, JoinMode::Join(first), JoinMode::Join(first)];
    let started = std::array::from_fn::<_, 3, _>(|n| {
        cluster.start(["A", "B", "C"][n], Some(addresses[n]), topology[n].clone()).0
    });
    for daemon in &started {
        until(async || daemon.client.call(&request::Status::new()).await.ok()?.cluster).await;
    }
    let [a, b, c] = started;
    assert_eq!(a.jobs().await.jobs.len(), 2);

    // One node is permanently lost, and another replaces it.
    let d = cluster.join("D", &a, token).await;
    d.wait_for_replicas(&["A", "B", "C"]).await;
    // D has no replica, so it can't connect to etcd, and its writes are authorized.
    let peers = || Peers::new("D", Trust::load(d.paths.root()).unwrap());
    let refused = peers()
        .request(a.peer, daemon_node::peer::request::Replica { endpoint: EtcdEndpoint::Clients })
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("only nodes with a store replica"), "{refused}");
    let write = Transaction::default().put("replicas", Vec::new());
    let write = PeerRequest::ReplicatedStore(StoreRequest::Transact(write));
    let refused = peers().exchange::<StoreReply>(a.peer, &write, TIMEOUT).await.unwrap().unwrap_err();
    assert!(refused.to_string().contains("node D can't write replicas"), "{refused}");
    let _ = b.kill();
    let gone = request::ForgetNode::new("B".into(), true);
    until(async || c.client.call(&gone).await.ok()).await;
    a.wait_for_replicas(&["A", "C", "D"]).await;
    let _ = a.kill();
    // The others elect a leader. A round of that takes 2 to 4 s and may end in a tie; a request waits for 4 s.
    until(async || d.run("last", "prog", "D").await.ok()).await;
    // The machine that made the cluster is gone, and others can still join.
    let e = cluster.join("E", &c, d.token(None).await).await;
    e.wait_for_replicas(&["A", "C", "D"]).await;

    // A node with a replica can be expelled, although it has the CA key.
    let request = request::Expel::new("C".into());
    let refused = e.client.call(&request).await.unwrap_err().to_string();
    assert!(refused.contains("has the CA key"), "{refused}");
    let forged = identity::ca::CertificateAuthority::load(&c.paths.root().join("identity")).unwrap().unwrap();
    let a = cluster.daemon("A", Some(first), JoinMode::Create { prefixes: Vec::new() }).await;
    until(async || d.client.call(&request).await.ok()).await;
    e.wait_for_replicas(&["A", "D", "E"]).await;
    forged.issue("Z").unwrap().save(&cluster.dir.path().join("Z/identity")).unwrap();
    let (_z, served) = cluster.start("Z", None, JoinMode::Join(a.peer));
    let ended = tokio::time::timeout(2 * TIMEOUT, served).await.expect("in time").unwrap().unwrap_err();
    assert!(!a.replica_nodes().await.contains(&"Z".to_owned()), "{ended:#}");
}
