//! Decides when the heartbeat of a large cluster reads the node list.
//!
//! If each node read the whole list at each heartbeat, the store would send the square of the cluster's size. So the
//! nodes watch the list, and read it after a change.

use cluster_addr::records::NODES;
use cluster_addr::store::{ClusterStore, Watch};
use daemon_node::store::handle::Store;
use tokio::sync::mpsc::error::TryRecvError;

/// Watches the node records.
#[derive(Default)]
pub struct NodeListWatch {
    /// The watch, and the number of heartbeats for which it has reported nothing.
    running: Option<(Watch, usize)>,
}

impl NodeListWatch {
    /// Whether the list must be read now. Without a change that is so once in as many heartbeats as there are `nodes`,
    /// in case the watch has stalled.
    pub async fn is_due(&mut self, store: &Store, nodes: usize) -> bool {
        let Some((watch, quiet_beats)) = self.running.as_mut().filter(|(_, quiet_beats)| *quiet_beats < nodes) else {
            self.running = start(store).await.map(|watch| (watch, 0));
            return true;
        };
        let mut has_changed = false;
        loop {
            match watch.0.try_recv() {
                Ok(_) => has_changed = true,
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => {
                    self.stop();
                    return true;
                }
            }
        }
        *quiet_beats = if has_changed { 0 } else { *quiet_beats + 1 };
        has_changed
    }

    /// Ends the watch, so that the next heartbeat reads the list.
    pub fn stop(&mut self) {
        self.running = None;
    }
}

async fn start(store: &Store) -> Option<Watch> {
    let client = store.client();
    let revision = client.list(NODES).await.ok()?.revision;
    client.watch(NODES, revision).await.ok()
}
