use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::Embedded;
use crate::allocator::{Family, QUARANTINE};
use crate::records::{DrainMark, Owner, address_key, job_key, name_key, node_key};
use crate::store::{Listing, Reply};

fn store() -> (tempfile::TempDir, Arc<dyn ClusterStore>) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let backend = Embedded::open(&dir.path().join("store.redb")).expect("a new file");
    (dir, Arc::new(backend))
}

fn node(name: &str) -> NodeRecord {
    NodeRecord { name: name.to_owned(), peer: "10.99.0.1:7070".parse().expect("an address"), hops: vec![] }
}

fn job(number: u8) -> NewJob {
    let mut entropy = [0; 12];
    entropy[0] = number;
    let id = JobId::from_entropy(entropy);
    NewJob { id, name: format!("job{number}"), command: vec!["true".into()], started_ms: 0, wanted: AddressChoice::Any }
}

fn wanting(number: u8, wanted: AddressChoice) -> NewJob {
    NewJob { wanted, ..job(number) }
}

fn nets(prefixes: &str) -> Vec<IpNet> {
    prefixes.split(' ').map(|prefix| prefix.parse().expect("a prefix")).collect()
}

async fn create(store: &Arc<dyn ClusterStore>, prefixes: &str, name: &str) -> Cluster {
    Cluster::create(store.clone(), "test".into(), &nets(prefixes), node(name)).await.expect("a cluster")
}

/// Opens a node whose clock reads `now`, in seconds.
async fn node_at(store: &Arc<dyn ClusterStore>, name: &str, now: Arc<std::sync::atomic::AtomicU64>) -> Cluster {
    let clock: Clock = Arc::new(move || Duration::from_secs(now.load(std::sync::atomic::Ordering::Relaxed)));
    Cluster::open_with_clock(store.clone(), node(name), clock).await.expect("joined")
}

async fn assert_consistent(cluster: &Cluster) {
    assert_eq!(cluster.snapshot().await.expect("a survey").check(), []);
}

#[tokio::test]
async fn nodes_never_assign_the_same_address() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24 fd77::/64", "a").await;
    let b = Cluster::open(store.clone(), node("b")).await.expect("joined");
    let mut seen = BTreeSet::new();
    for number in 0..60 {
        let cluster = if number % 2 == 0 { &a } else { &b };
        let record = cluster.create_job(job(number)).await.expect("an address");
        assert_eq!(record.addresses().count(), 2);
        for address in record.addresses() {
            assert!(seen.insert(address));
            assert!(!["10.77.0.0", "10.77.0.255", "fd77::"].map(|a| a.parse::<IpAddr>().unwrap()).contains(&address));
        }
    }
    assert_consistent(&a).await;
}

#[tokio::test]
async fn a_stopped_job_gets_its_address_back_long_after_the_quarantine() {
    let (_dir, store) = store();
    drop(create(&store, "10.77.0.0/29", "a").await);
    let now = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let a = node_at(&store, "a", now.clone()).await;
    let id = a.create_job(job(0)).await.expect("an address").id;
    let stopped = a.reserve_for_job(&id, "stopped").await.expect("reserved").expect("node a owns it");
    assert!(a.release(&stopped).await.expect("released"));
    now.store(10 * QUARANTINE.as_secs(), Ordering::Relaxed);
    a.maintain().await.expect("maintained");
    for number in 1.. {
        match a.create_job(job(number)).await {
            Ok(other) => assert_ne!(other.address, stopped.address),
            Err(ClusterError::Exhausted { .. }) => break,
            Err(error) => panic!("{error}"),
        }
    }
    let of = Some(crate::records::LostJob { job: stopped.clone(), since_ms: 0 });
    let started = a.recreate_job(job(0), RestartSpec { with: None, of }).await.expect("its address");
    assert_eq!((started.address, started.owner.epoch), (stopped.address, 2));
    a.release_reservation("stopped").await.expect("released");
    assert_consistent(&a).await;
}

