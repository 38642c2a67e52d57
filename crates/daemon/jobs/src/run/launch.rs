//! `migd run`: chooses a new job's node, completes its definition, and hands it to a new driver.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, JobDefinition, JobView, RunRequest, TcpEngine, User};
use cluster_addr::JobId;
use daemon_cluster::placement::admission;
use daemon_cluster::placement::search::{self, Search};
use daemon_node::ids;
use daemon_node::node::description::{Description, StartOptions};
use daemon_node::node::registry::{Phase, Registry};
use daemon_node::node::{Node, locate};
use daemon_node::peer::request;
use daemon_node::store::manifests::Records;
use daemon_node::store::restart_record;
use daemon_node::task::boxed;
use daemon_storage::binds::classify;
use lifecycle::{Machine, Request};

use super::driver::Driver;
use super::{containers, prerequisites, users};
use crate::context::JobContext;
use crate::recovery::{receipts, tombstones};

/// Maximum number of nodes on which `--node best` tries to start a job.
const ATTEMPTS_MAX: usize = 3;
/// How long a shim may take to start the program.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a job on this node, the requested one or the best one, and waits until its program has been executed.
///
/// # Errors
/// Why the job did not start. Nothing is left behind.
#[boxed]
pub async fn run(node: &Arc<JobContext>, mut definition: JobDefinition) -> Result<JobView, ApiError> {
    definition.imply_restart_policy();
    let starts_elsewhere = definition.request.node.as_ref().is_some_and(|name| *name != node.name);
    classify::on_client_node(node, &mut definition.storage, starts_elsewhere);
    definition.check().map_err(|problem| ApiError::new(ErrorKind::Invalid, problem))?;
    if !definition.added.is_empty() {
        return Err(ApiError::new(ErrorKind::Invalid, "a new job has one container; add the others when it runs"));
    }
    (definition.own_volumes, definition.replaces) = (Vec::new(), None);
    match definition.request.node.take() {
        Some(name) if search::means_best(&node.placement, &name) => Box::pin(run_on_best(node, definition)).await,
        Some(name) => run_on(node, &name, definition).await,
        None => run_here(node, definition, StartOptions::default()).await,
    }
}

/// A search for the nodes that may start a job, among those for which `is_allowed` holds.
pub async fn search(node: &Arc<JobContext>, definition: &JobDefinition, is_allowed: impl Fn(&str) -> bool) -> Search {
    Search::new(&node.placement, admission::applicant(definition), false, is_allowed).await
}

async fn run_on_best(node: &Arc<JobContext>, definition: JobDefinition) -> Result<JobView, ApiError> {
    node.store.cluster()?;
    let mut search = search(node, &definition, |_| true).await;
    let mut first_error = None;
    for _ in 0..ATTEMPTS_MAX {
        let Some(choice) = search.reserve_next().await else { break };
        match run_on(node, &choice.name, definition.clone()).await {
            // The node may just have been drained, or have got a job that excludes this one.
            Err(error) if error.kind == ErrorKind::Conflict => first_error = first_error.or(Some(error)),
            result => return result,
        }
    }
    Err(first_error.unwrap_or_else(|| search.into_error()))
}

/// As [`run`], on node `name`.
///
/// # Errors
/// As [`run`].
pub(crate) async fn run_on(node: &Arc<JobContext>, name: &str, definition: JobDefinition) -> Result<JobView, ApiError> {
    if name == node.name {
        return run_here(node, definition, StartOptions::default()).await;
    }
    let peer = node.members.find(name).await?.peer;
    Ok(node.peers.request_without_timeout(peer, request::Run(Box::new(definition), None)).await?)
}

/// Starts a job on this node, whichever its definition names.
///
/// # Errors
/// As [`run`].
#[boxed]
pub async fn run_here(
    node: &Arc<JobContext>,
    mut definition: JobDefinition,
    mut options: StartOptions,
) -> Result<JobView, ApiError> {
    let invalid = |problem: String| ApiError::new(ErrorKind::Invalid, problem);
    definition.check().map_err(invalid)?;
    if definition.replaces.is_none() && options.former.is_none() {
        check_standby(node, &definition).await?;
    }
    if definition.replaces.is_some() && !definition.failover.is_manual() {
        prerequisites::check(&node.name, &definition).await?;
    }
    let id = ids::new_job().map_err(|error| ApiError::internal(format!("no entropy: {error}")))?;
    let request = &mut definition.request;
    if let Some(lost) = request.in_place_of.take() {
        definition.replaces = Some(lost.parse().map_err(invalid)?);
    }
    // A job that continues another one keeps its engine.
    let is_new = definition.replaces.is_none() && options.former.is_none();
    if is_new && node.tcp != TcpEngine::default() {
        definition.tcp.get_or_insert(node.tcp);
    }
    if is_new && definition.storage.image.is_some() {
        definition.seccomp = definition.seccomp.take().or_else(|| node.seccomp.clone());
        containers::definition::add_dev(&mut definition.storage.mounts);
    }
    let image = definition.storage.image.as_ref().map(containers::definition::short_name);
    let program = image.or(request.argv.first().map(String::as_str)).unwrap_or_default();
    node.refuse_to_run(request.name.as_deref().unwrap_or(program), &request.isolation.limits)?;
    let default_name = derive_name(program, &id);
    let name = request.name.get_or_insert(default_name).clone();
    request.node = None;
    let container = match image {
        Some(_) => Some(containers::definition::derive(node, &mut definition).await?),
        None => None,
    };
    // The store may have hidden what is derived.
    let hostname = definition.hostname().unwrap_or(&name).to_owned();
    for added in &mut definition.added {
        containers::definition::derive_added(node, &mut added.definition, &hostname).await?;
        added.definition.storage.mounts.clear();
    }
    let (has_first, request) = (definition.has_first(), &mut definition.request);
    if has_first && request.argv.first().is_none_or(String::is_empty) {
        return Err(invalid("there is no program to run".to_owned()));
    }
    if !Path::new(&request.cwd).is_absolute() {
        return Err(invalid(format!("the working directory {:?} is not an absolute path", request.cwd)));
    }
    options.user = match &container {
        Some(container) => Some(container.user.clone()),
        None => find_user(node, request).await?,
    };
    restart_record::encode(&definition)?;
    let (replaces, definition) = (definition.replaces, Some(Arc::new(definition)));
    let description = Description { id, name, definition, file: None, storage: Arc::default(), last_exit: None };
    let driver = Driver::new(node, Machine::create(description));
    let started = driver.handle().request(Request::Start(options), "started");
    driver.spawn()?;
    let job = await_start(&node.jobs, id, started).await?;
    if let Err(error) = supersede_lost(node, &job.name, replaces).await {
        tracing::warn!(job = %job.id, %error, "can't record yet that the job replaces a lost one");
    }
    Ok(job)
}

