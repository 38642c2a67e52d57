//! The simulated store and network in virtual time, and the ground truth of where jobs run.

use std::assert_matches;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::future::Future;
use std::ops::Bound;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use cluster_addr::allocator::QUARANTINE;
use cluster_addr::cluster::Snapshot;
use cluster_addr::records::{CLUSTER_KEY, JOBS, decode, encode};
use cluster_addr::store::{
    Change, ClusterStore, Entry, Listing, Outcome, Reply, Revision, StoreError, Transaction, Versioned, Watch,
};
use cluster_addr::{ClusterRecord, JobId, JobRecord, Prefix};

use super::history::{Event, History};
use super::node;

/// How long a node waits for a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The faults to inject.
#[derive(Debug, Clone, Copy)]
pub struct Faults {
    /// Crashes, partitions and lost responses.
    pub any: bool,
    /// The store ignores the conditions of transactions: a deliberate bug that the checks must detect.
    pub unchecked: bool,
}

impl Faults {
    pub const ALL: Faults = Faults { any: true, unchecked: false };
}

/// A seeded random number generator.
pub struct Rng(fastrand::Rng);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0.u64(..)
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_micros(from * 1000 + self.below((to - from) * 1000))
    }
}

/// A node's request to the store.
pub enum Call {
    Get(String),
    List(String),
    Transact(Transaction),
    /// Lists one node's jobs. A real daemon filters a full listing, which would be slow here.
    Owned(String),
}

pub enum Response {
    Got(Option<Versioned>),
    Listed(Listing),
    Transacted(Outcome),
    Owned(Vec<JobRecord>),
    Slept,
}

type Result<T> = std::result::Result<T, StoreError>;

enum Step {
    /// A request reaches the store.
    Arrive { node: usize, id: u64, call: Call },
    /// A node gets a response or times out.
    Response { node: usize, id: u64, response: Result<Response> },
    /// A node's daemon dies, perhaps with its machine.
    Crash { node: usize },
    /// A node's daemon is restarted.
    Start { node: usize },
    /// A node is partitioned from the store for a while.
    CutOff { node: usize },
    /// The store has an outage.
    Outage,
}

struct Scheduled {
    at: Duration,
    number: u64,
    /// Boxed to keep the queue's entries small.
    step: Box<Step>,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// The whole state of the simulation.
pub struct World {
    pub now: Duration,
    pub rng: Rng,
    faults: Faults,
    queue: BinaryHeap<Reverse<Scheduled>>,
    count: u64,
    data: Data,
    revision: Revision,
    /// The job records indexed by owner and key, and the owner of each key.
    owned: HashMap<String, BTreeMap<String, JobRecord>>,
    owners: HashMap<String, String>,
    responses: HashMap<u64, Result<Response>>,
    cut_off: Vec<Duration>,
    away: Duration,
    pub running: Running,
    /// The history according to the nodes' results.
    pub told: History,
    /// The history according to the store's changes.
    pub recorded: History,
    pub taken: u64,
    pub takes: u64,
    moved: u64,
    crashes: u64,
    lost_responses: u64,
    ended: bool,
}

/// The store's data, partitioned to make lookups and listings cheap. Keys that are equal up to their last separator
/// share a partition.
#[derive(Default)]
struct Data(HashMap<String, BTreeMap<String, Versioned>>);

impl Data {
    fn part(key: &str) -> &str {
        &key[..key.rfind(['/', '.', ':']).map_or(0, |at| at + 1)]
    }

    fn get(&self, key: &str) -> Option<&Versioned> {
        self.0.get(Self::part(key))?.get(key)
    }

    fn set(&mut self, key: &str, versioned: Versioned) {
        let part = match self.0.get_mut(Self::part(key)) {
            Some(part) => part,
            None => self.0.entry(Self::part(key).to_owned()).or_default(),
        };
        part.insert(key.to_owned(), versioned);
    }

    fn remove(&mut self, key: &str) {
        if let Some(part) = self.0.get_mut(Self::part(key)) {
            part.remove(key);
        }
    }