#[tokio::test]
async fn drain_mark_survives_restarts_until_removed() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24", "a").await;
    let b = Cluster::open(store.clone(), node("b")).await.expect("joined");
    let mark = DrainMark { since_ms: 7, until_boot: None };
    assert_eq!(a.set_drain_mark("b", Some(mark.clone())).await.expect("marked"), None);
    assert_eq!(a.set_drain_mark("b", Some(mark.clone())).await.expect("marked"), Some(mark.clone()));
    b.reopen().await.expect("joined again");
    Cluster::open(store.clone(), node("b")).await.expect("restarted");
    assert_eq!(b.drain_mark("b").await.expect("read"), Some(mark.clone()));
    assert_eq!(a.drain_mark("a").await.expect("read"), None);
    let drained: Vec<_> = a.marked_nodes().await.expect("read").into_iter().map(|node| node.drained).collect();
    assert_eq!(drained, [None, Some(mark.clone())]);
    assert_eq!(a.set_drain_mark("b", None).await.expect("unmarked"), Some(mark));
    assert_eq!(b.drain_mark("b").await.expect("read"), None);
    assert_matches!(a.set_drain_mark("c", None).await, Err(ClusterError::NotFound(_)));
}

#[tokio::test]
async fn exhausted_prefix_stays_exhausted_after_a_restart() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/30", "a").await;
    let first = a.create_job(job(1)).await.expect("one of two");
    a.create_job(job(2)).await.expect("two of two");
    assert_matches!(a.create_job(job(3)).await, Err(ClusterError::Exhausted { .. }));
    assert!(a.release(&first).await.expect("released"));
    assert!(
        matches!(a.create_job(job(3)).await, Err(ClusterError::Exhausted { .. })),
        "a released address is quarantined"
    );
    let again = Cluster::open(store.clone(), node("a")).await.expect("restarted");
    assert_matches!(again.create_job(job(3)).await, Err(ClusterError::Exhausted { .. }), "also over a restart");
}

#[tokio::test]
async fn address_released_on_another_node_is_reused_after_quarantine() {
    let (_dir, store) = store();
    create(&store, "10.77.0.0/30", "x").await;
    let now = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let a = node_at(&store, "a", now.clone()).await;
    let b = node_at(&store, "b", now.clone()).await;
    let job1 = a.create_job(job(1)).await.expect("one of two");
    let job2 = a.create_job(job(2)).await.expect("two of two");
    b.transfer(&job1.id, &job1.owner, "b", None, Some(&job1)).await.expect("moved");
    let job1 = b.job(&job1.id).await.expect("a response").expect("it runs");
    let (_, revision) = a.jobs().await.expect("listed");
    let mut watch = a.watch_jobs(revision).await.expect("watched");
    assert!(b.release(&job1).await.expect("ended there"));
    let change = watch.next().await.expect("a change");
    a.note_released(&job1, change.revision);
    assert!(a.create_job(job(3)).await.is_err());
    now.store(QUARANTINE.as_secs(), std::sync::atomic::Ordering::Relaxed);
    let job3 = a.create_job(job(3)).await.expect("the quarantine has expired");
    assert_eq!(job3.address, job1.address);
    assert_ne!(job3.address, job2.address);
    assert_consistent(&a).await;
}

#[tokio::test]
async fn maintenance_finds_missed_releases() {
    let (_dir, store) = store();
    create(&store, "10.77.0.0/30", "x").await;
    let now = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let a = node_at(&store, "a", now.clone()).await;
    let b = node_at(&store, "b", now.clone()).await;
    let record = a.create_job(job(1)).await.expect("one of two");
    a.create_job(job(2)).await.expect("two of two");
    assert!(b.release(&record).await.expect("released by another, unseen"));
    a.reconcile().await.expect("looked");
    now.store(QUARANTINE.as_secs(), std::sync::atomic::Ordering::Relaxed);
    a.maintain().await.expect("swept");
    assert_eq!(store.list("address/").await.expect("listed").entries.len(), 1);
    assert_eq!(a.create_job(job(3)).await.expect("the quarantine has expired").address, record.address);
}

#[tokio::test]
async fn old_daemon_incarnation_loses_its_leases() {
    let (_dir, store) = store();
    let old = create(&store, "10.77.0.0/24", "a").await;
    old.create_job(job(1)).await.expect("an address");
    let new = Cluster::open(store.clone(), node("a")).await.expect("restarted");
    let second = new.create_job(job(2)).await.expect("an address");
    // The old daemon believes that the next address is free, but the new one has renewed the block's lease, so the old
    // one needs another block.
    let third = old.create_job(job(3)).await.expect("from a block of its own");
    assert_ne!(third.address, second.address);
    let of = |record: &JobRecord| u32::from(record.address) >> 6;
    assert_ne!(of(&third), of(&second));
}

