//! Uses the libraries of release 0.4.0 (commit dcb752f): portable sockets, companion transactions and resized volumes.

use std::assert_matches;
use std::net::SocketAddr;
use std::sync::Arc;

use cluster_addr::cluster::{JobChange, RestartSpec};
use cluster_addr::store::Transaction;
use cluster_addr::{
    AddressChoice, Cluster, ClusterError, ClusterStore, Embedded, JobId, JobRecord, NewJob, NodeRecord, VolumeKind,
    VolumeRecord,
};
use netstack::portable::{Connection, Endpoint};
use netstack::{Config, Instant, Secrets, Stack, StackImage, State, TcpOptions};

use super::Outcome;

pub fn main() -> Outcome {
    exchange_a_connection()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(create_a_job_with_its_volume())
}

/// A connection of another TCP implementation passes through a stack and its image.
fn exchange_a_connection() -> Outcome {
    let (now, local) = (Instant::from_millis(1000), SocketAddr::from(([10, 0, 0, 1], 80)));
    let mut before = Connection::new(local, ([10, 0, 0, 2], 4000).into(), State::Established);
    (before.snd_una, before.snd_wnd, before.rcv_nxt, before.rcv_wnd) = (100, 1000, 207, 1000);
    before.unread.append(b"request", None);

    let mut stack = Stack::new(Config { addresses: vec![local.ip()], ..Config::default() }, Secrets([1; 32]), now);
    let socket = stack.import(now, &TcpOptions::default(), &Endpoint::Connection(before.clone()));
    assert_eq!((stack.status(socket).state, stack.status(socket).readable), (State::Established, 7));
    stack.tcp_send_unbounded(now, socket, b"response")?;

    let image: StackImage = codec::from_slice(&codec::to_vec(&stack.freeze(now))?)?;
    let Some((_, Endpoint::Connection(after))) = image.export(socket) else { return Err("no connection".into()) };
    assert_eq!((after.remote, after.snd_una, after.first_unread()), (before.remote, 100, 200));
    assert_eq!((after.unread, after.written.bytes), (before.unread, b"response".to_vec()));
    stack.discard(socket);
    assert_eq!(stack.flows().count(), 0);
    Ok(())
}

async fn create_a_job_with_its_volume() -> Outcome {
    let files = tempfile::tempdir()?;
    let store: Arc<dyn ClusterStore> = Arc::new(Embedded::open_with_history(&files.path().join("store"), 100)?);
    let node = NodeRecord { name: "a".into(), peer: ([10, 99, 0, 1], 7070).into(), hops: vec![] };
    let cluster = Cluster::create(store, "cluster".into(), &["10.77.0.0/24".parse()?], node).await?;

    let managed = |size_bytes| VolumeKind::Managed { name: "data".into(), size_bytes, device: 1000 };
    let mut volume = VolumeRecord::new("0".repeat(32), managed(1 << 27), "a".into(), 1);
    volume.preallocated = true;
    volume.grow(1 << 28, 8192);
    let create = |number: u8| {
        let (id, name) = (JobId::from_entropy([number; 12]), format!("db{number}"));
        let job = NewJob { id, name, command: vec!["db".into()], started_ms: 1, wanted: AddressChoice::Any };
        JobChange::Create(job, RestartSpec::default())
    };
    let with_volume = |_: &JobRecord| Transaction::default().and(&volume.replace(None));
    let job = cluster.change_job(create(1), &with_volume).await?;
    assert_matches!(cluster.change_job(create(2), &with_volume).await, Err(ClusterError::Contended));
    let stored = cluster.volumes().await?.pop().ok_or("the volume is missing")?.record;
    assert_eq!((stored.kind, stored.preallocated, stored.group_inodes), (managed(1 << 28), true, Some(8192)));

    cluster.change_job(JobChange::Release(job, None), &|_| Transaction::default().delete(volume.key())).await?;
    assert!(cluster.jobs().await?.0.is_empty() && cluster.volumes().await?.is_empty());
    Ok(())
}