    fn list(&self, prefix: &str) -> Vec<Entry> {
        let own = Self::part(prefix);
        let mut entries = Vec::new();
        for (_, part) in self.0.iter().filter(|(name, _)| *name == own || name.starts_with(prefix)) {
            let under = part.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            let under = under.take_while(|(key, _)| key.starts_with(prefix));
            entries.extend(under.map(|(key, versioned)| Entry { key: key.clone(), versioned: versioned.clone() }));
        }
        // The entries of one partition are already sorted.
        if !entries.is_sorted_by(|one, other| one.key < other.key) {
            entries.sort_by(|one, other| one.key.cmp(&other.key));
        }
        entries
    }
}

/// The running jobs and their nodes.
#[derive(Default)]
pub struct Running {
    /// Each job with its node, and its index in that node's list.
    jobs: HashMap<JobId, (usize, usize, Arc<JobRecord>)>,
    nodes: Vec<Vec<JobId>>,
}

impl Running {
    /// The node that runs a job, and that node's copy of the job's record.
    pub fn get(&self, id: &JobId) -> Option<(usize, &Arc<JobRecord>)> {
        self.jobs.get(id).map(|(node, _, record)| (*node, record))
    }

    /// How many jobs a node runs.
    pub fn count(&self, node: usize) -> usize {
        self.nodes[node].len()
    }

    /// A random job of a node.
    pub fn any_of(&self, node: usize, rng: &mut Rng) -> Option<Arc<JobRecord>> {
        let chosen = usize::try_from(rng.below(self.count(node) as u64)).expect("few");
        self.nodes[node].get(chosen).map(|id| Arc::clone(&self.jobs[id].2))
    }

    /// A uniformly random job of the other nodes.
    pub fn any_of_others(&self, node: usize, rng: &mut Rng) -> Option<Arc<JobRecord>> {
        let mut chosen = usize::try_from(rng.below((self.jobs.len() - self.count(node)) as u64)).expect("few");
        for (_, jobs) in self.nodes.iter().enumerate().filter(|(other, _)| *other != node) {
            match jobs.get(chosen) {
                Some(id) => return Some(Arc::clone(&self.jobs[id].2)),
                None => chosen -= jobs.len(),
            }
        }
        None
    }

    fn insert(&mut self, node: usize, record: JobRecord) {
        self.remove(&record.id);
        self.nodes[node].push(record.id);
        self.jobs.insert(record.id, (node, self.nodes[node].len() - 1, Arc::new(record)));
    }

    fn remove(&mut self, id: &JobId) -> Option<Arc<JobRecord>> {
        let (node, place, record) = self.jobs.remove(id)?;
        self.nodes[node].swap_remove(place);
        if let Some(other) = self.nodes[node].get(place) {
            self.jobs.get_mut(other).expect("it is listed").1 = place;
        }
        Some(record)
    }
}

pub type Shared = Arc<Mutex<World>>;

/// The results of a run.
#[derive(Debug)]
#[allow(dead_code)]
pub struct Report {
    pub violations: Vec<String>,
    pub taken: u64,
    pub moved: u64,
    pub crashes: u64,
    pub lost_responses: u64,
    /// Number of addresses that were assigned more than once.
    pub reused: usize,
    revision: Revision,
    time: Duration,
}

/// Runs one seed and checks the invariants.
pub fn run(seed: u64, nodes: usize, takes: u64, faults: Faults) -> Report {
    let world = World::play(seed, nodes, takes, faults);
    let mut violations: Vec<String> = Vec::new();
    for history in [&world.told, &world.recorded] {
        violations.extend(history.check(QUARANTINE).iter().map(ToString::to_string));
    }
    let listing = world.list("");
    match Snapshot::of(&listing) {
        Ok(survey) => violations.extend(survey.check().iter().map(ToString::to_string)),
        Err(error) => violations.push(error.to_string()),
    }
    violations.truncate(5);
    let World { taken, moved, crashes, lost_responses, revision, now, .. } = world;
    Report { violations, taken, moved, crashes, lost_responses, reused: world.recorded.reused(), revision, time: now }
}

pub fn lock(world: &Shared) -> MutexGuard<'_, World> {
    world.lock().expect("nothing panics while it is held")
}