/// A store whose backend can be swapped.
struct Replaced(Mutex<Arc<dyn ClusterStore>>);

impl Replaced {
    fn now(&self) -> Arc<dyn ClusterStore> {
        self.0.lock().expect("not poisoned").clone()
    }
}

impl ClusterStore for Replaced {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>> {
        Box::pin(async move { self.now().get(key).await })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing> {
        Box::pin(async move { self.now().list(prefix).await })
    }

    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome> {
        Box::pin(async move { self.now().transact(transaction).await })
    }

    fn watch<'a>(&'a self, prefix: &'a str, after: Revision) -> Reply<'a, Watch> {
        Box::pin(async move { self.now().watch(prefix, after).await })
    }
}

#[tokio::test]
async fn node_rejects_the_store_of_another_cluster() {
    let (_dir, own) = store();
    let (_other_dir, other) = store();
    let replaced = Arc::new(Replaced(Mutex::new(own.clone())));
    let place: Arc<dyn ClusterStore> = replaced.clone();
    // One node with leased blocks, one without.
    let a = create(&place, "10.77.0.0/24", "a").await;
    let b = Cluster::open(place.clone(), node("b")).await.expect("joined");
    a.create_job(job(1)).await.expect("an address");
    let prefixes = nets("10.77.0.0/24");
    Cluster::create(other.clone(), "other".into(), &prefixes, node("a")).await.expect("another cluster");

    *replaced.0.lock().expect("not poisoned") = other.clone();
    for (number, cluster) in [(2, &a), (3, &b)] {
        let refused = cluster.create_job(job(number)).await.expect_err("not its cluster").to_string();
        assert!(refused.contains("another cluster"), "{refused}");
        assert!(cluster.maintain().await.is_err());
        assert!(cluster.reopen().await.is_err());
    }
    assert_eq!(other.list(JOBS).await.expect("listed").entries, []);
    assert_eq!(other.list(BLOCKS).await.expect("listed").entries, []);

    *replaced.0.lock().expect("not poisoned") = own;
    for (number, cluster) in [(2, &a), (3, &b)] {
        cluster.create_job(job(number)).await.expect("its own again");
    }
    assert_consistent(&a).await;
}

#[tokio::test]
async fn only_one_transfer_per_epoch_wins() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24", "a").await;
    let b = Cluster::open(store.clone(), node("b")).await.expect("joined");
    let record = a.create_job(job(1)).await.expect("a job");
    let won = b.transfer(&record.id, &record.owner, "b", None, Some(&record)).await.expect("a response");
    assert_eq!(won, Transfer::Won(Owner { node: "b".into(), epoch: 2 }));
    for known in [None, Some(&record)] {
        let fence = a.transfer(&record.id, &record.owner, "a", None, known).await.expect("a response");
        assert_eq!(fence, Transfer::Lost(Some(Owner { node: "b".into(), epoch: 2 })));
    }
    assert!(!a.release(&record).await.expect("a response"), "an old owner can't release");
    // The known record may be stale, or written by another release.
    let odd = JobRecord { started_ms: 7, ..record.clone() };
    let owner = Owner { node: "b".into(), epoch: 2 };
    let back = b.transfer(&record.id, &owner, "a", None, Some(&odd)).await.expect("a response");
    assert_eq!(back, Transfer::Won(Owner { node: "a".into(), epoch: 3 }));
}

#[tokio::test]
async fn job_names_are_unique_until_released() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24", "a").await;
    let first = a.create_job(job(1)).await.expect("a job");
    let same = NewJob { name: first.name.clone(), ..job(2) };
    assert_matches!(a.create_job(same.clone()).await, Err(ClusterError::NameTaken { .. }));
    assert!(a.release(&first).await.expect("released"));
    assert!(a.create_job(same).await.is_ok());
    let bad = NewJob { name: "../x".into(), ..job(3) };
    assert_matches!(a.create_job(bad).await, Err(ClusterError::BadName(_)));
}

