//! Refuses `--failover auto` for a job that could never fail over. It needs the job's volumes, so
//! [`JobDefinition::check`] can't do it.

use api::{ApiError, ErrorKind, JobDefinition, JobStorage};
use daemon_node::timing::TIMING;

/// The least time from the expiry of a lease until another node opens the standby copy.
const DELAY_MS: u64 = 3000;

/// # Errors
/// [`ErrorKind::Invalid`] if a volume is not on shared storage, and no other node would have an acceptable copy.
pub fn check(name: &str, node: &str, definition: &JobDefinition, storage: &JobStorage) -> Result<(), ApiError> {
    let local = storage.binds().find(|(_, bind)| bind.shared_with.is_empty());
    if let Some((_, bind)) = local.filter(|_| !definition.failover.is_manual() && definition.standby.is_none()) {
        let message = format!("job {name} can't fail over automatically: no other node has {bind}");
        return Err(ApiError::new(ErrorKind::Invalid, message).hint("use --standby auto; or --failover manual"));
    }
    let copied = storage.volumes().find(|volume| volume.shared_with.is_empty());
    let Some(volume) = copied.filter(|_| !definition.failover.is_manual()) else { return Ok(()) };
    let interval_ms = definition.standby.clone().unwrap_or_default().interval_ms;
    let least_s = interval_ms.saturating_add(TIMING.lease.expiry_ms() + DELAY_MS).div_ceil(1000);
    let enough = format!("--allow-stale {}m", (least_s * 2).div_ceil(60));
    let volume = volume.name();
    let (cause, options) = match (&definition.standby, definition.storage.allow_stale_ms) {
        (None, allowed_ms) => (
            format!("volume {volume} is only on node {node}"),
            if allowed_ms.is_some() { "--standby auto".to_owned() } else { format!("--standby auto {enough}") },
        ),
        (_, None) => (format!("that loses the latest changes of volume {volume} on node {node}"), enough),
        (_, Some(allowed_ms)) if allowed_ms / 1000 < least_s => {
            (format!("its standby copy may be {least_s} s old by then, which --allow-stale doesn't allow"), enough)
        }
        _ => return Ok(()),
    };
    Err(ApiError::new(ErrorKind::Invalid, format!("job {name} can't fail over automatically: {cause}"))
        .hint(format!("use {options}; or --failover manual")))
}
