//! Removes former definitions of jobs, and so the values of their environments, from the embedded store's file.

use std::sync::Arc;
use std::time::Duration;

use cluster_addr::records::RESTARTS;
use daemon_node::store::client::Backend;
use daemon_node::store::handle::Store;
use daemon_node::store::manifests::DEFINITIONS;

/// A purge rewrites the file, so one serves all changes of this long.
const PERIOD: Duration = Duration::from_secs(5);

/// Purges the file while this node serves it.
pub async fn run(store: Arc<Store>) -> ! {
    loop {
        tokio::time::sleep(PERIOD).await;
        if let Some(Backend::Local(file)) = store.backend()
            && let Ok(Err(error)) = tokio::task::spawn_blocking(move || file.purge(&[DEFINITIONS, RESTARTS])).await
        {
            tracing::warn!(%error, "can't remove former definitions of jobs from the cluster store's file");
        }
    }
}