#[tokio::test]
async fn prefixes_can_be_added_and_widened_but_not_overlap() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/30 fd77::/64", "a").await;
    let b = Cluster::open(store.clone(), node("b")).await.expect("joined");
    for number in 0..2 {
        a.create_job(job(number)).await.expect("there are two");
    }
    assert_matches!(b.create_job(job(2)).await, Err(ClusterError::Exhausted { .. }));
    let record = a.add_prefix("10.77.0.0/24".parse().expect("a net")).await.expect("widened");
    assert_eq!(record.format_prefixes(), "10.77.0.0/24, fd77::/64");
    assert_eq!(record.prefixes[0].block_length, 32, "blocks keep their size");
    let more = b.create_job(job(2)).await.expect("b learns of it when it needs it");
    assert_eq!(more.address.octets()[..3], [10, 77, 0]);
    a.add_prefix("10.88.0.0/16".parse().expect("a net")).await.expect("added");
    let special =
        ["0.0.0.0/0", "0.0.0.0/9", "126.0.0.0/7", "169.254.7.0/24", "224.1.0.0/16", "fe80::/64", "ff00::/7", "::/64"];
    let nodes = ["10.99.0.0/24"];
    let misfit = ["10.77.0.0/25", "10.88.0.1/16", "10.0.0.0/31", "10.0.0.0/8"];
    for bad in special.into_iter().chain(nodes).chain(misfit) {
        let refused = a.add_prefix(bad.parse().expect("a net")).await;
        assert_matches!(refused, Err(ClusterError::BadPrefix { .. }), "{bad}");
    }
    let other = Cluster::create(store.clone(), "x".into(), &nets("10.66.0.0/24"), node("c")).await;
    assert_matches!(other, Err(ClusterError::OtherCluster(_)));
    assert!(Cluster::create(store.clone(), "x".into(), &nets("10.77.0.0/30"), node("c")).await.is_ok());
    assert_consistent(&a).await;
}

#[tokio::test]
async fn reserved_addresses_pass_from_job_to_job() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24 fd77::/64", "a").await;
    let b = Cluster::open(store.clone(), node("b")).await.expect("joined");
    let wanted: IpAddr = "10.77.0.200".parse().expect("an address");
    let reserved = a.reserve("web", &[wanted]).await.expect("reserved");
    assert!(reserved.addresses.contains(&wanted) && reserved.addresses.len() == 2);
    assert_matches!(b.reserve("web", &[]).await, Err(ClusterError::ReservationTaken(_)));
    assert_matches!(b.reserve("web2", &[wanted]).await, Err(ClusterError::AddressUnavailable { .. }));
    let of = |record: &JobRecord| record.addresses().collect::<BTreeSet<_>>();
    let kept: BTreeSet<_> = reserved.addresses.iter().copied().collect();
    // Use the reservation twice without quarantine: on different nodes, by name and by address.
    let first = b.create_job(wanting(1, AddressChoice::Reservation("web".into()))).await.expect("its job");
    assert_eq!(of(&first), kept);
    let second = a.create_job(wanting(2, AddressChoice::Reservation("web".into()))).await;
    assert_matches!(second, Err(ClusterError::AddressUnavailable { .. }), "one job at a time");
    assert_consistent(&a).await;
    assert!(b.release(&first).await.expect("ended"));
    let second = a.create_job(wanting(2, AddressChoice::Address(wanted))).await.expect("the next job of it");
    assert_eq!(of(&second), kept);
    // If the reservation is released while in use, the job keeps the addresses; they are quarantined afterwards.
    b.release_reservation("web").await.expect("released");
    assert!(a.release(&second).await.expect("ended"));
    let third = a.create_job(wanting(3, AddressChoice::Address(wanted))).await;
    assert_matches!(third, Err(ClusterError::AddressUnavailable { .. }), "it is quarantined");
    assert_matches!(
        a.create_job(wanting(3, AddressChoice::Reservation("web".into()))).await,
        Err(ClusterError::NoReservation(_))
    );
    assert_consistent(&a).await;
}

