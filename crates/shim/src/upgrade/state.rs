//! The state of the job's upgrades that the shim's threads share.

use std::sync::atomic::{AtomicUsize, Ordering};

use api::upgrade::{UpgradeStage, UpgradeStatus};
use api::{ApiError, ErrorKind, Obstacle};
use tokio::sync::watch;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct Upgrades {
    /// The status of the latest upgrade.
    pub(super) status: watch::Sender<Option<UpgradeStatus>>,
    /// The number of descriptors in the job's store.
    pub(crate) stored: AtomicUsize,
    /// See [`api::ShimStatus::has_notified`].
    pub has_notified: watch::Sender<Option<bool>>,
}

impl Upgrades {
    /// Whether an upgrade is under way.
    pub fn is_active(&self) -> bool {
        self.status.borrow().as_ref().is_some_and(|status| status.stage != UpgradeStage::Finished)
    }

    /// Ends an upgrade that is under way, because the job has exited.
    pub fn abandon(&self, job: &str) {
        self.status.send_modify(|status| {
            if let Some(status) = status.as_mut().filter(|status| status.stage != UpgradeStage::Finished) {
                status.stage = UpgradeStage::Finished;
                status
                    .error
                    .get_or_insert(ApiError::new(ErrorKind::Conflict, format!("job {job} has exited meanwhile")));
            }
        });
    }

    /// The reason why the job can't migrate now, if there is one.
    pub fn obstacle(&self) -> Option<Obstacle> {
        if self.is_active() {
            let remedy = "repeat the command when the upgrade has finished".to_owned();
            return Some(
                Obstacle::new("upgrading", "it is being upgraded or restarted").transient(true).remedy(remedy),
            );
        }
        let count = Some(self.stored.load(Ordering::Relaxed)).filter(|count| *count > 0)?;
        let remedy =
            "have the program store descriptors only on its stop signal, and send FDSTOREREMOVE=1 after its start";
        let message = format!("it keeps {count} descriptors in its descriptor store, which can't be migrated");
        Some(Obstacle::new("descriptor_store", message).remedy(remedy.to_owned()))
    }
}
