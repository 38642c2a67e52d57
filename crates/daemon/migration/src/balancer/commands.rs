//! Serves `migd balance` and `migd node lend`, and the requests of other nodes' balancers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::{
    ApiError, BalanceDecision, BalanceMode, BalanceReport, BalanceSetting, Cpus, DecisionState, ErrorKind, Event,
    NodeBalance, PolicyName, RequestedLimits, StayingJob,
};
use balance::balancer::trail::FIRST_RESIDENCE;
use balance::balancer::{Loan, Plan};
use balance::load::PERIOD;
use cluster_addr::NodeRecord;
use cluster_addr::store::StoreError;
use daemon_node::node::Node;
use daemon_node::peer::PeerStream;
use daemon_node::peer::request::{self, BalancerRequest};
use daemon_node::task::boxed;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::context::BalancerContext;
use super::state::{BalancerState, Pass};
use super::{driver, records, transfer};

/// A pass ends on a node that has had nothing to do for this long. The load of new jobs is known by then.
const QUIET: Duration = Duration::from_secs(5);
/// The most nodes that are asked for their status at a time.
const STATUS_CONCURRENCY: usize = 64;
/// The most staying jobs that a node reports.
const STAYING_MAX: usize = 100;

#[boxed]
pub async fn set(node: &Node, setting: &BalanceSetting) -> Result<(), ApiError> {
    node.store.cluster()?;
    records::set_setting(&*node.store.client(), setting).await.map_err(|error| node.store.report_error(error.into()))
}

/// Collects the recent decisions of all nodes.
#[boxed]
pub async fn report(node: &Arc<BalancerContext>) -> Result<BalanceReport, ApiError> {
    node.store.cluster()?;
    let stored = records::setting(&*node.store.client()).await;
    let setting = stored.as_ref().copied().unwrap_or_else(|_| node.balancer.lock().setting);
    let mut report = ask_all(node, setting, None).await;
    report.warnings.extend(stored.err().map(|error| format!("the setting may be outdated: {error}")));
    Ok(report)
}

/// Runs a pass on all nodes, and collects its decisions.
#[boxed]
pub async fn balance_once(
    node: &Arc<BalancerContext>,
    policy: Option<PolicyName>,
    limits: RequestedLimits,
    dry_run: bool,
) -> Result<BalanceReport, ApiError> {
    node.store.cluster()?;
    let stored = records::setting(&*node.store.client()).await;
    let mut setting = stored.map_err(|error| node.store.report_error(error.into()))?;
    setting.mode = if dry_run { BalanceMode::DryRun } else { BalanceMode::On };
    (setting.policy, setting.limits) = (policy.unwrap_or(setting.policy), overlay(limits, &setting.limits));
    Ok(ask_all(node, setting, Some(setting)).await)
}

/// Sets or removes the terms on which the node with this name is lent, and returns whether it was lent before.
#[boxed]
pub async fn lend(node: &Node, name: &str, loan: Option<Loan>) -> Result<bool, ApiError> {
    node.store.cluster()?;
    let (store, failed) = (node.store.client(), |error: StoreError| node.store.report_error(error.into()));
    node.members.find(name).await?;
    if loan.is_some_and(|loan| loan.host_cpus == Cpus::ZERO || loan.host_memory_bytes == Some(0)) {
        return Err(ApiError::new(ErrorKind::Invalid, format!("node {name} would never take a guest"))
            .hint(format!("to keep all jobs off it: migd drain {name}")));
    }
    let was_lent = records::is_lent(&*store, name).await.map_err(failed)?;
    records::set_loan(&*store, name, loan.as_ref()).await.map_err(failed)?;
    if was_lent != loan.is_some() {
        node.events.emit(Event::of_node(if was_lent { "unlend" } else { "lend" }, name));
    }
    Ok(was_lent)
}