#[tokio::test]
async fn specific_address_can_be_taken_from_another_nodes_block() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24", "a").await;
    let b = Cluster::open(store.clone(), node("b")).await.expect("joined");
    let of_a = a.create_job(job(1)).await.expect("an address");
    let next: IpAddr = std::net::Ipv4Addr::from(u32::from(of_a.address) + 1).into();
    let taken = b.create_job(wanting(2, AddressChoice::Address(next))).await.expect("of a block of a's");
    assert_eq!(IpAddr::V4(taken.address), next);
    let third = a.create_job(job(3)).await.expect("a finds it taken and gives out another");
    assert_ne!(third.address, taken.address);
    for bad in ["10.77.0.0", "10.77.0.255", "10.78.0.1", "fd77::1"] {
        let refused = b.create_job(wanting(4, AddressChoice::Address(bad.parse().expect("an address")))).await;
        assert_matches!(refused, Err(ClusterError::AddressUnavailable { .. }), "{bad}");
    }
    let again = a.create_job(wanting(5, AddressChoice::Address(next))).await;
    assert_matches!(again, Err(ClusterError::AddressUnavailable { .. }), "in use");
    assert_consistent(&a).await;
}

#[tokio::test]
async fn only_blocks_of_nodes_without_jobs_are_taken_over() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/30", "a").await;
    let b = Cluster::open(store.clone(), node("b")).await.expect("joined");
    let job1 = a.create_job(job(1)).await.expect("one of two");
    a.create_job(job(2)).await.expect("two of two");
    assert!(a.release(&job1).await.expect("released"));
    // Node a still has a job.
    assert_matches!(b.create_job(job(3)).await, Err(ClusterError::Exhausted { .. }));
    assert_matches!(b.forget_node("a", false).await, Err(ClusterError::NodeHasJobs { .. }));
    assert_matches!(b.forget_node("b", true).await, Err(ClusterError::NotFound(_)));
    let removal = b.forget_node("a", true).await.expect("forced with `gone`");
    assert_eq!((removal.jobs.as_slice(), removal.blocks.len()), (["job2".to_owned()].as_slice(), 2));
    assert_matches!(b.create_job(job(3)).await, Err(ClusterError::Exhausted { .. }), "its addresses are quarantined");
    // Node a was alive after all: it can't assign addresses of the blocks it lost.
    assert_matches!(a.create_job(job(4)).await, Err(ClusterError::Exhausted { .. }));
    assert_eq!(store.list("block/").await.expect("listed").entries.len(), 2);
}

#[tokio::test]
async fn idle_blocks_are_released_for_other_nodes() {
    let (_dir, store) = store();
    create(&store, "10.77.0.0/24", "x").await;
    let now = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let a = node_at(&store, "a", now.clone()).await;
    let mut jobs = Vec::new();
    for number in 0..200 {
        jobs.push(a.create_job(job(number)).await.expect("an address"));
    }
    assert_eq!(store.list(BLOCKS).await.expect("listed").entries.len(), 4);
    for job in jobs {
        assert!(a.release(&job).await.expect("released"));
    }
    now.store(QUARANTINE.as_secs(), std::sync::atomic::Ordering::Relaxed);
    for _ in 0..6 {
        a.maintain().await.expect("swept and given back");
    }
    assert_eq!(store.list("address/").await.expect("listed").entries, []);
    assert_eq!(store.list(BLOCKS).await.expect("listed").entries.len(), 1);
    assert_eq!(a.state().allocator.available(Family::V4, a.now()), 63);
}

/// A store that counts requests, can lose responses, and can inject a competing write.
struct Counting {
    inner: Arc<dyn ClusterStore>,
    requests: AtomicUsize,
    /// How many of the next writes are applied without a response.
    silent: AtomicUsize,
    /// Runs before the next write.
    first: std::sync::Mutex<Option<Reply<'static, bool>>>,
}

impl Counting {
    fn new(inner: &Arc<dyn ClusterStore>) -> Arc<Self> {
        let (requests, silent) = (AtomicUsize::new(0), AtomicUsize::new(0));
        Arc::new(Self { inner: inner.clone(), requests, silent, first: std::sync::Mutex::default() })
    }

    fn inner(&self) -> &Arc<dyn ClusterStore> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        &self.inner
    }
}

impl ClusterStore for Counting {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>> {
        self.inner().get(key)
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing> {
        self.inner().list(prefix)
    }

    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome> {
        Box::pin(async move {
            let first = self.first.lock().expect("no panic").take();
            if let Some(first) = first {
                first.await?;
            }
            let outcome = self.inner().transact(transaction).await;
            let silent = self.silent.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            silent.map_or(outcome, |_| Err(StoreError::Unknown("the response was lost".to_owned())))
        })
    }