/// Refuses a standby node that doesn't exist.
///
/// # Errors
/// As [`Members::find`](daemon_node::node::members::Members::find).
pub(crate) async fn check_standby(node: &Node, definition: &JobDefinition) -> Result<(), ApiError> {
    let Some(name) = definition.standby.as_ref().and_then(|standby| standby.node.as_ref()) else { return Ok(()) };
    node.members.find(name).await.map(drop)
}

/// Waits for the reply to a request that starts a job, and returns the new run.
///
/// # Errors
/// Why the job did not start.
pub(crate) async fn await_start<T>(
    jobs: &Registry,
    id: JobId,
    reply: impl Future<Output = Result<T, ApiError>>,
) -> Result<JobView, ApiError> {
    let has_started = |phase: &Phase| *phase != Phase::Starting;
    // Volumes may take any time to arrive, so only the shim has a limit.
    let stuck = async {
        loop {
            tokio::time::sleep(START_TIMEOUT / 10).await;
            if let Some(job) = jobs.get(id)
                && job.wait(START_TIMEOUT, has_started).await.is_none()
            {
                let message = format!("job {} did not start within {} s", job.label(), START_TIMEOUT.as_secs());
                let hint = format!(
                    "see {}; `migd ps` shows whether the job is still starting",
                    job.paths.shim_log().display()
                );
                return ApiError::new(ErrorKind::Unavailable, message).hint(hint);
            }
        }
    };
    tokio::select! {
        reply = reply => drop(reply?),
        error = stuck => return Err(error),
    }
    let job = locate::local(jobs, id)?;
    job.wait(START_TIMEOUT, has_started).await;
    let message = || format!("job {} moved to another node while it was starting", job.label());
    job.view().await.ok_or_else(|| ApiError::new(ErrorKind::Conflict, message()))
}

/// Keeps the lost jobs whose name a new job has taken from being restarted, and removes the one that it `replaces`.
async fn supersede_lost(node: &Node, name: &str, replaces: Option<JobId>) -> Result<(), ApiError> {
    if let Some(lost) = replaces {
        tombstones::bury_replaced(node, &lost).await?;
    }
    let store = &node.store;
    let lost = store.cluster()?.lost_jobs().await.map_err(|error| store.report_error(error))?;
    for lost in lost.iter().filter(|lost| lost.job.name == name) {
        receipts::stop_lost(node, &Records::read(store, &lost.job.id).await?).await?;
    }
    Ok(())
}

/// Looks up the request's user, and adds the variables of its account to the environment.
///
/// # Errors
/// If this node has no such user.
pub(crate) async fn find_user(node: &Node, request: &mut RunRequest) -> Result<Option<User>, ApiError> {
    let Some(text) = request.user.clone() else { return Ok(None) };
    let name = node.name.clone();
    // The lookup can block on a slow name service such as LDAP.
    let found = tokio::task::spawn_blocking(move || users::find(&text, &name)).await;
    let (user, mut account) = found.map_err(ApiError::internal)??;
    account.retain(|(name, _)| !request.env.iter().any(|(set, _)| set == name));
    request.env.extend(account);
    Ok(Some(user))
}

/// The default job name: the program's file name plus four digits of the ID, so that a program can be started twice.
fn derive_name(program: &str, id: &JobId) -> String {
    let file = Path::new(program).file_name().map_or_else(|| "job".into(), |name| name.to_string_lossy());
    let clean: String = file.chars().filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')).collect();
    let clean = clean.trim_start_matches(['-', '_', '.']);
    let clean = if clean.is_empty() { "job" } else { &clean[..clean.len().min(48)] };
    format!("{clean}-{}", &id.as_str()[..4])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_made_from_the_program() {
        let id = JobId::from_entropy([0xab; 12]);
        assert_eq!(derive_name("/usr/bin/redis-server", &id), "redis-server-abab");
        assert_eq!(derive_name("./.hidden prog", &id), "hiddenprog-abab");
        assert_eq!(derive_name("/…", &id), "job-abab");
        assert!(derive_name(&"x".repeat(200), &id).len() <= cluster_addr::cluster::NAME_MAX);
    }
}
