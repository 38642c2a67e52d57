//! Finds the best node for a job without asking all nodes.
//!
//! Gossip is seconds old, so it only nominates nodes. A search asks the best of them and a few random ones for their
//! current load. The random ones spread a burst of jobs beyond the nominees.
//! The search asks further nodes only if none of these takes the job.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, BEST_NODE, ErrorKind, Obstacle, TcpEngine};
use balance::placement::{self, Candidate, Violation};
use daemon_node::peer::protocol::placement::{Applicant, PlacementQuery, Refusal, Response};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use daemon_node::{obstacles, task};
use tokio::task::JoinSet;

use super::context::PlacementContext;
use super::eligibility::Eligibility;
use super::{admission, labels};

/// The number of nodes that are asked at a time.
const SAMPLE_SIZE: usize = 6;
/// How many of the first sample are the best according to gossip.
const NOMINEES: usize = 3;
/// How long a node may take to respond.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// A search that has lost this many reservations to other nodes' searches goes on without one.
const RESERVATIONS_MAX: usize = 64;
/// Maximum number of nodes whose refusals are reported.
const REFUSALS_MAX: usize = 8;

/// Whether `name` asks for the best node.
pub fn means_best(node: &PlacementContext, name: &str) -> bool {
    name == BEST_NODE && node.members.get(name).is_none()
}

/// Why node `name` takes no jobs with the kernel TCP engine, if it takes none.
///
/// # Errors
/// If the node reports an error.
#[boxed]
pub async fn check_kernel_tcp(node: &Arc<PlacementContext>, name: &str) -> Result<Option<Obstacle>, ApiError> {
    let job = Applicant { tcp: TcpEngine::Kernel, ..Applicant::default() };
    Ok(match query(node, name, job).await? {
        Some(Response::Refused(Refusal::NoKernelTcp(cause))) => Some(obstacles::no_kernel_tcp(name, &cause)),
        _ => None,
    })
}

/// A search for a job's node. It yields each node at most once.
pub struct Search {
    node: Arc<PlacementContext>,
    job: Applicant,
    /// Whether the job runs already, which decides the remedies.
    exists: bool,
    /// The nodes that remain to be asked, the next one last.
    unasked: Vec<String>,
    /// When the last of the others were asked.
    asked: Instant,
    open: Vec<Candidate>,
    /// The versions of the open nodes.
    versions: HashMap<String, u64>,
    refusals: Vec<Obstacle>,
}

/// A chosen node. It counts the job until the job arrives or this is dropped.
pub struct Choice {
    /// The node's name.
    pub name: String,
    node: Arc<PlacementContext>,
    /// The token of its reservation.
    reservation: Option<u64>,
}

impl Drop for Choice {
    fn drop(&mut self) {
        if let Some(token) = self.reservation {
            let (node, name) = (Arc::clone(&self.node), self.name.clone());
            // If this fails, the reservation expires.
            task::spawn(async move { ask(&node, &name, PlacementQuery::Release(token)).await });
        }
    }
}

/// The jobs that a plan has assigned to nodes so far, without reservations.
pub type Planned = Vec<(String, Applicant)>;