/// Responds to another node's request.
///
/// # Errors
/// If the stream fails.
#[boxed]
pub async fn serve_peer(
    node: &Arc<BalancerContext>,
    stream: &mut PeerStream,
    request: BalancerRequest,
) -> io::Result<()> {
    let now = node.balancer.now();
    match request {
        BalancerRequest::ClaimRoom(claim) => {
            let rejection = node.balancer.lock().balancer.admit(now, &claim).err().map(|it| it.to_string());
            stream.reply::<request::ClaimRoom>(Ok(rejection)).await
        }
        BalancerRequest::ReleaseRoom { id, has_arrived } => {
            node.balancer.lock().balancer.release(now, id.as_str(), has_arrived);
            stream.reply::<request::ReleaseRoom>(Ok(())).await
        }
        BalancerRequest::BalancerStatus => stream.reply::<request::BalancerStatus>(Ok(status(node))).await,
        BalancerRequest::BalanceOnce(setting) => stream.reply::<request::BalanceOnce>(once(node, *setting).await).await,
    }
}

/// Takes the limits that `limits` doesn't set from `base`.
fn overlay(mut limits: RequestedLimits, base: &RequestedLimits) -> RequestedLimits {
    limits.max_downtime = limits.max_downtime.or(base.max_downtime);
    limits.downtime_goal = limits.downtime_goal.or(base.downtime_goal);
    limits.bandwidth = limits.bandwidth.or(base.bandwidth);
    limits.timeout = limits.timeout.or(base.timeout);
    limits.throttle = limits.throttle.or(base.throttle);
    limits.post_copy = limits.post_copy.or(base.post_copy);
    limits.connections = limits.connections.or(base.connections);
    limits
}

/// Collects the status of all nodes, or with `pass` the result of a pass on each.
async fn ask_all(node: &Arc<BalancerContext>, setting: BalanceSetting, pass: Option<BalanceSetting>) -> BalanceReport {
    let mut report = BalanceReport { setting, ..Default::default() };
    // A pass runs on all nodes at once.
    let gate = Arc::new(Semaphore::new(if pass.is_some() { Semaphore::MAX_PERMITS } else { STATUS_CONCURRENCY }));
    let mut asked = JoinSet::new();
    for member in node.members.all() {
        if member.record.name != node.name && member.last_seen.is_some() && !member.is_alive() {
            report.warnings.push(format!("node {} does not respond", member.record.name));
            continue;
        }
        let (node, gate) = (Arc::clone(node), Arc::clone(&gate));
        asked.spawn(async move {
            let _turn = gate.acquire().await;
            let response = ask(&node, &member.record, pass).await;
            response.map_err(|error| format!("node {}: {}", member.record.name, error.message))
        });
    }
    for response in asked.join_all().await {
        match response {
            Ok(balance) => report.nodes.push(balance),
            Err(warning) => report.warnings.push(warning),
        }
    }
    report.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    report.warnings.sort();
    report
}

async fn ask(
    node: &Arc<BalancerContext>,
    other: &NodeRecord,
    pass: Option<BalanceSetting>,
) -> Result<NodeBalance, ApiError> {
    match (other.name == node.name, pass) {
        (true, None) => Ok(status(node)),
        (true, Some(setting)) => once(node, setting).await,
        (false, None) => Ok(node.peers.request(other.peer, request::BalancerStatus).await?),
        (false, Some(setting)) => {
            let request = request::BalanceOnce(Box::new(setting));
            Ok(node.peers.request_without_timeout(other.peer, request).await?)
        }
    }
}

fn status(node: &BalancerContext) -> NodeBalance {
    let (setting, decisions) = {
        let shared = node.balancer.lock();
        (shared.setting, shared.decisions.iter().cloned().collect())
    };
    describe(node, &preview(node, &setting, None), decisions)
}

