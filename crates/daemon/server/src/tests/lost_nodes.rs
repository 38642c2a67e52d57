//! Nodes that are declared lost, and the failover of their jobs.

use super::*;

impl Daemon {
    pub(super) async fn forget(&self, node: &str) -> ForgottenNode {
        let gone = request::ForgetNode::new(node.into(), true);
        self.client.call(&gone).await.unwrap()
    }
}

#[tokio::test]
async fn a_job_is_restarted_when_its_node_is_lost() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let token = a.token(None).await;
    let (b, c) = (cluster.join("B", &a, token.clone()).await, cluster.join("C", &a, token).await);
    let web = a.run_for("web", "prog", "B", true).await.unwrap();
    let batch = b.run("batch", "prog", "B").await.unwrap();
    let picky = c.run_for("picky", "missing", "B", true).await;
    assert!(picky.is_err(), "nothing is left of a job that never ran");
    let address = b.kill();

    let ForgottenNode { restarted, waiting, mut forgotten } = a.forget("B").await;
    forgotten.jobs.sort();
    assert_eq!(forgotten.jobs, ["batch", "web"]);
    let [again] = &restarted[..] else { panic!("{restarted:?}, {waiting:?}") };
    assert_eq!((again.name.as_str(), waiting.len()), ("web", 0));
    assert!(["A", "C"].contains(&again.node.as_str()));
    let now = c.job("web").await.unwrap();
    assert_eq!((&now.node, now.state, now.address), (&again.node, JobState::Running, web.address));
    assert_ne!(now.id, web.id);
    let lost = c.job("batch").await.unwrap();
    assert_eq!((lost.id, lost.exit, lost.node.as_str()), (batch.id.clone(), Some(Exit::Lost), "B"));
    a.client.call(&request::Remove::new("batch".into())).await.unwrap();
    assert!(c.job("batch").await.is_none());

    // The machine was not down after all: its jobs must stop using their addresses.
    let (b, _served) = cluster.start("B", Some(address), JoinMode::Join(a.peer));
    until(async || {
        let jobs = b.client.call(&request::Jobs::new(true)).await.ok()?.jobs;
        (jobs.len() == 2 && jobs.iter().all(|job| job.cut_off)).then_some(())
    })
    .await;
    assert_eq!(a.job("web").await.unwrap().id, now.id);
}

#[tokio::test]
async fn a_lost_job_waits_until_a_node_takes_it() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let b = cluster.join("B", &a, a.token(None).await).await;
    b.run_for("web", "prog", "B", true).await.unwrap();
    let drain = request::Drain::new(drain_request("A"), Default::default());
    let _ = a.client.stream(&drain).await.unwrap();
    let _ = b.kill();
    let forgotten = a.forget("B").await;
    let [waiting] = &forgotten.waiting[..] else { panic!("{forgotten:?}") };
    assert_eq!((waiting.name.as_str(), waiting.reason.as_str()), ("web", "no node takes jobs"));
    a.client.call(&request::Undrain::new(None)).await.unwrap();
    until(async || a.job("web").await.filter(|job| job.state == JobState::Running)).await;
    assert_eq!(a.jobs().await.jobs.len(), 1, "it isn't lost any more");
}

#[tokio::test]
async fn a_stopped_job_outlasts_its_node_and_starts_only_on_request() {
    let cluster = TestCluster::new();
    let a = cluster.secured().await;
    let b = cluster.join("B", &a, a.token(None).await).await;
    let web = b.run_for("web", "prog", "B", true).await.unwrap();
    a.lifecycle("web", LifecycleRequest::Stop(StopOptions::default())).await.unwrap();
    let _ = b.kill();
    assert_eq!(a.forget("B").await.restarted.len(), 0);
    assert_eq!(a.job("web").await.unwrap().exit, Some(Exit::Lost));
    let again = a.lifecycle("web", LifecycleRequest::Start { node: None }).await.unwrap().job;
    assert_eq!((again.node.as_str(), again.address, a.jobs().await.jobs.len()), ("A", web.address, 1));
}