impl Search {
    /// A search among the nodes for which `is_allowed` holds, for a job that `exists` or is about to start.
    pub async fn new(
        node: &Arc<PlacementContext>,
        job: Applicant,
        exists: bool,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Search {
        let (unasked, open, versions, refusals) = Default::default();
        let asked = Instant::now();
        let mut search = Search { node: Arc::clone(node), job, exists, unasked, asked, open, versions, refusals };
        search.nominate(&is_allowed);
        if search.unasked.is_empty() {
            // A node may just have been added, labelled or undrained. If the store is unreachable, the caches remain.
            let _ = tokio::join!(node.members.refresh(), labels::reload(node));
            search.refusals.clear();
            search.nominate(&is_allowed);
        }
        search
    }

    /// The best node for a job that is about to start, with a reservation.
    ///
    /// # Errors
    /// Why no node takes the job.
    pub async fn reserve_best(mut self) -> Result<Choice, ApiError> {
        self.reserve_next().await.ok_or_else(|| self.into_error())
    }

    /// The best remaining node, with a reservation.
    #[boxed]
    pub async fn reserve_next(&mut self) -> Option<Choice> {
        let node = Arc::clone(&self.node);
        let mut lost = 0;
        loop {
            self.fill(&Planned::new()).await?;
            let _turn = node.choosing.lock().await;
            while let Some(candidate) = self.take_best(&Planned::new()) {
                let name = candidate.name;
                let choice = |reservation| Some(Choice { name: name.clone(), node: Arc::clone(&node), reservation });
                let version = self.versions.remove(&name).expect("each open node has a version");
                // An earlier search may have waited for this node in vain.
                if node.is_silent(&name, Some(self.asked)) {
                    continue;
                }
                match ask(&node, &name, PlacementQuery::Reserve(self.job.clone(), version)).await {
                    Ok(Some(Response::Reserved(token))) => return choice(Some(token)),
                    Ok(Some(Response::Open { .. })) if lost >= RESERVATIONS_MAX => return choice(None),
                    response => self.note(name, response),
                }
                lost += 1;
            }
        }
    }

    /// The best remaining node if the `planned` jobs were on their nodes. Reserves nothing.
    #[boxed]
    pub async fn plan_next(&mut self, planned: &Planned) -> Option<String> {
        self.fill(planned).await?;
        Some(self.take_best(planned)?.name)
    }

    /// Why no further node takes the job; empty if there is no other node that is up and not drained.
    pub fn into_obstacles(mut self) -> Vec<Obstacle> {
        if !self.open.is_empty() {
            self.refusals.push(obstacles::no_memory(self.job.demand.memory_bytes));
        }
        self.refusals
    }

    /// The error for a job that is about to start and has found no node.
    pub fn into_error(self) -> ApiError {
        let context = format!("no node takes job {}", self.job.name);
        let context = if self.job.name.is_empty() { "no node takes the job" } else { &context };
        match self.into_obstacles().as_slice() {
            [] => ApiError::new(ErrorKind::Conflict, format!("{context}: each is drained or does not respond"))
                .hint("let a drained node take jobs again: migd undrain NODE"),
            found => obstacles::into_error(context, found),
        }
    }

    /// Lists the nodes to ask: the nominees, then the others in random order, and last those that were silent.
    fn nominate(&mut self, is_allowed: impl Fn(&str) -> bool) {
        let node = Arc::clone(&self.node);
        let cluster = Eligibility::new(&node);
        let mut members: Vec<_> = cluster.members().filter(|member| is_allowed(&member.record.name)).collect();
        members.sort_by_key(|&member| &member.record.name);
        let mut eligible = Vec::new();
        for member in members {
            let name = &member.record.name;
            let is_silent = node.is_silent(name, member.last_seen);
            // A node that has just joined has not been seen yet.
            if !(member.is_alive() || *name == node.name || member.last_seen.is_none() && !is_silent) {
                continue;
            }
            match cluster.may_run(&self.job.name, &self.job.constraints, member) {
                Ok(()) => eligible.push((name, is_silent)),
                Err(refusal) => self.refuse(name, refusal),
            }
        }
        let mut loads = gossiped(&node);
        let mut known: Vec<_> = eligible.iter().filter_map(|(name, _)| loads.remove(*name)).collect();
        let mut nominees = Vec::from_iter(self.job.standby.clone());
        while let Some(best) = placement::choose(&known, self.job.demand).filter(|_| nominees.len() < NOMINEES) {
            let best = best.name.clone();
            known.retain(|candidate| candidate.name != best);
            nominees.push(best);
        }
        let random = RandomState::new();
        eligible.sort_by_cached_key(|(name, is_silent)| (!is_silent, nominees.contains(name), random.hash_one(name)));
        self.unasked = eligible.into_iter().map(|(name, _)| name.clone()).collect();
    }

    /// Asks nodes until one is open for the job; `None` if there are no more.
    async fn fill(&mut self, planned: &Planned) -> Option<()> {
        while placement::choose(&self.candidates(planned), self.job.demand).is_none() {
            if self.unasked.is_empty() {
                return None;
            }
            self.asked = Instant::now();
            let mut asked = JoinSet::new();
            for name in self.unasked.split_off(self.unasked.len().saturating_sub(SAMPLE_SIZE)) {
                match self.check_plan(&name, planned) {
                    Ok(()) => {
                        let (node, job) = (Arc::clone(&self.node), self.job.clone());
                        asked.spawn(async move { (query(&node, &name, job).await, name) });
                    }
                    Err(violation) => self.refuse(&name, Refusal::Constraint(violation)),
                }
            }
            for (response, name) in asked.join_all().await {
                self.note(name, response);
            }
        }
        Some(())
    }

    fn check_plan(&self, name: &str, planned: &Planned) -> Result<(), Violation> {
        let there = planned.iter().filter(|(node, _)| node == name);
        let (job, there) = (&self.job, there.map(|(_, job)| (job.name.as_str(), &job.constraints)));
        job.constraints.check(&job.name, &job.constraints.require, there)
    }

    /// The open nodes, with the jobs that they can't know of.
    fn candidates(&self, planned: &Planned) -> Vec<Candidate> {
        let mut candidates = self.open.clone();
        for candidate in &mut candidates {
            for (node, job) in planned {
                if *node == candidate.name {
                    candidate.add(job.demand);
                }
            }
        }
        candidates
    }

    fn take_best(&mut self, planned: &Planned) -> Option<Candidate> {
        let candidates = self.candidates(planned);
        let mut standby = candidates.iter().filter(|candidate| Some(&candidate.name) == self.job.standby.as_ref());
        let standby = standby.find_map(|it| placement::choose(std::slice::from_ref(it), self.job.demand));
        let best = standby.or_else(|| placement::choose(&candidates, self.job.demand))?.clone();
        self.open.retain(|candidate| candidate.name != best.name);
        Some(best)
    }

    fn note(&mut self, name: String, response: Result<Option<Response>, ApiError>) {
        match response {
            Ok(Some(Response::Open { candidate, version })) if candidate.name == name => {
                self.open.push(candidate);
                self.versions.insert(name, version);
            }
            Ok(Some(Response::Refused(refusal))) => self.refuse(&name, refusal),
            response => {
                tracing::debug!(node = name, ?response, "the node is no candidate");
                self.node.note_silent(&name);
            }
        }
    }

    fn refuse(&mut self, name: &str, refusal: Refusal) {
        match refusal {
            Refusal::Drained | Refusal::Down => {}
            Refusal::Reclaimed => self.add_refusal(obstacles::reclaimed(name)),
            Refusal::NoKernelTcp(cause) => self.add_refusal(obstacles::no_kernel_tcp(name, &cause)),
            Refusal::Constraint(violation) => {
                self.add_refusal(obstacles::of_violation(&self.job.name, name, &violation, self.exists));
            }
        }
    }

    fn add_refusal(&mut self, obstacle: Obstacle) {
        if self.refusals.len() < REFUSALS_MAX {
            self.refusals.push(obstacle);
        }
    }
}

/// The nodes whose load this node has heard of, by name.
fn gossiped(node: &PlacementContext) -> HashMap<String, Candidate> {
    let own = node.load.sample().map(|sample| (node.name.clone(), Candidate::with_load(&node.name, &sample.node)));
    own.into_iter().collect()
}

/// `None` if the node doesn't respond in time.
async fn query(node: &PlacementContext, name: &str, job: Applicant) -> Result<Option<Response>, ApiError> {
    tokio::time::timeout(QUERY_TIMEOUT, ask(node, name, PlacementQuery::Query(job))).await.unwrap_or(Ok(None))
}

async fn ask(node: &PlacementContext, name: &str, query: PlacementQuery) -> Result<Option<Response>, ApiError> {
    if name == node.name {
        return admission::respond(node, query).await;
    }
    let peer = node.members.find(name).await?.peer;
    Ok(node.peers.request_within(peer, request::Placement(query), QUERY_TIMEOUT).await?)
}
