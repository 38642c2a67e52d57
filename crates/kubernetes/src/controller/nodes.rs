//! Recognizes the nodes that are about to be removed, or have failed.

use k8s_openapi::api::core::v1::Node;

/// Autoscalers set a taint instead of cordoning a node.
const LEAVING_TAINTS: [&str; 8] = [
    "ToBeDeletedByClusterAutoscaler",
    "karpenter.sh/disrupted",
    "karpenter.sh/disruption",
    "cloud.google.com/impending-node-termination",
    "node.cloudprovider.kubernetes.io/shutdown",
    "node.kubernetes.io/not-ready",
    "node.kubernetes.io/unreachable",
    "node.kubernetes.io/out-of-service",
];

/// Whether a node is ready, and isn't being drained or deleted.
pub fn is_open(node: &Node) -> bool {
    node.metadata.deletion_timestamp.is_none()
        && node.spec.iter().all(|spec| {
            spec.unschedulable != Some(true)
                && !spec.taints.iter().flatten().any(|it| LEAVING_TAINTS.contains(&&*it.key))
        })
}