    fn watch<'a>(&'a self, prefix: &'a str, after: Revision) -> Reply<'a, Watch> {
        self.inner().watch(prefix, after)
    }
}

#[tokio::test]
async fn node_with_a_stale_cache_finds_a_free_block() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/16", "a").await;
    let line = Counting::new(&store);
    let b = Cluster::open(line.clone(), node("b")).await.expect("joined");
    // Use one address in each of forty blocks.
    for third in 0..10 {
        for last in [1, 65, 129, 193] {
            let wanted = [IpAddr::from([10, 77, third, last])];
            a.reserve(&format!("r{third}-{last}"), &wanted).await.expect("reserved");
        }
    }
    let before = line.requests.load(Ordering::Relaxed);
    let record = b.create_job(job(1)).await.expect("an address");
    assert_eq!(record.address.octets()[..3], [10, 77, 10]);
    let requests = line.requests.load(Ordering::Relaxed) - before;
    assert!(requests <= 3, "expected an attempt, a refresh and a retry, not {requests}");
    assert_consistent(&b).await;
}

#[tokio::test]
async fn address_released_concurrently_is_taken_through_its_reservation() {
    let (_dir, store) = store();
    let a = Arc::new(create(&store, "10.77.0.0/24", "a").await);
    let line = Counting::new(&store);
    let b = Cluster::open(line.clone(), node("b")).await.expect("joined");
    let address = IpAddr::from([10, 77, 0, 9]);
    a.reserve("web", &[address]).await.expect("reserved");
    let former = a.create_job(wanting(1, AddressChoice::Reservation("web".into()))).await.expect("its address");
    let ending = Arc::clone(&a);
    *line.first.lock().unwrap() = Some(Box::pin(async move { Ok(ending.release(&former).await.expect("released")) }));
    let record = b.create_job(wanting(2, AddressChoice::Address(address))).await.expect("the address");
    assert_eq!((record.address.into(), record.reservation.as_deref()), (address, Some("web")));
    assert_consistent(&b).await;
}

#[tokio::test]
async fn reserve_and_release_tolerate_lost_responses() {
    let (_dir, store) = store();
    create(&store, "10.77.0.0/24", "a").await;
    let line = Counting::new(&store);
    let b = Cluster::open(line.clone(), node("b")).await.expect("joined");
    line.silent.store(2, Ordering::Relaxed);
    let reserved = b.reserve("web", &[]).await.expect("the third response arrives");
    line.silent.store(1, Ordering::Relaxed);
    assert_eq!(b.release_reservation("web").await.expect("it is seen to be gone"), reserved);
    assert_matches!(b.release_reservation("web").await, Err(ClusterError::NoReservation(_)));
    // After three lost responses, the operation fails.
    line.silent.store(3, Ordering::Relaxed);
    let lost = b.reserve("mail", &[]).await;
    assert_matches!(lost, Err(ClusterError::Directory(StoreError::Unknown(_))));
    assert_consistent(&b).await;
}

#[tokio::test]
async fn check_finds_inconsistencies_and_repair_removes_leaks() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24", "a").await;
    let record = a.create_job(job(1)).await.expect("a job");
    let held = encode(&crate::records::AddressRecord::Held { job: job(9).id });
    let plant = Transaction::default()
        .put("address/10.77.0.9", held.clone())
        .put("address/10.0.0.1", held)
        .put("name/ghost", encode(&job(9).id))
        .put("job/x", encode(&JobRecord { id: job(8).id, name: "twin".into(), ..record.clone() }));
    store.transact(&plant).await.expect("planted");
    let snapshot = a.snapshot().await.expect("a survey");
    let findings = snapshot.check();
    for finding in &findings {
        println!("{finding}");
    }
    let shared = |finding: &&Finding| matches!(finding, Finding::Shared { .. } | Finding::Unrecorded { .. });
    assert_eq!(findings.iter().filter(shared).count(), 2);
    let mut repaired = 0;
    for finding in &findings {
        repaired += usize::from(a.repair(&snapshot, finding).await.expect("a response"));
    }
    assert_eq!(repaired, 3, "two addresses and a name");
    let left = a.snapshot().await.expect("a survey").check();
    assert!(left.iter().all(|finding| !matches!(finding, Finding::Leaked { .. } | Finding::LeakedName { .. })));
    assert!(!a.repair(&snapshot, &findings[0]).await.expect("a response"), "the snapshot is stale");
}

