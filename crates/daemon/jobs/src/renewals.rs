//! Renews all leases of a node with one request to each witness, so that the traffic doesn't grow with its jobs.
//!
//! The requests leave at multiples of the renewal interval. A job's [`Keeper`](crate::run::lease::Keeper) asks for the next
//! one, and a term for which no keeper asks is left to expire.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon_node::node::Node;
use daemon_node::peer::{PeerError, request};
use daemon_node::release::Feature;
use daemon_node::task;
use daemon_node::timing::TIMING;
use lifecycle::lease::Term;
use nix::libc::CLOCK_BOOTTIME;
use parking_lot::Mutex;
use sys::process::clock_ns;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long a witness may take to respond.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The time on the clock of leases, which a node's daemon shares with its shims.
pub fn now_ms() -> u64 {
    clock_ns(CLOCK_BOOTTIME).unsigned_abs() / 1_000_000
}

type Batch = Vec<(Term, oneshot::Sender<u64>)>;

/// The terms that wait for the next request to each witness.
#[derive(Default)]
pub struct Renewals(Arc<Mutex<HashMap<SocketAddr, Batch>>>);

impl Renewals {
    /// Adds a term to the next request. If the witness grants it, the result is the time before that request was sent.
    pub(crate) fn ask(&self, node: &Arc<Node>, witness: SocketAddr, term: Term) -> oneshot::Receiver<u64> {
        let (granted, response) = oneshot::channel();
        let mut batches = self.0.lock();
        let batch = batches.entry(witness).or_default();
        if batch.is_empty() {
            let (node, batches) = (Arc::clone(node), Arc::clone(&self.0));
            task::spawn(async move {
                let interval_ms = TIMING.lease.renew_ms();
                sleep(Duration::from_millis(interval_ms - now_ms() % interval_ms)).await;
                let batch = batches.lock().remove(&witness).unwrap_or_default();
                if let Ok(Err(error)) = timeout(RESPONSE_TIMEOUT, send(node, witness, batch)).await {
                    tracing::debug!(%witness, %error, "can't renew leases");
                }
            });
        }
        batch.push((term, granted));
        response
    }
}

async fn send(node: Arc<Node>, witness: SocketAddr, mut batch: Batch) -> Result<(), PeerError> {
    batch.retain(|(_, granted)| !granted.is_closed());
    let (asked_ms, from) = (now_ms(), node.name.clone());
    // A keeper that is gone needs no response.
    if node.peers.supports(witness, Feature::RenewAll).await? {
        let terms = batch.iter().map(|(term, _)| *term).collect();
        let grants = node.peers.request(witness, request::RenewAll { from, terms }).await?;
        for ((_, granted), _) in batch.into_iter().zip(grants).filter(|(_, is_granted)| *is_granted) {
            let _ = granted.send(asked_ms);
        }
    } else {
        let requests = batch.into_iter().map(|(term, granted)| {
            let (node, from) = (Arc::clone(&node), from.clone());
            async move {
                if let Ok(true) = node.peers.request(witness, request::Renew { from, term }).await {
                    let _ = granted.send(asked_ms);
                }
            }
        });
        JoinSet::from_iter(requests).join_all().await;
    }
    Ok(())
}
