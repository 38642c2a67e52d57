//! Chooses the node of a job's standby copy.

use std::sync::Arc;

use api::{ApiError, CopyStatus, CopyView, ErrorKind, Reply, Standby};
use daemon_node::node::registry::LocalJob;
use daemon_storage::upkeep::survey;
use tokio::task::JoinSet;

use crate::context::JobContext;
use crate::run::launch;

/// The node of the copy. That is the requested node, unless the job runs there.
/// Otherwise the newest copy wins, so the roles swap after a migration, and then the best node for the job. The node
/// that has `failed` and drained ones come last.
///
/// # Errors
/// If no other node is up.
pub async fn choose(
    node: &Arc<JobContext>,
    job: &LocalJob,
    setting: &Standby,
    failed: Option<&str>,
) -> Result<String, ApiError> {
    if let Some(name) = setting.node.as_ref().filter(|name| **name != node.name) {
        return Ok(name.clone());
    }
    let copies = copies(node, job).await;
    let definition = job.handle.description().require_definition("given a standby copy")?;
    let is_other = |name: &str| name != node.name && Some(name) != failed;
    let is_diverged =
        |name: &str| copies.iter().any(|it| it.node == name && it.state == CopyStatus::Diverged && !it.altered);
    for copy in copies.iter().filter(|copy| is_other(&copy.node) && !is_diverged(&copy.node)) {
        if launch::search(node, &definition, |name| name == copy.node).await.plan_next(&Vec::new()).await.is_some() {
            return Ok(copy.node.clone());
        }
    }
    let mut search = launch::search(node, &definition, |name| is_other(name) && !is_diverged(name)).await;
    match search.plan_next(&Vec::new()).await.as_deref().or(copies.first().map(|copy| &*copy.node)).or(failed) {
        Some(name) => Ok(name.to_owned()),
        None => {
            let causes = Vec::from_iter(search.into_obstacles().into_iter().map(|it| format!("; {}", it.message)));
            Err(ApiError::new(ErrorKind::Conflict, format!("no other node takes the job{}", causes.concat()))
                .hint("add a node, or undo a drain: migd undrain NODE"))
        }
    }
}

/// Whether the copy is on a drained node that migd has chosen, and another node would take the job.
pub async fn should_leave(node: &Arc<JobContext>, job: &LocalJob, setting: &Standby, standby: &str) -> bool {
    let is_drained = node.members.member(standby).is_some_and(|member| member.drained);
    let is_free = is_drained && setting.node.as_deref() != Some(standby);
    let Some(definition) = job.definition().filter(|_| is_free) else { return false };
    launch::search(node, &definition, |name| name != node.name).await.plan_next(&Vec::new()).await.is_some()
}

/// What a standby node says about its copies.
pub struct Held {
    /// The time of the oldest; `None` if one is missing, partial or altered.
    pub since_ms: Option<u64>,
    pub is_altered: bool,
}

/// Asks node `standby` for its copies of the job's volumes. `None` if it doesn't tell.
pub async fn held_by(node: &Arc<JobContext>, job: &LocalJob, standby: &str) -> Option<Held> {
    let member = node.members.member(standby).filter(|member| member.is_responsive())?;
    let storage = job.storage();
    let copied = storage.volumes().map(|volume| volume.moved_to(&node.name)).filter(|it| !it.is_current_on(standby));
    let replies = survey::on(&node.storage, &member.record, copied.collect()).await.ok().filter(|it| !it.is_empty())?;
    let copies: Vec<Option<CopyView>> = replies.into_iter().map(|it| Result::from(it).ok()).collect::<Option<_>>()?;
    let since_ms =
        copies.iter().map(|copy| copy.as_ref().filter(|it| it.state == CopyStatus::Stale)?.since_ms).min().flatten();
    Some(Held { since_ms, is_altered: copies.iter().flatten().any(|copy| copy.altered) })
}

/// The old copies of the job's first volume on the nodes that are up, the newest first.
async fn copies(node: &Arc<JobContext>, job: &LocalJob) -> Vec<CopyView> {
    // The job's own record of the volume may date from before its migration.
    let volumes = Vec::from_iter(job.storage().volumes().take(1).map(|volume| volume.moved_to(&node.name)));
    let mut asked = JoinSet::new();
    for member in node.members.all().into_iter().filter(|it| it.is_alive() && it.record.name != node.name) {
        let (node, volumes) = (Arc::clone(&node.storage), volumes.clone());
        asked.spawn(async move { survey::on(&node, &member.record, volumes).await });
    }
    let replies = asked.join_all().await.into_iter().flatten().flatten();
    let mut copies = Vec::from_iter(replies.filter_map(|reply| if let Reply::Ok(copy) = reply { copy } else { None }));
    copies.sort_by_key(|copy| std::cmp::Reverse(copy.since_ms));
    copies
}
