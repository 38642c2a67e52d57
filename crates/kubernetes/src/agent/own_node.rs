//! What the agent writes to its Node. An admission policy allows it nothing else.

use anyhow::Context;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::Patch;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::{NODE_CONDITION, NODE_LABEL};

/// An autoscaler must know a node's label beforehand. It creates the node with this taint too, which the agent removes.
const STARTUP_TAINT: &str = "startup-taint.cluster-autoscaler.kubernetes.io/migd";

/// The Node as it was read.
pub struct OwnNode {
    api: Api<Node>,
    pub object: Node,
}

impl OwnNode {
    pub async fn read(api: &Api<Node>, name: &str) -> anyhow::Result<OwnNode> {
        Ok(OwnNode { api: api.clone(), object: api.get(name).await.context("can't read its Node")? })
    }

    pub fn label(&self) -> Option<&str> {
        self.object.labels().get(NODE_LABEL).map(String::as_str)
    }

    pub async fn set_label(&self, value: Option<&str>) -> anyhow::Result<()> {
        self.patch(json!({ "metadata": { "labels": { NODE_LABEL: value } } })).await
    }

    /// Lets pods come. This is never undone, because a kubelet that restarts kills the pods whose label it lacks.
    pub async fn open(&self) -> anyhow::Result<()> {
        let mut taints = self.object.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
        if taints.extract_if(.., |taint| taint.key == STARTUP_TAINT).count() > 0 {
            let metadata = json!({ "resourceVersion": self.object.resource_version() });
            self.patch(json!({ "metadata": metadata, "spec": { "taints": taints } })).await?;
        }
        if self.label() == Some("true") { Ok(()) } else { self.set_label(Some("true")).await }
    }

    /// Sets the condition.
    pub async fn report(&self, problem: Option<&anyhow::Error>) -> anyhow::Result<()> {
        let (status, reason, message) = match problem {
            None => ("True", "TrialPassed", "migd has run a trial job".to_owned()),
            Some(problem) => ("False", "NotPrepared", format!("node {}: {problem:#}", self.object.name_any())),
        };
        let mut conditions = self.object.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let former = conditions.find(|it| it.type_ == NODE_CONDITION && it.status == status);
        if former.is_some_and(|it| it.message.as_ref() == Some(&message)) {
            return Ok(());
        }
        let since = former.and_then(|it| it.last_transition_time.clone()).unwrap_or(Time(Timestamp::now()));
        self.patch_condition(
            json!({ "status": status, "reason": reason, "message": message, "lastTransitionTime": since }),
        )
        .await
    }

    /// Removes the condition and the label.
    pub async fn restore(&self) -> anyhow::Result<()> {
        self.patch_condition(json!({ "$patch": "delete" })).await?;
        self.set_label(None).await
    }

    async fn patch(&self, patch: Value) -> anyhow::Result<()> {
        let patched = self.api.patch_metadata(&self.object.name_any(), &Default::default(), &Patch::Merge(patch)).await;
        patched.map(drop).context("can't update its Node")
    }

    async fn patch_condition(&self, mut condition: Value) -> anyhow::Result<()> {
        condition["type"] = NODE_CONDITION.into();
        let patch = Patch::Strategic(json!({ "status": { "conditions": [condition] } }));
        let patched = self.api.patch_status(&self.object.name_any(), &Default::default(), &patch).await;
        patched.map(drop).context("can't set the condition of its Node")
    }
}
