//! Declares jobs lost whose leases have expired, and replaces them: the witness's side of [`lifecycle::lease`].

use std::sync::Arc;
use std::time::Duration;

use api::ApiError;
use cluster_addr::{JobId, JobRecord};
use daemon_node::store::leases::{self, Appointment, Basis};
use daemon_node::task::{self, boxed};
use lifecycle::lease::{Term, Witness};
use tokio::time::{Instant, sleep};

use crate::context::JobContext;
use crate::failover;
use crate::renewals::now_ms;

/// Interval between checks for expired terms.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between searches for appointments that reached the store only after their terms had expired.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// How long a witness waits after it has been without the store. The outage may have been that of the whole network,
/// and the job's node may return a little later.
const OUTAGE_DELAY: Duration = Duration::from_secs(5);
/// How often a witness tries to replace a job, before it leaves that to [`failover::run`].
const ATTEMPTS_MAX: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Begins a term for a job on node `from`.
pub fn enlist(node: &JobContext, from: String) -> Term {
    with(node, |witness, now_ms| witness.handle_enlistment(from, now_ms))
}

/// Returns whether the term goes on.
pub fn renew(node: &JobContext, from: &String, term: Term) -> bool {
    with(node, |witness, now_ms| witness.handle_renewal(from, term, now_ms))
}

#[boxed]
pub async fn run(node: Arc<JobContext>) -> ! {
    let (mut is_due, mut searched, mut cut_off) = (false, Instant::now(), None);
    loop {
        sleep(CHECK_INTERVAL).await;
        cut_off = node.store.is_unreachable().then(Instant::now).or(cut_off);
        is_due |= with(&node, Witness::poll_expiry) || searched.elapsed() >= SEARCH_INTERVAL;
        if is_due {
            searched = Instant::now();
            let result = search(&node, cut_off.is_some_and(|at| at.elapsed() < OUTAGE_DELAY)).await;
            is_due = result.inspect_err(|error| tracing::debug!(%error, "can't check leases")).is_err();
        }
    }
}

async fn search(node: &Arc<JobContext>, was_cut_off: bool) -> Result<(), ApiError> {
    let (mut expired, mut result) = (leases::appointments(&node.store).await?, Ok(()));
    expired.retain(|(_, appointment)| has_expired(node, appointment));
    if was_cut_off && !expired.is_empty() {
        sleep(OUTAGE_DELAY).await;
    }
    for (id, _) in expired {
        result = declare(node, &id).await.and(result);
    }
    result
}

fn has_expired(node: &JobContext, appointment: &Appointment) -> bool {
    let own = appointment.witness.as_ref().filter(|(name, _)| *name == node.name);
    own.is_some_and(|(_, term)| with(node, |witness, now_ms| witness.has_expired(*term, now_ms)))
}

async fn declare(node: &Arc<JobContext>, id: &JobId) -> Result<(), ApiError> {
    let basis = Basis::read(&node.store, id).await?;
    let is_lost = basis.appointment().is_some_and(|appointment| has_expired(node, appointment));
    let Some(job) = basis.records.claim().filter(|_| is_lost).cloned() else { return Ok(()) };
    basis.declare_lost(&node.store).await?;
    tracing::warn!(job = %id, name = job.name, node = job.owner.node, "the job is lost, because its lease has expired");
    node.events.emit(api::Event::of_job("lost", &job.owner.node, &job.name, id.as_str()).with("witness", &node.name));
    task::spawn(replace(Arc::clone(node), job));
    Ok(())
}

async fn replace(node: Arc<JobContext>, job: JobRecord) {
    for _ in 0..ATTEMPTS_MAX {
        match failover::retry(&node, &job).await {
            Ok(()) => return,
            Err(error) => {
                tracing::warn!(job = %job.id, name = job.name, reason = error.full_message(), "can't fail over yet");
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Reads the clock under the lock, so that the witness never sees it go backwards.
fn with<T>(node: &JobContext, call: impl FnOnce(&mut Witness<String>, u64) -> T) -> T {
    let mut witness = node.witness.lock();
    call(&mut witness, now_ms())
}
