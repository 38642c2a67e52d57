//! Tracks how far the [routes](super::routes) have followed the store.

use cluster_addr::store::Revision;
use tokio::sync::watch;

/// The store revision up to which the routes are current. `None` before the first listing, and during a change.
#[derive(Debug, Default)]
pub(super) struct RouteProgress(watch::Sender<Option<Revision>>);

impl RouteProgress {
    /// Waits until the node routes to the cached jobs, and to those that the store had at `revision`.
    pub(super) async fn reached(&self, revision: Revision) {
        // This can't fail, because `self` is the sender.
        let _ = self.0.subscribe().wait_for(|current| *current >= Some(revision)).await;
    }

    pub(super) fn set(&self, revision: Option<Revision>) {
        self.0.send_replace(revision);
    }
}
