//! Gives the RuntimeClass to the pods that a label selects, and shows the warnings about a pod at its workload.
//!
//! A pod's own label is a demand, like `runtimeClassName`. That of its namespace applies only to pods that can migrate.

use std::path::Path;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Api, ResourceExt};
use serde::Deserialize;
use serde_json::Value;

use super::eviction::Rules;
use super::{mutation, validation};
use crate::RUNTIME_CLASS;
use crate::controller::metadata::SELECTION_LABEL;
use crate::controller::{plan, pods};
use crate::pod_settings::PodSettings;

/// The annotation with the reason why a pod of a selected namespace has the default runtime.
const SKIPPED_ANNOTATION: &str = "migd.internal/skipped";

/// Sets the RuntimeClass of a new pod that has none, if it is selected. Returns the warning if it is skipped.
pub async fn select(
    kube: &kube::Client,
    rules: &Rules,
    namespace: &str,
    pod: &mut Pod,
) -> anyhow::Result<Option<String>> {
    if pod.spec.iter().all(|spec| spec.runtime_class_name.is_some()) {
        return Ok(None);
    }
    let mut selected = pod.clone();
    selected.spec.get_or_insert_default().runtime_class_name = Some(RUNTIME_CLASS.to_owned());
    // A pod that continues a migration does so whatever has changed meanwhile.
    let is_refused = mutation::prepare(kube, rules, namespace, &mut selected).await?.is_err();
    match pod.labels().get(SELECTION_LABEL).map(String::as_str) {
        _ if is_refused || pods::is_observer(&selected) => {}
        Some("true") => {}
        Some(_) => return Ok(None),
        None => {
            let around = Api::<Namespace>::all(kube.clone()).get_metadata(namespace).await?;
            if around.labels().get(SELECTION_LABEL).is_none_or(|value| value != "true") {
                return Ok(None);
            }
            let reasons = [validation::pod(kube, rules, namespace, &selected).await?.errors, drawbacks(pod)].concat();
            if !reasons.is_empty() {
                let reason = format!("migd doesn't support {}", reasons.join("; "));
                pod.annotations_mut().insert(SKIPPED_ANNOTATION.to_owned(), reason.clone());
                return Ok(Some(format!("the pod gets the default runtime and won't migrate, because {reason}")));
            }
        }
    }
    pod.spec.get_or_insert_default().runtime_class_name = Some(RUNTIME_CLASS.to_owned());
    Ok(None)
}

/// What admission would say about the pods of a workload. Its controller gets those responses, and its user doesn't.
pub async fn preview(
    kube: &kube::Client,
    rules: &Rules,
    namespace: &str,
    workload: &Value,
) -> anyhow::Result<Vec<String>> {
    let (kind, spec) = match workload["kind"].as_str().unwrap_or_default() {
        "Deployment" => ("ReplicaSet", &workload["spec"]),
        "CronJob" => ("Job", &workload["spec"]["jobTemplate"]["spec"]),
        kind => (kind, &workload["spec"]),
    };
    let (api_version, kind) = (String::deserialize(&workload["apiVersion"])?, kind.to_owned());
    let mut pod = Pod::deserialize(&spec["template"])?;
    pod.metadata.name = None;
    pod.owner_references_mut().push(OwnerReference { api_version, kind, controller: Some(true), ..Default::default() });
    let mut warnings = Vec::from_iter(select(kube, rules, namespace, &mut pod).await?);
    if pods::has_runtime_class(&pod) {
        mutation::normalize(&mut pod);
        let findings = validation::pod(kube, rules, namespace, &pod).await?;
        warnings
            .extend(findings.errors.iter().map(|it| format!("its pods will be rejected: migd doesn't support {it}")));
        warnings.extend(findings.warnings);
    }
    Ok(warnings)
}

/// Why a pod that would be admitted might not start, or would block a drain.
fn drawbacks(pod: &Pod) -> Vec<String> {
    let spec = pod.spec.clone().unwrap_or_default();
    let selects_other =
        |key: &str, own: &str| spec.node_selector.iter().any(|it| it.get(key).is_some_and(|it| it != own));
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let mut limits = containers.filter_map(|it| it.resources.as_ref()?.limits.as_ref()).flat_map(|it| it.keys());
    // The controller's own node stands for the cluster.
    let has_cgroup_v2 = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
    let features = [
        (PodSettings::of(&spec).needs_kernel_tcp, "migrating the netfilter rules of a pod with NET_ADMIN"),
        (spec.readiness_gates.is_some(), "readiness gates that need the pod's address"),
        (selects_other("kubernetes.io/arch", "amd64") || selects_other("kubernetes.io/os", "linux"), "its platform"),
        (spec.volumes.iter().flatten().any(|volume| volume.csi.is_some()), "migrating an inline CSI volume"),
        (!has_cgroup_v2 && limits.any(|name| name == "cpu" || name == "memory"), "limits on nodes with cgroup v1"),
    ];
    let owner = pods::controller(pod).filter(|owner| !plan::is_supported(owner));
    let used = features.into_iter().filter(|(is_used, _)| *is_used).map(|(_, feature)| feature.to_owned());
    used.chain(owner.map(|owner| format!("migrating the pods of a {}", owner.kind))).collect()
}