fn preview(node: &BalancerContext, setting: &BalanceSetting, asked_at: Option<Duration>) -> Plan {
    let mut rules = driver::rules(node, setting);
    (rules.is_preview, rules.asked_at) = (true, asked_at);
    driver::plan(node, &node.balancer.lock(), &rules)
}

fn describe(node: &BalancerContext, plan: &Plan, decisions: Vec<BalanceDecision>) -> NodeBalance {
    let mut balance = NodeBalance { name: node.name.clone(), decisions, ..NodeBalance::default() };
    for (id, stay) in plan.stays.iter().take(STAYING_MAX) {
        let Ok(job) = super::local_job(node, id) else { continue };
        let staying = StayingJob { job: job.file.spec.name.clone(), id: id.clone(), reason: stay.to_string() };
        balance.staying.push(staying);
    }
    balance.staying.sort_by(|one, other| one.job.cmp(&other.job));
    let shared = node.balancer.lock();
    balance.is_overloaded = shared.balancer.is_overloaded();
    balance.is_short_of_memory = shared.balancer.is_short_of_memory();
    (balance.loan, balance.reclaimed) = (shared.loan, shared.balancer.reclaimed().map(str::to_owned));
    balance
}

/// Ends a pass when it is dropped.
struct EndOfPass<'a>(&'a BalancerState);

impl Drop for EndOfPass<'_> {
    fn drop(&mut self) {
        self.0.lock().pass = None;
    }
}

/// Lets the balancer run under `setting` until it has nothing more to do.
async fn once(node: &Arc<BalancerContext>, setting: BalanceSetting) -> Result<NodeBalance, ApiError> {
    if setting.mode != BalanceMode::On {
        return Ok(dry_run(node, &setting).await);
    }
    let begun = node.balancer.now();
    {
        let mut shared = node.balancer.lock();
        if shared.pass.is_some() {
            return Err(ApiError::new(ErrorKind::Conflict, "another `migd balance once` is in progress"));
        }
        shared.pass = Some(Pass { setting, begun, last_active: begun, decisions: Vec::new() });
        shared.balancer.retry_now();
    }
    let _end = EndOfPass(&node.balancer);
    let decisions = loop {
        tokio::time::sleep(PERIOD / 4).await;
        let mut shared = node.balancer.lock();
        // A node without jobs has nothing to wait for.
        let quiet = if node.jobs.any_runs() { QUIET } else { Duration::ZERO };
        if shared.in_progress == 0
            && let Some(pass) = shared.pass.as_mut().filter(|pass| node.balancer.now() >= pass.last_active + quiet)
        {
            break std::mem::take(&mut pass.decisions);
        }
    };
    Ok(describe(node, &preview(node, &setting, Some(begun)), decisions))
}

/// Plans a pass, and checks its migrations against their targets.
async fn dry_run(node: &Arc<BalancerContext>, setting: &BalanceSetting) -> NodeBalance {
    let deadline = node.balancer.now() + QUIET;
    while node.balancer.now() < deadline && has_unmeasured_jobs(node) {
        tokio::time::sleep(PERIOD / 4).await;
    }
    let plan = preview(node, setting, Some(node.balancer.now()));
    let mut decisions = Vec::new();
    for planned in &plan.moves {
        let mut decision = transfer::describe(node, planned);
        let options = driver::options(node, setting, planned.request.motive.is_urgent());
        decision.error = transfer::find_obstacle(node, planned, &options).await;
        if decision.error.is_some() {
            decision.state = DecisionState::Failed;
        }
        decisions.push(decision);
    }
    describe(node, &plan, decisions)
}

/// Whether a job is so new that its load doesn't count yet.
fn has_unmeasured_jobs(node: &BalancerContext) -> bool {
    let shared = node.balancer.lock();
    let is_new = |id: &str| shared.balancer.residence(id).is_none_or(|time| time < FIRST_RESIDENCE + PERIOD / 2);
    node.jobs.all().iter().any(|job| job.ended().is_none() && is_new(job.id().as_str()))
}
