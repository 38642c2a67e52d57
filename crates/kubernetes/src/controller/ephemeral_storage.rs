//! Evicts the pods whose shims have found them above a limit of ephemeral storage, with the status that a kubelet would give.

use api::JobView;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use kube::runtime::events::EventType;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;

use super::{objects, pods};
use crate::binding::{Binding, EXCESS_LABEL, POD_LABEL};

/// A kubelet notices a new annotation at once, but a new phase only at its next periodic sync.
const ANNOTATION: &str = "migd.internal/evicted";

pub async fn enforce(kube: &kube::Client, job: &JobView) -> kube::Result<()> {
    let labels = &job.labels;
    let holder = labels.get(POD_LABEL).and_then(|pod| pod.split_once('/'));
    let Some((message, (namespace, name))) = labels.get(EXCESS_LABEL).zip(holder) else { return Ok(()) };
    let api = Api::<Pod>::namespaced(kube.clone(), namespace);
    let is_due = |pod: &Pod| pod.uid() == Binding::of(labels).map(|it| it.holder) && !pods::has_ended(pod);
    let Some(pod) = api.get_opt(name).await?.filter(is_due) else { return Ok(()) };
    let patch = json!({
        "metadata": { "uid": pod.uid(), "annotations": { ANNOTATION: "true" } },
        "status": { "phase": "Failed", "reason": "Evicted", "message": message },
    });
    api.patch_status(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
    objects::report(&objects::recorder(kube), &pod.object_ref(&()), EventType::Warning, "Evicted", message.clone())
        .await;
    Ok(())
}