#[tokio::test]
async fn node_name_is_bound_to_one_key_until_replaced_or_expelled() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24", "a").await;
    assert_eq!(a.claim_name("b", "1111", None).await.expect("a response"), NameBinding::Granted);
    assert_eq!(a.claim_name("b", "1111", None).await.expect("a response"), NameBinding::Granted, "it comes again");
    assert_eq!(a.claim_name("b", "2222", None).await.expect("a response"), NameBinding::Taken);
    assert_eq!(a.claim_name("b", "2222", Some(5)).await.expect("a response"), NameBinding::Granted);
    let gone =
        NameBinding::Expelled(crate::membership::Expulsion { node: "b".into(), since_ms: 5, had_authority: false });
    assert_eq!(a.claim_name("b", "1111", Some(6)).await.expect("a response"), gone, "it was replaced");
    assert_matches!(a.claim_name("b/c", "3333", None).await, Err(ClusterError::BadName(_)));

    assert!(a.expel("b", 7).await.expect("a response"));
    assert!(!a.expel("b", 8).await.expect("a response"), "there is none any more");
    let (membership, _) = a.membership().await.expect("a list");
    assert_eq!(membership.expelled.keys().collect::<Vec<_>>(), ["1111", "2222"]);
    assert!(membership.keys.is_empty());
    assert_eq!(a.claim_name("b", "3333", None).await.expect("a response"), NameBinding::Granted, "the name is free");
}

/// Simulates restoring the store from an older backup while jobs run.
#[tokio::test]
async fn missing_job_records_are_restored() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24 fd77::/64", "a").await;
    let (one, two) = (a.create_job(job(1)).await.expect("a job"), a.create_job(job(2)).await.expect("a job"));
    assert_eq!(a.restore_job(&one).await.expect("asked"), RestoreOutcome::Known(one.owner.clone()));
    let empty = Transaction::default()
        .delete(job_key(&one.id))
        .delete(name_key(&one.name))
        .delete(job_key(&two.id))
        .delete(name_key(&two.name));
    let forget = |record: &JobRecord, transaction| {
        record
            .addresses()
            .fold(transaction, |transaction: Transaction, address| transaction.delete(address_key(address)))
    };
    store.transact(&forget(&two, forget(&one, empty))).await.expect("written");

    // Another job has taken the name.
    let b = Cluster::open(store.clone(), node("b")).await.expect("joined");
    let namesake = NewJob { name: one.name.clone(), ..job(3) };
    let namesake = b.create_job(namesake).await.expect("the name is free");
    let expected = JobRecord { name: one.id.short().to_owned(), ..one.clone() };
    assert_eq!(a.restore_job(&one).await.expect("asked"), RestoreOutcome::Recorded(expected.clone()));
    assert_eq!(a.job(&one.id).await.expect("asked"), Some(expected));
    assert_eq!(a.restore_job(&two).await.expect("asked"), RestoreOutcome::Recorded(two.clone()));
    assert_consistent(&a).await;
    for number in 10..40 {
        let fresh = a.create_job(job(number)).await.expect("there is room");
        assert!(fresh.addresses().all(|address| one.addresses().chain(two.addresses()).all(|used| used != address)));
    }

    // An older record is replaced; a newer one is kept.
    let moved = JobRecord { owner: Owner { node: "b".into(), epoch: 5 }, ..two.clone() };
    assert_eq!(b.restore_job(&moved).await.expect("asked"), RestoreOutcome::Recorded(moved.clone()));
    assert_eq!(a.restore_job(&two).await.expect("asked"), RestoreOutcome::Known(moved.owner));

    // An address that was reassigned stays with the other job.
    let late = JobRecord { address: namesake.address, ..a.create_job(job(50)).await.expect("a job") };
    store.transact(&Transaction::default().delete(job_key(&late.id))).await.expect("written");
    let taken = RestoreOutcome::Taken { address: namesake.address.into(), job: namesake.id };
    assert_eq!(a.restore_job(&late).await.expect("asked"), taken);
}

