//! Feeds the balancer with each measurement, and begins the migrations that it decides on.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use api::{BalanceMode, BalanceSetting, Event, MigrationOptions};
use balance::balancer::cost::Limits;
use balance::balancer::{Observed, Peer, Plan, Rejection, Rules, Surroundings};
use balance::placement::Violation;
use daemon_cluster::load::context::Sample;
use daemon_cluster::load::gossip::{self, KnownLoad};
use daemon_cluster::placement::eligibility::Eligibility;
use daemon_node::node::registry::Phase;
use daemon_node::obstacles;
use daemon_node::peer::protocol::placement::Refusal;
use daemon_node::task::{self, boxed};

use super::context::BalancerContext;
use super::state::Shared;
use super::transfer;
use crate::migration::trail;

/// The downtime limit of a migration that is not urgent, unless the setting or the node's configuration has one.
const MAX_DOWNTIME: Duration = Duration::from_secs(1);
/// In a dry run nothing moves, so the same decisions would be made in every period. They are recorded this seldom.
const DRY_RUN_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the balancer.
#[boxed]
pub async fn run(node: Arc<BalancerContext>) -> ! {
    let mut samples = node.load.samples();
    let mut next_dry_run = Duration::ZERO;
    loop {
        samples.changed().await.expect("`node` has the sender");
        let Some(sample) = samples.borrow_and_update().clone() else { continue };
        let mut shared = node.balancer.lock();
        observe(&node, &mut shared, &sample);
        let (setting, asked_at) = match &shared.pass {
            Some(pass) => (pass.setting, Some(pass.begun)),
            None => (shared.setting, None),
        };
        let mut rules = rules(&node, &setting);
        rules.asked_at = asked_at;
        let policy = rules.policy;
        rules.policy = policy.filter(|_| setting.mode == BalanceMode::On);
        for planned in plan(&node, &shared, &rules).moves {
            shared.balancer.begin(&planned);
            shared.in_progress += 1;
            let options = options(&node, &setting, planned.request.motive.is_urgent());
            task::spawn(transfer::carry_out(Arc::clone(&node), planned, options));
        }
        if setting.mode != BalanceMode::DryRun {
            next_dry_run = Duration::ZERO;
        } else if node.balancer.now() >= next_dry_run {
            (rules.policy, rules.is_preview) = (policy, true);
            for planned in plan(&node, &shared, &rules).moves {
                let decision = transfer::describe(&node, &planned);
                tracing::info!(job = decision.job, to = decision.to, reason = decision.reason, "would move a job");
                shared.record(decision);
                next_dry_run = node.balancer.now() + DRY_RUN_INTERVAL;
            }
        }
    }
}

fn observe(node: &BalancerContext, shared: &mut Shared, sample: &Sample) {
    let jobs = node.jobs.all();
    let (mut observed, mut is_receiving) = (Vec::new(), false);
    for job in &jobs {
        match (job.status().phase, sample.jobs.get(&job.id())) {
            (Phase::Running | Phase::Moving { .. }, Some(measured)) => {
                let storage = job.storage();
                let has_files = storage.ship || storage.volumes().next().is_some();
                let is_leaving = job.destination().is_some();
                observed.push(Observed { id: job.file.spec.id.as_str(), load: measured.load, is_leaving, has_files });
            }
            (phase, _) => is_receiving |= phase == Phase::Receiving,
        }
    }
    let trail_of = |id: &str| super::local_job(node, id).map(|job| trail::read(&job, &node.name)).unwrap_or_default();
    shared.balancer.observe(node.balancer.now(), &sample.node, &observed, is_receiving, trail_of);
    let reason = shared.balancer.reclaimed();
    match (node.load.gossip.is_reclaimed(), reason) {
        (false, Some(reason)) => {
            tracing::info!(reason, "the lent node is reclaimed; its guests leave");
            node.events.emit(Event::of_node("reclaim", &node.name).with("reason", reason));
        }
        (true, None) => {
            tracing::info!("the node takes guests again");
            node.events.emit(Event::of_node("idle", &node.name));
        }
        _ => {}
    }
    node.load.gossip.set_reclaimed(reason.is_some());
}

/// The balancer's plan under these rules.
pub(crate) fn plan(node: &BalancerContext, shared: &Shared, rules: &Rules) -> Plan {
    shared.balancer.plan(rules, &Cluster { node, known: OnceCell::new(), eligibility: OnceCell::new() })
}

/// The rules under a setting, as if a dry run were real.
pub(crate) fn rules(node: &BalancerContext, setting: &BalanceSetting) -> Rules {
    let limits = |is_urgent| {
        let resolved = node.migrations.limits(&options(node, setting, is_urgent));
        Limits {
            max_downtime: resolved.max_downtime,
            bandwidth: resolved.bandwidth,
            forces_convergence: resolved.throttle || resolved.post_copy,
        }
    };
    let mut rules =
        Rules { policy: (setting.mode != BalanceMode::Off).then_some(setting.policy), ..Default::default() };
    (rules.urgent_limits, rules.limits) = (limits(true), limits(false));
    rules
}

/// The options of a migration under a setting. It throttles or post-copies a job only if the setting asks for that.
pub(crate) fn options(node: &BalancerContext, setting: &BalanceSetting, is_urgent: bool) -> MigrationOptions {
    let mut options = MigrationOptions { limits: setting.limits, ..Default::default() };
    options.limits.throttle.get_or_insert(false);
    options.limits.post_copy.get_or_insert(false);
    if !is_urgent && node.migrations.limits(&options).max_downtime.is_none() {
        options.limits.max_downtime.get_or_insert(MAX_DOWNTIME);
    }
    options
}

/// This node's view of the others. It is assembled only if a job should leave.
struct Cluster<'a> {
    node: &'a BalancerContext,
    known: OnceCell<Vec<KnownLoad>>,
    eligibility: OnceCell<Eligibility<'a>>,
}

impl Cluster<'_> {
    fn known(&self) -> &[KnownLoad] {
        self.known.get_or_init(|| gossip::known(&self.node.load))
    }
}

impl Surroundings for Cluster<'_> {
    fn node_count(&self) -> usize {
        self.known().len()
    }

    fn peers(&self, first: usize) -> impl Iterator<Item = Peer<'_>> {
        let (before, after) = self.known().split_at(first);
        after.iter().chain(before).map(|KnownLoad { name, age, load }| Peer { name, age: *age, load })
    }

    fn standby(&self, job: &str) -> Option<String> {
        super::local_job(self.node, job).ok()?.standby().as_ref()?.node.clone()
    }

    fn permits(&self, job: &str, node: &str) -> Result<(), String> {
        let job = super::local_job(self.node, job).map_err(|_| "it has left")?;
        if job.is_busy() {
            return Err("it is being stopped or updated".to_owned());
        }
        if self.node.migrations.storage.volumes.has_writers(job.id().as_str()) {
            return Err("files are being copied into it".to_owned());
        }
        let eligibility = self.eligibility.get_or_init(|| Eligibility::new(&self.node.placement));
        eligibility.may_go(&job, node).map_err(|refusal| match refusal {
            Refusal::Drained => format!("node {node} is drained"),
            Refusal::Down => format!("node {node} does not respond"),
            Refusal::Reclaimed => format!("node {node} {}", Rejection::Reclaimed),
            Refusal::NoKernelTcp(cause) => obstacles::no_kernel_tcp(node, &cause).message,
            Refusal::Constraint(violation) => {
                let concerned = if violation == Violation::Pinned { &self.node.name } else { node };
                obstacles::of_violation(&job.file.spec.name, concerned, &violation, true).message
            }
        })
    }
}
