//! The hook of `helm uninstall`. It deletes the RuntimeClass, upon which each agent cleans its node.

use std::time::{Duration, Instant};

use anyhow::ensure;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::NODE_LABEL;
use crate::RUNTIME_CLASS;

/// Less than Helm's default timeout.
const TIMEOUT: Duration = Duration::from_secs(240);

/// Has migd removed from all nodes.
///
/// # Errors
/// If pods of the RuntimeClass exist, or a node that is ready isn't clean in time.
pub async fn uninstall() -> anyhow::Result<()> {
    let client = kube::Client::try_default().await?;
    let pods = pods_of_class(&Api::all(client.clone())).await?;
    ensure!(pods.is_empty(), "migd stays installed, because these pods use it; delete them first: {}", pods.join(", "));
    let classes = Api::<RuntimeClass>::all(client.clone());
    if classes.get_metadata_opt(RUNTIME_CLASS).await?.is_some() {
        classes.delete(RUNTIME_CLASS, &Default::default()).await?;
    }
    let (nodes, deadline) = (Api::<Node>::all(client), Instant::now() + TIMEOUT);
    loop {
        let remaining = nodes.list(&ListParams::default().labels(NODE_LABEL)).await?;
        let (ready, down): (Vec<_>, Vec<_>) = remaining.into_iter().partition(is_ready);
        let names = |nodes: Vec<Node>| nodes.iter().map(Node::name_any).collect::<Vec<_>>().join(", ");
        if ready.is_empty() {
            if !down.is_empty() {
                tracing::warn!("migd stays on the nodes that are not ready: {}", names(down));
            }
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "migd is still on these nodes: {}. See the logs of their agents, and then uninstall again",
            names(ready)
        );
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn pods_of_class(pods: &Api<Pod>) -> anyhow::Result<Vec<String>> {
    let mut page = ListParams::default().fields("status.phase!=Succeeded,status.phase!=Failed").limit(500);
    let mut found = Vec::new();
    loop {
        let list = pods.list(&page).await?;
        let uses_class = |pod: &&Pod| pod.spec.iter().any(|it| it.runtime_class_name.as_deref() == Some(RUNTIME_CLASS));
        let name = |pod: &Pod| format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
        found.extend(list.iter().filter(uses_class).map(name));
        match list.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => page = page.continue_token(&token),
            None => return Ok(found),
        }
    }
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
