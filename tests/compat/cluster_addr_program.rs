//! Allocates addresses in an embedded directory, from two nodes.

use std::assert_matches;
use std::sync::Arc;

use cluster_addr::directory::{Directory, Expect, Outcome, Transaction};
use cluster_addr::records::{NodeRecord, address_key};
use cluster_addr::{Cluster, ClusterError, Embedded, JobId, NewJob, Transfer, Wanted};

fn node(name: &str, last: u8) -> NodeRecord {
    NodeRecord { name: name.into(), peer: ([10, 99, 0, last], 7070).into(), hops: Vec::new() }
}

fn job(number: u8, wanted: Wanted) -> NewJob {
    let id = JobId::from_entropy([number; 12]);
    NewJob { id, name: format!("job{number}"), command: vec!["true".into()], started_ms: 1, wanted }
}

pub fn main() -> super::Outcome {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run())
}

async fn run() -> super::Outcome {
    let files = tempfile::tempdir()?;
    let engine: Arc<dyn Directory> = Arc::new(Embedded::open(&files.path().join("directory.redb"))?);
    let prefixes = ["10.77.0.0/24".parse()?, "fd77::/64".parse()?];
    let a = Cluster::create(Arc::clone(&engine), "a cluster".into(), &prefixes, node("a", 1)).await?;
    let b = Cluster::open(Arc::clone(&engine), node("b", 2)).await?;
    assert_eq!(b.record().id, "a cluster");

    let first = a.create_job(job(1, Wanted::Any)).await?;
    let second = b.create_job(job(2, Wanted::Any)).await?;
    assert_ne!(first.address, second.address);
    assert_eq!((first.addresses().count(), first.owner.epoch, first.addressed_at()), (2, 1, "a"));
    let taken = a.create_job(NewJob { name: "job1".into(), ..job(4, Wanted::Any) }).await;
    assert_matches!(taken, Err(ClusterError::NameTaken { .. }));

    let reserved = a.reserve("web", &["10.77.0.200".parse()?]).await?;
    let third = b.create_job(job(3, Wanted::Reservation("web".into()))).await?;
    assert_eq!((reserved.name.as_str(), third.address), ("web", [10, 77, 0, 200].into()));
    assert!(engine.get(&address_key(third.address.into())).await?.is_some());

    let Transfer::Won(owner) = a.transfer(&first.id, &first.owner, "b", None, None).await? else {
        return Err("nobody else could have it".into());
    };
    assert_eq!((owner.node.as_str(), owner.epoch), ("b", 2));
    assert_eq!(a.transfer(&first.id, &first.owner, "a", None, None).await?, Transfer::Lost(Some(owner)));
    assert!(b.release(&second).await?);
    assert_eq!(a.jobs().await?.0.len(), 2);
    assert_eq!(a.survey().await?.check(), []);

    let write = Transaction::default().expect("mine", Expect::Absent).put("mine", b"value".to_vec());
    assert_matches!(engine.transact(&write).await?, Outcome::Done(_));
    assert_matches!(engine.transact(&write).await?, Outcome::Conflict { .. });
    Ok(())
}