impl World {
    /// Runs one seed until all faults are over and all nodes have reconciled.
    pub fn play(seed: u64, nodes: usize, takes: u64, faults: Faults) -> World {
        let prefixes = [("10.77.0.0/16", 26), ("fd77::/64", 122)]
            .map(|(net, block_length)| Prefix { net: net.parse().expect("a net"), block_length });
        let record = ClusterRecord { id: "sim".into(), prefixes: prefixes.to_vec() };
        let mut world = World {
            now: Duration::ZERO,
            rng: Rng(fastrand::Rng::with_seed(seed)),
            faults,
            queue: BinaryHeap::new(),
            count: 0,
            data: Data::default(),
            revision: 0,
            owned: HashMap::new(),
            owners: HashMap::new(),
            responses: HashMap::new(),
            cut_off: vec![Duration::ZERO; nodes],
            away: Duration::ZERO,
            running: Running { jobs: HashMap::new(), nodes: vec![Vec::new(); nodes] },
            told: History::default(),
            recorded: History::default(),
            taken: 0,
            takes,
            moved: 0,
            crashes: 0,
            lost_responses: 0,
            ended: false,
        };
        let made = world.transact(&Transaction::default().put(CLUSTER_KEY, encode(&record)));
        assert_matches!(made, Ok(Outcome::Done(1)));
        for node in 0..nodes {
            world.schedule(Duration::ZERO, Step::Start { node });
        }
        world.schedule_faults();
        let shared = Arc::new(Mutex::new(world));
        let mut tasks: Vec<Option<Pin<Box<dyn Future<Output = ()>>>>> = (0..nodes).map(|_| None).collect();
        let mut context = Context::from_waker(Waker::noop());
        loop {
            let Some(step) = lock(&shared).next_step() else { break };
            let node = match step {
                Step::Start { node } => {
                    tasks[node] = Some(Box::pin(node::run_daemon(Arc::clone(&shared), node)));
                    Some(node)
                }
                Step::Crash { node } => {
                    tasks[node] = None;
                    lock(&shared).crashed(node);
                    None
                }
                Step::Response { node, id, response } => {
                    lock(&shared).responses.insert(id, response);
                    Some(node)
                }
                Step::Arrive { node, id, call } => {
                    lock(&shared).arrived(node, id, call);
                    None
                }
                Step::CutOff { node } => {
                    lock(&shared).cut(node);
                    None
                }
                Step::Outage => {
                    lock(&shared).start_outage();
                    None
                }
            };
            if let Some(node) = node
                && let Some(task) = &mut tasks[node]
                && task.as_mut().poll(&mut context).is_ready()
            {
                tasks[node] = None;
            }
        }
        drop(tasks);
        let Ok(world) = Arc::try_unwrap(shared) else { panic!("all nodes have ended") };
        world.into_inner().expect("nothing panicked")
    }

    fn schedule(&mut self, after: Duration, step: Step) {
        self.count += 1;
        self.queue.push(Reverse(Scheduled { at: self.now + after, number: self.count, step: Box::new(step) }));
    }

    fn next_step(&mut self) -> Option<Step> {
        let Reverse(Scheduled { at, step, .. }) = self.queue.pop()?;
        self.now = at;
        Some(*step)
    }

    /// Whether the target number of jobs has been created, so that the run is winding down.
    pub fn is_over(&mut self) -> bool {
        if self.taken >= self.takes {
            self.ended = true;
        }
        self.ended
    }

    /// Schedules the next faults.
    fn schedule_faults(&mut self) {
        if !self.faults.any || self.ended {
            return;
        }
        let nodes = self.cut_off.len() as u64;
        let node = usize::try_from(self.rng.below(nodes)).expect("few");
        // Scale the rate with the number of nodes, so that each gets some faults.
        let after = self.rng.millis(1000, 1000 + 200_000 / nodes);
        let step = match self.rng.below(10) {
            0..5 => Step::Crash { node },
            5..9 => Step::CutOff { node },
            _ => Step::Outage,
        };
        self.schedule(after, step);
    }