/// Adds an unknown field to a record, as a later release might.
async fn add_field(store: &Arc<dyn ClusterStore>, key: &str) {
    let found = store.get(key).await.expect("a response").expect("a record");
    let mut fields: BTreeMap<String, serde::de::IgnoredAny> = decode(key, &found.value).expect("fields");
    assert!(fields.insert("colour".into(), serde::de::IgnoredAny).is_none());
    let [first, rest @ ..] = &found.value[..] else { panic!("a map") };
    let mut value = vec![first + 1];
    value.extend_from_slice(b"\xa6colour\xa3red");
    value.extend_from_slice(rest);
    store.transact(&Transaction::default().put(key, value)).await.expect("written");
}

async fn colour(store: &Arc<dyn ClusterStore>, key: &str) -> String {
    #[derive(serde::Deserialize)]
    struct Coloured {
        colour: String,
    }
    let found = store.get(key).await.expect("a response").expect("a record");
    decode::<Coloured>(key, &found.value).expect("the field is there").colour
}

#[tokio::test]
async fn updates_preserve_unknown_fields() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24", "a").await;
    let record = a.create_job(job(1)).await.expect("a job");
    let kind = crate::VolumeKind::Directory { path: "/srv".into() };
    let volume = crate::VolumeRecord {
        id: "0".repeat(32),
        kind,
        node: "a".into(),
        shared_with: vec![],
        job: None,
        created_ms: 1,
        preallocated: false,
        group_inodes: None,
        generation: 0,
        ancestors: Vec::new(),
    };
    store.transact(&Transaction::default().put(volume.key(), crate::records::encode(&volume))).await.expect("written");
    let keys = [job_key(&record.id), node_key("a"), CLUSTER_KEY.to_owned(), volume.key()];
    for key in &keys {
        add_field(&store, key).await;
    }
    let moved = a.transfer_with_volumes(&record.id, &record.owner, "b", None, Some(&record), &[volume]).await;
    let moved = moved.expect("a response");
    assert_eq!(moved, Transfer::Won(Owner { node: "b".into(), epoch: 2 }));
    let mark = DrainMark { since_ms: 1, until_boot: None };
    a.set_drain_mark("a", Some(mark)).await.expect("marked");
    a.add_prefix("10.78.0.0/24".parse().expect("a prefix")).await.expect("added");
    let a = Cluster::open(store.clone(), node("a")).await.expect("restarted");
    for key in &keys {
        assert_eq!(colour(&store, key).await, "red", "{key}");
    }
    let record = a.job(&record.id).await.expect("a response").expect("a job");
    assert!(a.release(&JobRecord { owner: record.owner.clone(), ..record }).await.expect("released"));
}

#[tokio::test]
async fn nodes_with_outdated_caches_assign_no_address_of_a_removed_prefix() {
    let (_dir, store) = store();
    let a = create(&store, "10.77.0.0/24 10.78.0.0/24", "a").await;
    let [old, new] = nets("10.77.0.0/24 10.78.0.0/24")[..] else { unreachable!() };
    let mut others = Vec::new();
    for name in ["leases", "picks", "asks"] {
        others.push(Cluster::open(store.clone(), node(name)).await.expect("joined"));
    }
    let record = others[0].create_job(job(1)).await.expect("an address");
    let refusal = a.remove_prefix(old).await.expect_err("it is in use").to_string();
    assert!(refusal.contains("migd kill job1"), "{refusal}");
    others[0].release(&record).await.expect("released");
    a.remove_prefix(old).await.expect("removed");
    for (number, cluster) in (2..).zip(&others[..2]) {
        assert!(new.contains(&IpAddr::V4(cluster.create_job(job(number)).await.expect("an address").address)));
    }
    let asked = others[2].create_job(wanting(9, AddressChoice::Address([10, 77, 0, 200].into()))).await;
    assert_matches!(asked, Err(ClusterError::AddressUnavailable { .. }));
    assert_consistent(&a).await;
    a.remove_prefix(old).await.expect("repeating it is harmless");
    assert_eq!(create(&store, "10.77.0.0/24", "a").await.record().format_prefixes(), "10.78.0.0/24");
    assert_matches!(a.remove_prefix(nets("10.79.0.0/24")[0]).await, Err(ClusterError::NotFound(_)));
}
