//! Refuses `--failover auto` for a job that could never fail over. It needs the job's volumes, so
//! [`JobDefinition::check`] can't do it.

use api::{ApiError, ErrorKind, JobDefinition, JobStorage};
use daemon_node::node::Node;
use daemon_node::node::registry::LocalJob;
use daemon_node::timing::TIMING;

/// The least time from the expiry of a lease until another node opens the standby copy.
const DELAY_MS: u64 = 3000;

/// The least time from the failure of a node until another one opens the standby copy.
pub(crate) fn outage_ms() -> u64 {
    TIMING.lease.expiry_ms() + DELAY_MS
}

/// Checks the options of a command.
///
/// # Errors
/// [`ErrorKind::Invalid`] if a volume is not on shared storage, and no other node would have an acceptable copy.
pub(crate) fn check(name: &str, node: &str, definition: &JobDefinition, storage: &JobStorage) -> Result<(), ApiError> {
    let Some((cause, options)) = lack(node, definition, storage) else { return Ok(()) };
    Err(ApiError::new(ErrorKind::Invalid, format!("job {name} can't fail over automatically: {cause}"))
        .hint(format!("use {options}; or --failover manual")))
}

/// The cause for which [`check`] would refuse a job that runs already, with the commands that remove it.
pub fn problem(name: &str, node: &str, definition: &JobDefinition, storage: &JobStorage) -> Option<ApiError> {
    let (cause, options) = lack(node, definition, storage)?;
    let hint = format!("migd update {options} {name}; or: migd update --failover manual {name}");
    Some(ApiError::new(ErrorKind::Invalid, cause).hint(hint))
}

/// As [`problem`], for a job whose sockets have stayed on another node.
pub(crate) fn home_sockets(node: &Node, job: &LocalJob) -> Option<ApiError> {
    let (name, home) = (&job.file.spec.name, node.job_cache.get(job.id())?.home?);
    let cause = format!("its sockets are on node {home}, whose failure its lease doesn't cover");
    Some(ApiError::new(ErrorKind::Invalid, cause).hint(format!("reunite it with them: migd move {name} {home}")))
}

/// Why no other node would have the job's files, and the options that change that.
fn lack(node: &str, definition: &JobDefinition, storage: &JobStorage) -> Option<(String, String)> {
    if definition.failover.is_manual() {
        return None;
    }
    let local = storage.binds().find(|(_, bind)| bind.shared_with.is_empty());
    if let Some((_, bind)) = local.filter(|_| definition.standby.is_none()) {
        return Some((format!("no other node has {bind}"), "--standby auto".to_owned()));
    }
    let volume = storage.volumes().find(|volume| volume.shared_with.is_empty())?;
    let interval_ms = definition.standby.clone().unwrap_or_default().interval_ms;
    let least_s = interval_ms.saturating_add(outage_ms()).div_ceil(1000);
    let enough = format!("--allow-stale {}m", (least_s * 2).div_ceil(60));
    let volume = volume.name();
    Some(match (&definition.standby, definition.storage.allow_stale_ms) {
        (None, allowed_ms) => (
            format!("volume {volume} is only on node {node}"),
            if allowed_ms.is_some() { "--standby auto".to_owned() } else { format!("--standby auto {enough}") },
        ),
        (_, None) => (format!("that loses the latest changes of volume {volume} on node {node}"), enough),
        (_, Some(allowed_ms)) if allowed_ms / 1000 < least_s => {
            (format!("its standby copy may be {least_s} s old by then, which --allow-stale doesn't allow"), enough)
        }
        _ => return None,
    })
}