    fn crashed(&mut self, node: usize) {
        self.crashes += 1;
        if self.rng.one_in(3) {
            // The whole machine crashes, with all its jobs.
            while let Some(id) = self.running.nodes[node].last().cloned() {
                self.end(&id);
            }
        }
        let after = self.rng.millis(100, 60_000);
        self.schedule(after, Step::Start { node });
        self.schedule_faults();
    }

    fn cut(&mut self, node: usize) {
        self.cut_off[node] = self.now + self.rng.millis(1000, 90_000);
        self.schedule_faults();
    }

    fn start_outage(&mut self) {
        self.away = self.now + self.rng.millis(500, 15_000);
        self.schedule_faults();
    }

    /// Records that a job has exited and its addresses are unused.
    pub fn end(&mut self, id: &JobId) {
        for address in self.running.remove(id).iter().flat_map(|record| record.addresses()) {
            self.told.note(self.now, Event::Freed { address, job: *id });
        }
    }

    /// Records that a job has started.
    pub fn begin(&mut self, node: usize, record: JobRecord) {
        self.taken += 1;
        for address in record.addresses() {
            let event = Event::Taken { address, job: record.id, reservation: record.reservation.clone() };
            self.told.note(self.now, event);
        }
        self.told.note(self.now, Event::Owned { job: record.id, owner: record.owner.clone() });
        self.running.insert(node, record);
    }

    /// Records that a job has migrated to another node.
    pub fn move_to(&mut self, node: usize, record: JobRecord) {
        self.moved += 1;
        self.told.note(self.now, Event::Owned { job: record.id, owner: record.owner.clone() });
        self.running.insert(node, record);
    }

    fn arrived(&mut self, node: usize, id: u64, call: Call) {
        let faults = self.faults.any && !self.ended;
        let unreachable = faults && (self.cut_off[node] > self.now || self.away > self.now);
        if unreachable || (faults && self.rng.one_in(400)) {
            // The request is lost. The node knows that only if its connection was refused.
            self.lost_responses += 1;
            let lost = match self.rng.one_in(2) {
                true => StoreError::Unreachable("refused".into()),
                false => StoreError::Unknown("no response".into()),
            };
            return self.schedule(REQUEST_TIMEOUT, Step::Response { node, id, response: Err(lost) });
        }
        let response = match call {
            Call::Get(key) => Ok(Response::Got(self.data.get(&key).cloned())),
            Call::List(prefix) => Ok(Response::Listed(self.list(&prefix))),
            Call::Owned(node) => {
                let owned = self.owned.get(&node).into_iter().flat_map(BTreeMap::values);
                Ok(Response::Owned(owned.cloned().collect()))
            }
            Call::Transact(transaction) => self.transact(&transaction).map(Response::Transacted),
        };
        let after = self.rng.millis(1, 5);
        if faults && self.rng.one_in(300) {
            self.lost_responses += 1;
            let lost = Err(StoreError::Unknown("the response was lost".into()));
            return self.schedule(REQUEST_TIMEOUT, Step::Response { node, id, response: lost });
        }
        self.schedule(after, Step::Response { node, id, response });
    }

    fn transact(&mut self, transaction: &Transaction) -> Result<Outcome> {
        transaction.check()?;
        for (key, expect) in &transaction.conditions {
            let found = self.data.get(key);
            let overlooked = self.faults.unchecked && self.rng.one_in(3);
            if !expect.holds(found) && !overlooked {
                return Ok(Outcome::Conflict { key: key.clone(), found: found.cloned() });
            }
        }
        if transaction.writes.is_empty() {
            return Ok(Outcome::Done(self.revision));
        }
        self.revision += 1;
        let revision = self.revision;
        for (key, value) in &transaction.writes {
            match value {
                Some(value) => self.data.set(key, Versioned { value: value.to_vec(), revision }),
                None => self.data.remove(key),
            }
            let change = Change { revision, key: key.clone(), value: value.clone() };
            self.recorded.note_change(self.now, &change)?;
            self.note_owner(&change)?;
        }
        Ok(Outcome::Done(revision))
    }

