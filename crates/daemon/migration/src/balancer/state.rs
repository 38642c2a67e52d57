//! The state of this node's balancer. None of it outlasts the daemon.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use api::{BalanceDecision, BalanceSetting, DecisionState};
use balance::balancer::{Balancer, Loan};
use parking_lot::{Mutex, MutexGuard};

/// The number of decisions that are kept for `migd balance status`.
const DECISIONS_MAX: usize = 20;

/// The balancer and what its tasks share.
pub struct BalancerState {
    started: Instant,
    shared: Mutex<Shared>,
}

/// See [`BalancerState::lock`].
pub(crate) struct Shared {
    pub balancer: Balancer,
    /// The cluster's setting, as last read from the store.
    pub setting: BalanceSetting,
    /// The terms on which this node is lent.
    pub loan: Option<Loan>,
    /// The pass of `migd balance once` that is in progress.
    pub pass: Option<Pass>,
    /// The number of decisions that are being carried out.
    pub in_progress: usize,
    /// The recent decisions, the oldest first.
    pub decisions: VecDeque<BalanceDecision>,
}

/// A pass of `migd balance once`.
pub(crate) struct Pass {
    pub setting: BalanceSetting,
    pub begun: Duration,
    /// When the pass began, or last measured or migrated a job.
    pub last_active: Duration,
    /// The decisions that have been carried out.
    pub decisions: Vec<BalanceDecision>,
}

impl BalancerState {
    pub fn new(node_name: &str) -> Self {
        let shared = Shared {
            balancer: Balancer::new(node_name),
            setting: BalanceSetting::default(),
            loan: None,
            pass: None,
            in_progress: 0,
            decisions: VecDeque::new(),
        };
        Self { started: Instant::now(), shared: Mutex::new(shared) }
    }

    /// The time on the balancer's clock.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Shared> {
        // The next observation replaces whatever a panic has left.
        self.shared.lock()
    }
}

impl Shared {
    /// Records a decision. It replaces the record of the job's migration in progress.
    pub(crate) fn record(&mut self, decision: BalanceDecision) {
        self.decisions.retain(|known| known.state != DecisionState::Moving || known.id != decision.id);
        if self.decisions.len() >= DECISIONS_MAX {
            self.decisions.pop_front();
        }
        if let Some(pass) = self.pass.as_mut().filter(|_| decision.state != DecisionState::Moving) {
            pass.decisions.push(decision.clone());
        }
        self.decisions.push_back(decision);
    }
}
