//! Keeps the lease of one run of a job with automatic failover: the holder's side of [`lifecycle::lease`].
//!
//! A run begins without a witness, because its claim deletes or voids the last appointment. The shim acknowledges a
//! term after the records were read and before the term is appointed. So those records are of this run, and the write
//! fails once the next one has its claim.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, Exit, Lease};
use daemon_node::ids;
use daemon_node::node::handle::Status;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::peer::request;
use daemon_node::store::leases::{Appointment, Basis};
use daemon_node::timing::TIMING;
use lifecycle::lease::{Holder, Promise, Term};
use nix::libc::CLOCK_BOOTTIME;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use sys::process::clock_ns;
use tokio::time::{sleep, timeout};

use crate::context::JobContext;
use crate::renewals::{RESPONSE_TIMEOUT, now_ms};

/// Interval between checks whether the job needs another appointment.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How many nodes are asked before the job goes without a witness.
const CANDIDATES_MAX: usize = 3;

/// A witness. With its address, a daemon can renew the lease before it has joined its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Peer {
    name: String,
    address: SocketAddr,
}

/// The lease of one run.
pub(crate) struct Keeper {
    node: Arc<JobContext>,
    job: Arc<LocalJob>,
    holder: Mutex<Holder<Peer>>,
}

impl Keeper {
    pub(crate) fn new(node: &Arc<JobContext>, job: &Arc<LocalJob>) -> Keeper {
        Keeper { node: Arc::clone(node), job: Arc::clone(job), holder: Mutex::default() }
    }

    /// Keeps the lease whenever the job has automatic failover. Drop this before the job gets another shim. `is_found`
    /// is whether an earlier daemon has started the shim.
    pub(crate) async fn keep(&self, is_found: bool) -> ! {
        let mut is_known = !is_found;
        loop {
            is_known = is_known || self.recover().await;
            if !self.has_terms() && !is_auto(&self.job.handle.status()) {
                if !self.job.handle.wait(Duration::MAX, is_auto).await {
                    std::future::pending::<!>().await;
                }
            } else if is_known {
                tokio::select! {
                    never = self.keep_renewing() => return never,
                    () = self.keep_appointed() => {}
                }
            } else {
                sleep(TIMING.renew_interval()).await;
            }
        }
    }

    /// Follows the end of the run. A job that waits to be restarted must not count as lost meanwhile, unless it was
    /// killed for its lease: its node may still be unable to restart it.
    pub(crate) async fn outlast(self) {
        let Keeper { node, job, .. } = &self;
        let has_expired = self.holder().deadline_ms().is_some_and(|deadline_ms| deadline_ms <= now_ms());
        if has_expired && job.ended().is_none_or(|ended| ended.exit == Exit::Lost) {
            let witness = self.holder().promises().first().map(|promise| promise.witness.name.clone());
            tracing::error!(job = job.label(), witness, "the job was killed, because its lease has expired");
            return node.events.emit(job.event("fence").with_some("witness", witness));
        }
        while self.has_terms()
            && node.jobs.get(job.id()).is_some_and(|latest| Arc::ptr_eq(&latest, job))
            && !job.handle.status().is_released
        {
            self.renew().await;
        }
    }

    /// Takes over the last daemon's terms. If that fails, the job gets no witness.
    async fn recover(&self) -> bool {
        let Ok(lease) = self.job.shim().lease().await else { return false };
        lease.state.is_empty() || serde_json::from_str(&lease.state).map(|holder| *self.holder() = holder).is_ok()
    }

    async fn keep_renewing(&self) -> ! {
        let mut is_armed = false;
        loop {
            self.renew().await;
            let has_terms = self.has_terms();
            if has_terms || is_armed {
                is_armed = self.arm().await.is_err() || has_terms;
            }
        }
    }

    /// Waits for the node's next round of renewals.
    async fn renew(&self) {
        let (node, promises) = (&self.node, self.holder().promises().to_vec());
        if promises.is_empty() {
            sleep(TIMING.renew_interval()).await;
        }
        let ask = |it: &Promise<Peer>| (it.term, node.renewals.ask(&node.node, it.witness.address, it.term));
        for (term, response) in Vec::from_iter(promises.iter().map(ask)) {
            if let Ok(asked_ms) = response.await {
                self.holder().handle_renewal(term, asked_ms);
            }
        }
    }

    /// Gives the shim the current deadline.
    async fn arm(&self) -> Result<(), ApiError> {
        let mut lease = Lease::default();
        {
            let holder = self.holder();
            (lease.until_ms, lease.issued_ns) = (holder.deadline_ms(), clock_ns(CLOCK_BOOTTIME));
            lease.state = serde_json::to_string(&*holder).map_err(ApiError::internal)?;
        }
        self.job.shim().set_lease(lease).await.map(drop)
    }