    fn note_owner(&mut self, change: &Change) -> Result<()> {
        if !change.key.starts_with(JOBS) {
            return Ok(());
        }
        if let Some(before) = self.owners.remove(&change.key).and_then(|node| self.owned.get_mut(&node)) {
            before.remove(&change.key);
        }
        if let Some(value) = &change.value {
            let record: JobRecord = decode(&change.key, value)?;
            self.owners.insert(change.key.clone(), record.owner.node.clone());
            self.owned.entry(record.owner.node.clone()).or_default().insert(change.key.clone(), record);
        }
        Ok(())
    }

    pub fn list(&self, prefix: &str) -> Listing {
        Listing { entries: self.data.list(prefix), revision: self.revision }
    }
}

/// A node's connection to the store. Requests in flight still arrive after the node has crashed.
pub struct StoreConnection {
    pub world: Shared,
    pub node: usize,
}

/// A request that waits for its response.
struct Waiting {
    world: Shared,
    node: usize,
    id: u64,
}

impl Future for Waiting {
    type Output = Result<Response>;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Self::Output> {
        lock(&self.world).responses.remove(&self.id).map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // The node crashed, so discard its response. The lock is poisoned if the test is panicking.
        if let Ok(mut world) = self.world.lock() {
            world.responses.remove(&self.id);
        }
    }
}

impl StoreConnection {
    async fn request(&self, call: Call) -> Result<Response> {
        let waiting = {
            let mut world = lock(&self.world);
            world.count += 1;
            let id = world.count;
            // Occasionally a request stays in flight for longer than its sender waits.
            let slow = world.faults.any && !world.ended && world.rng.one_in(500);
            let after = if slow { world.rng.millis(10, 20_000) } else { world.rng.millis(1, 5) };
            let node = self.node;
            if after > REQUEST_TIMEOUT {
                world.lost_responses += 1;
                let late = Err(StoreError::Unknown("no response yet".into()));
                world.schedule(REQUEST_TIMEOUT, Step::Response { node, id, response: late });
                let id = 0;
                world.schedule(after, Step::Arrive { node, id, call });
            } else {
                world.schedule(after, Step::Arrive { node, id, call });
            }
            Waiting { world: Arc::clone(&self.world), node, id }
        };
        waiting.await
    }

    /// The records of this node's jobs.
    pub async fn owned(&self, name: &str) -> Result<Vec<JobRecord>> {
        match self.request(Call::Owned(name.to_owned())).await? {
            Response::Owned(records) => Ok(records),
            _ => wrong_response(),
        }
    }
}

/// Waits in virtual time.
pub async fn sleep(world: &Shared, node: usize, time: Duration) {
    let waiting = {
        let mut locked = lock(world);
        locked.count += 1;
        let id = locked.count;
        locked.schedule(time, Step::Response { node, id, response: Ok(Response::Slept) });
        Waiting { world: Arc::clone(world), node, id }
    };
    debug_assert_eq!(waiting.node, node);
    // It can't fail.
    let _ = waiting.await;
}

fn wrong_response<T>() -> Result<T> {
    Err(StoreError::Storage("a response of the wrong type".into()))
}

impl ClusterStore for StoreConnection {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>> {
        Box::pin(async move {
            match self.request(Call::Get(key.to_owned())).await? {
                Response::Got(found) => Ok(found),
                _ => wrong_response(),
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing> {
        Box::pin(async move {
            match self.request(Call::List(prefix.to_owned())).await? {
                Response::Listed(listing) => Ok(listing),
                _ => wrong_response(),
            }
        })
    }

    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome> {
        Box::pin(async move {
            match self.request(Call::Transact(transaction.clone())).await? {
                Response::Transacted(outcome) => Ok(outcome),
                _ => wrong_response(),
            }
        })
    }

    fn watch<'a>(&'a self, _: &'a str, _: Revision) -> Reply<'a, Watch> {
        // Simulated nodes poll instead of watching, which is the harder case for the allocator.
        Box::pin(async { Err(StoreError::Unreachable("not here".into())) })
    }
}
