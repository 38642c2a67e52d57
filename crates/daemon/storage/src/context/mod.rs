//! The node with its volumes and images.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`transfers`] | the transfers in progress |
//! | [`checkpoint_pauses`] | lets an export use the pause of a checkpoint |

pub(crate) mod checkpoint_pauses;
pub(crate) mod transfers;

use std::sync::Arc;

use daemon_node::node::{Node, extends_node};

use self::checkpoint_pauses::CheckpointPauses;
use self::transfers::Transfers;

pub struct StorageContext {
    pub node: Arc<Node>,
    /// The node's file systems and its copies of volumes.
    pub volumes: Arc<volumes::Storage>,
    /// The node's container images, opened on first use.
    pub images: tokio::sync::OnceCell<Arc<images::Store>>,
    /// The exports that wait for a checkpoint.
    pub checkpoint_pauses: CheckpointPauses,
    /// The outgoing file transfers.
    pub transfers: Transfers,
}

extends_node!(StorageContext);