    /// Returns once the job has neither automatic failover nor a deadline.
    async fn keep_appointed(&self) {
        // The epoch, generation and restore for which the store has the right appointment.
        let mut settled = None;
        loop {
            let (status, state) = (self.job.status(), self.job.handle.state());
            let current = (status.epoch, state.version.generation, state.restore);
            match status.phase {
                // The shim has ended the lease.
                Phase::Home { .. } | Phase::MovedAway { .. } => self.settle(None),
                Phase::Running | Phase::Moving { .. } if settled != Some(current) || self.needs_change() => {
                    let appointed = self.appoint(status.epoch, state.version.generation).await;
                    let appointed = appointed.inspect_err(|error| tracing::debug!(%error, "can't appoint a witness"));
                    settled = appointed.unwrap_or(false).then_some(current);
                    if settled.is_some() && !self.has_terms() && !is_auto(&self.job.handle.status()) {
                        return;
                    }
                }
                _ => {}
            }
            self.job.wait(CHECK_INTERVAL, |phase| *phase != status.phase).await;
        }
    }

    fn needs_change(&self) -> bool {
        let terms = self.holder().promises().len();
        match terms {
            0 => !self.candidates().is_empty(),
            1 => self.sound().is_none(),
            _ => true,
        }
    }

    /// Appoints the best witness, or none. Returns whether the store knew this epoch and generation.
    async fn appoint(&self, epoch: u64, generation: u64) -> Result<bool, ApiError> {
        let (store, id) = (&*self.node.store, self.job.handle.description().id);
        let basis = Basis::read(store, &id).await?;
        // A job without a claim may have been declared lost, so it keeps its deadline.
        let (Some(claim), Some(manifest)) = (basis.records.claim(), basis.records.manifest()) else { return Ok(false) };
        let is_own = claim.owner.node == self.node.name;
        let is_current = is_own && claim.owner.epoch >= epoch && manifest.version.generation >= generation;
        let mut witness = None;
        // Otherwise every appointment is void, including those that are still on their way.
        if is_own && basis.records.has_failover() {
            witness = match self.sound() {
                Some(sound) => Some(sound),
                None => self.enlist().await,
            };
            let stays_without = !self.has_terms() && basis.appointment().is_some_and(|it| it.witness.is_none());
            if !stays_without {
                self.arm().await?;
                let (owner, restore, witness) = (claim.owner.clone(), basis.restore(), witness.clone());
                basis.appoint(store, &Appointment { owner, restore, witness, nonce: ids::number() }).await?;
            }
        }
        self.settle(witness);
        self.arm().await.map(|()| is_current)
    }

    fn settle(&self, witness: Option<(String, Term)>) {
        let (name, term) = witness.unzip();
        self.holder().handle_appointment(term);
        if self.job.set_witness(name.clone()) != name {
            tracing::info!(job = self.job.label(), witness = name, "the job's witness has changed");
        }
    }

    /// A term that can stay.
    fn sound(&self) -> Option<(String, Term)> {
        let Promise { witness, term, .. } = self.holder().sound(now_ms())?.clone();
        self.is_eligible(witness.address).then_some((witness.name, term))
    }

    async fn enlist(&self) -> Option<(String, Term)> {
        let node = &self.node;
        for witness in self.candidates().into_iter().take(CANDIDATES_MAX) {
            let asked_ms = now_ms();
            let enlisted = node.peers.request(witness.address, request::Enlist { from: node.name.clone() });
            if let Ok(Ok(term)) = timeout(RESPONSE_TIMEOUT, enlisted).await {
                self.holder().handle_enlistment(witness.clone(), term, asked_ms);
                return Some((witness.name, term));
            }
        }
        None
    }

    /// The nodes that could be the witness, in random order. One that has just failed at that comes last.
    fn candidates(&self) -> Vec<Peer> {
        let mut candidates = self.node.members.filter_map(|member| {
            member.is_responsive().then(|| Peer { name: member.record.name.clone(), address: member.record.peer })
        });
        candidates.retain(|peer| peer.name != self.node.name && self.is_eligible(peer.address));
        let holder = self.holder();
        candidates.sort_by_cached_key(|peer| (holder.promises().iter().any(|it| it.witness == *peer), ids::number()));
        candidates
    }

    /// If the witness served the embedded store, its failure would kill the job, because it couldn't be replaced. If the
    /// job's node serves it, no witness could declare the job lost while that node is down.
    fn is_eligible(&self, witness: SocketAddr) -> bool {
        self.node.store.server_address().is_none_or(|server| server != witness && server != self.node.peer)
    }

    fn has_terms(&self) -> bool {
        !self.holder().promises().is_empty()
    }

    fn holder(&self) -> MutexGuard<'_, Holder<Peer>> {
        self.holder.lock()
    }
}

fn is_auto(status: &Status) -> bool {
    status.description.has_failover()
}
