//! Three nodes allocate addresses at the same time, and then two of them compete for a job.
//!
//! ```text
//! cargo run -p cluster-addr --example allocate
//! ```
//!
//! The nodes share an embedded store in a temporary directory. On separate machines, each would connect to etcd.

use std::assert_matches;
use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;

use cluster_addr::{AddressChoice, Cluster, ClusterError, Embedded, JobId, JobRecord, NewJob, NodeRecord, Transfer};

const JOBS_PER_NODE: u8 = 70;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    let store = Arc::new(Embedded::open(&directory.path().join("store.redb"))?);
    let a = Cluster::create(store.clone(), "example".into(), &["10.77.0.0/22".parse()?], node("a", 1)).await?;
    let b = Cluster::open(store.clone(), node("b", 2)).await?;
    let c = Cluster::open(store, node("c", 3)).await?;

    // Each node leases blocks of addresses, so the nodes seldom compete for a record.
    let (of_a, of_b, of_c) = tokio::try_join!(create_jobs(&a, 1), create_jobs(&b, 2), create_jobs(&c, 3))?;
    let mut addresses = BTreeSet::new();
    for jobs in [&of_a, &of_b, &of_c] {
        let (first, last) = (&jobs[0], &jobs[jobs.len() - 1]);
        println!("node {} has {} jobs, from {} to {}", first.owner.node, jobs.len(), first.address, last.address);
        assert!(jobs.iter().all(|job| addresses.insert(job.address)), "no address is given out twice");
    }

    // Of two transfers from the same epoch, one wins. The job keeps its address.
    let job = &of_a[0];
    let transfers = tokio::try_join!(
        b.transfer(&job.id, &job.owner, "b", None, Some(job)),
        c.transfer(&job.id, &job.owner, "c", None, Some(job)),
    )?;
    assert_matches!(transfers, (Transfer::Won(_), Transfer::Lost(_)) | (Transfer::Lost(_), Transfer::Won(_)));
    let moved = a.job(&job.id).await?.ok_or("the job has no record")?;
    println!("nodes b and c ask for job {}: {} gets it, still at {}", job.name, moved.owner.node, moved.address);

    // A released address is quarantined, so the next job gets another one.
    a.release(&of_a[1]).await?;
    let next = a.create_job(new_job(1, JOBS_PER_NODE)).await?;
    println!("{} is released, and the next job gets {}", of_a[1].address, next.address);
    assert!(!addresses.contains(&next.address));
    Ok(())
}

fn node(name: &str, host: u8) -> NodeRecord {
    NodeRecord { name: name.into(), peer: ([192, 0, 2, host], 7070).into(), hops: Vec::new() }
}

async fn create_jobs(cluster: &Cluster, host: u8) -> Result<Vec<JobRecord>, ClusterError> {
    let mut jobs = Vec::new();
    for number in 0..JOBS_PER_NODE {
        jobs.push(cluster.create_job(new_job(host, number)).await?);
        // The embedded store never waits, so nothing else would let the other nodes run.
        tokio::task::yield_now().await;
    }
    Ok(jobs)
}

fn new_job(host: u8, number: u8) -> NewJob {
    // A real program uses random bytes.
    let id = JobId::from_entropy(std::array::from_fn(|index| [host, number][index % 2]));
    NewJob { id, name: format!("web-{host}-{number}"), command: vec![], started_ms: 0, wanted: AddressChoice::Any }
}

#[test]
fn the_example_succeeds() {
    main().unwrap();
}
