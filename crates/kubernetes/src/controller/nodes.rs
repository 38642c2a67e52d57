//! Recognizes the nodes that are about to be removed, or have failed.

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};

pub const KARPENTER_TAINT: &str = "karpenter.sh/disrupted";
/// Autoscalers set a taint instead of cordoning a node.
const LEAVING_TAINTS: [&str; 8] = [
    "ToBeDeletedByClusterAutoscaler",
    KARPENTER_TAINT,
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

/// Whether a node is being drained, and has a taint that keeps the scheduler from putting a pod like this on it.
pub fn repels(node: &Node, pod: &Pod) -> bool {
    let tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
    let may_tolerate =
        |it: &Toleration, taint: &Taint| it.key.as_ref().is_none_or(|key| key.is_empty() || *key == taint.key);
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    !is_open(node)
        && taints.any(|taint| taint.effect == "NoSchedule" && !tolerations.clone().any(|it| may_tolerate(it, taint)))
}
