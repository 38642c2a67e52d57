//! The guard pods, which make every drain wait for the claims and the part of the store that are on a node.
//!
//! Tools that remove a node evict its pods first, except those of DaemonSets. The webhook refuses the eviction of a guard,
//! and marks it. [`super::custody`] then empties the node, and deletes the guard.

use k8s_openapi::api::core::v1::{Pod, PodTemplate};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Resource, ResourceExt};
use serde_json::json;

use super::pods;

/// The chart's PodTemplate, which also owns the guards.
const TEMPLATE: &str = "migd-guard";
pub const LABEL: &str = "migd.internal/guard";
/// The time of the last attempt to evict a guard.
const EVICTED_ANNOTATION: &str = "migd.internal/evicted";
const WAITING_ANNOTATION: &str = "migd.internal/waiting-for";

pub struct Guards {
    kube: kube::Client,
    pub pods: Api<Pod>,
}

impl Guards {
    pub fn new(kube: &kube::Client) -> Guards {
        Guards { kube: kube.clone(), pods: Api::default_namespaced(kube.clone()) }
    }

    pub fn contains(&self, pod: &Pod) -> bool {
        pod.namespace().as_deref() == Some(self.kube.default_namespace()) && pod.labels().contains_key(LABEL)
    }

    /// Those that aren't being deleted.
    pub async fn list(&self) -> kube::Result<Vec<Pod>> {
        let all = self.pods.list(&ListParams::default().labels(LABEL)).await?;
        Ok(all.into_iter().filter(|pod| !pods::is_deleted(pod)).collect())
    }

    pub async fn create(&self, node: &str, is_evicted: bool) -> kube::Result<()> {
        let stored = Api::<PodTemplate>::default_namespaced(self.kube.clone()).get(TEMPLATE).await?;
        let template = stored.template.clone().unwrap_or_default();
        let mut pod = Pod { metadata: template.metadata.unwrap_or_default(), spec: template.spec, status: None };
        // A client that repeats its eviction must not find the next guard.
        pod.metadata.generate_name = Some(format!("{TEMPLATE}-"));
        pod.owner_references_mut().extend(stored.controller_owner_ref(&()));
        pod.annotations_mut().extend(is_evicted.then(|| (EVICTED_ANNOTATION.to_owned(), Timestamp::now().to_string())));
        pod.spec.get_or_insert_default().node_name = Some(node.to_owned());
        self.pods.create(&PostParams::default(), &pod).await.map(drop)
    }

    /// Records an attempt to evict a guard, and returns why that has to be repeated.
    pub async fn mark(&self, guard: &Pod) -> kube::Result<String> {
        self.annotate(guard, EVICTED_ANNOTATION, Some(&Timestamp::now().to_string())).await?;
        let (node, name) = (pods::node(guard).unwrap_or_default(), guard.name_any());
        Ok(match guard.annotations().get(WAITING_ANNOTATION) {
            None => format!("checking whether node {node} has claims, or is needed for migd's store"),
            Some(cause) => format!(
                "node {node} {cause}; if the node will come back, you can skip this: kubectl -n {} delete pod {name}",
                self.kube.default_namespace()
            ),
        })
    }

    /// Forgets a drain that was aborted.
    pub async fn unmark(&self, guard: &Pod) -> kube::Result<()> {
        self.annotate(guard, WAITING_ANNOTATION, None).await?;
        self.annotate(guard, EVICTED_ANNOTATION, None).await
    }

    /// Records what keeps a guard, as the rest of a sentence about its node.
    pub async fn explain(&self, guard: &Pod, cause: &str) -> kube::Result<()> {
        self.annotate(guard, WAITING_ANNOTATION, Some(cause)).await
    }

    async fn annotate(&self, guard: &Pod, key: &str, value: Option<&str>) -> kube::Result<()> {
        if guard.annotations().get(key).map(String::as_str) == value {
            return Ok(());
        }
        let patch = Patch::Merge(json!({ "metadata": { "annotations": { key: value } } }));
        match self.pods.patch_metadata(&guard.name_any(), &PatchParams::default(), &patch).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            result => result.map(drop),
        }
    }
}

pub fn evicted_at(guard: &Pod) -> Option<Timestamp> {
    guard.annotations().get(EVICTED_ANNOTATION)?.parse().ok()
}
