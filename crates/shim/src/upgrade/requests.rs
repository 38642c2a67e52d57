//! Serves an [`UpgradeRequest`] on the control thread.

use std::sync::Arc;
use std::time::Duration;

use api::upgrade::{UpgradeRequest, UpgradeStatus};
use api::{ApiError, ErrorKind, ShimState};
use tokio::sync::oneshot;

use crate::Shared;
use crate::commands::{Command, CommandSender, UpgradeStart};

/// How long a request waits for a change of the status. The daemon's timeout is longer.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the response to a request.
pub async fn serve(
    shared: &Arc<Shared>,
    commands: &CommandSender,
    request: UpgradeRequest,
) -> Result<UpgradeStatus, ApiError> {
    let (name, node) = (&shared.file.spec.name, &shared.file.node.name);
    let conflict = |message| ApiError::new(ErrorKind::Conflict, message);
    let mut status = shared.upgrades.status.subscribe();
    match request {
        UpgradeRequest::BeginUpgrade(options) => {
            if let ShimState::Moving { to } = shared.status().state {
                return Err(
                    conflict(format!("job {name} is migrating to node {to}")).hint("try again after the migration")
                );
            }
            let (reply, response) = oneshot::channel();
            let runtime = tokio::runtime::Handle::current();
            let start = UpgradeStart { options: *options, runtime, commands: commands.clone(), reply };
            commands.send(Command::Upgrade(Box::new(start)));
            // If the main thread is slow, as at the start of a migration, dropping the receiver withdraws the request.
            match tokio::time::timeout(FOLLOW_TIMEOUT * 3, response).await {
                Ok(Ok(begun)) => begun,
                Ok(Err(_)) => Err(conflict(format!("job {name} does not run on node {node}"))),
                Err(_) => Err(conflict(format!("job {name} is busy, and may be migrating")).hint("try again")),
            }
        }
        UpgradeRequest::FollowUpgrade(seen) => {
            let _ = tokio::time::timeout(FOLLOW_TIMEOUT, status.wait_for(|now| now.as_ref() != Some(&seen))).await;
            let now = status.borrow().clone().filter(|now| now.begun_ms == seen.begun_ms);
            now.ok_or_else(|| {
                conflict(format!(
                    "the outcome of the upgrade of job {name} is unknown: it has migrated or restarted since"
                ))
                .hint(format!("`migd inspect {name}` shows its command"))
            })
        }
    }
}
