//! `migd node forget`.

use api::{ApiError, ForgottenNode, unix_ms};
use daemon_cluster::placement::{labels, returns};
use daemon_jobs::failover;
use daemon_migration::balancer;
use daemon_node::task::boxed;

use super::context::MembershipContext;

/// Removes a node from the cluster. If it is `gone`, its jobs count as lost, and are restarted as their policies say.
#[boxed]
pub async fn forget(node: &MembershipContext, name: &str, gone: bool) -> Result<ForgottenNode, ApiError> {
    let (cluster, failed) = (node.store.cluster()?, |error| node.store.report_error(error));
    let forgotten = if gone {
        failover::before_forget(&node.store, name).await?;
        let forgotten = cluster.mark_node_lost(name, unix_ms()).await.map_err(failed)?;
        // Revoke the machine's key: if it comes back, its name may belong to another node.
        cluster.expel(name, unix_ms()).await.map_err(failed)?;
        forgotten
    } else {
        cluster.forget_node(name, false).await.map_err(failed)?
    };
    node.members.remove(name);
    let (labels, returns) = tokio::join!(labels::forget(node, name), returns::forget(&node.store, name));
    if let Err(error) = labels.and(returns) {
        tracing::warn!(node = name, %error, "can't delete the labels and drain records of the removed node");
    }
    if let Err(error) = balancer::records::set_loan(&*node.store.client(), name, None).await {
        tracing::warn!(node = name, %error, "can't delete the removed node's mark as lent");
    }
    let (restarted, waiting) = failover::after_forget(&node.lifecycle, name).await?;
    Ok(ForgottenNode { forgotten, restarted, waiting })
}
