//! Serves the requests about upgrades on the control thread.

use std::time::Duration;

use api::upgrade::{UpgradeOptions, UpgradeStatus};
use api::{ApiError, ErrorKind, ShimState};
use tokio::sync::oneshot;

use crate::Shared;
use crate::commands::{Command, CommandSender, UpgradeStart};

/// How long a request waits for a change of the status. The daemon's timeout is longer.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn begin(
    shared: &Shared,
    commands: &CommandSender,
    options: UpgradeOptions,
) -> Result<UpgradeStatus, ApiError> {
    let (name, node) = (&shared.file.spec.name, &shared.file.node.name);
    if let ShimState::Moving { to } = shared.status().state {
        return Err(conflict(format!("job {name} is migrating to node {to}")).hint("try again after the migration"));
    }
    let (reply, response) = oneshot::channel();
    let runtime = tokio::runtime::Handle::current();
    let start = UpgradeStart { options, runtime, commands: commands.clone(), reply };
    commands.send(Command::Upgrade(Box::new(start)));
    // If the main thread is slow, as at the start of a migration, dropping the receiver withdraws the request.
    match tokio::time::timeout(FOLLOW_TIMEOUT * 3, response).await {
        Ok(Ok(begun)) => begun,
        Ok(Err(_)) => Err(conflict(format!("job {name} does not run on node {node}"))),
        Err(_) => Err(conflict(format!("job {name} is busy, and may be migrating")).hint("try again")),
    }
}

/// Waits a moment for the status to differ from the one that the client has `seen`.
pub async fn follow(shared: &Shared, seen: &UpgradeStatus) -> Result<UpgradeStatus, ApiError> {
    let (name, mut status) = (&shared.file.spec.name, shared.upgrades.status.subscribe());
    let _ = tokio::time::timeout(FOLLOW_TIMEOUT, status.wait_for(|now| now.as_ref() != Some(seen))).await;
    let now = status.borrow().clone().filter(|now| now.begun_ms == seen.begun_ms);
    now.ok_or_else(|| {
        conflict(format!("the outcome of the upgrade of job {name} is unknown: it has migrated or restarted since"))
            .hint(format!("`migd inspect {name}` shows its command"))
    })
}

fn conflict(message: String) -> ApiError {
    ApiError::new(ErrorKind::Conflict, message)
}
