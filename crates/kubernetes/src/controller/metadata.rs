//! The labels and annotations that follow a pod. Operators keep a pod's role in them.
//!
//! A clone remembers a [`Digest`] of its model, and gets only what has changed there since. So its own changes last, and a
//! webhook that edits it can't cause an endless series of copies.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// A pod's annotation that says what its eviction does if it can't migrate.
pub const POLICY_ANNOTATION: &str = "migd.internal/on-obstacle";
/// The label of a pod or a namespace that selects the RuntimeClass. Users may set no keys of migd other than these two.
pub const SELECTION_LABEL: &str = "migd.internal/migrate";
/// Tells the descheduler that the eviction that it has requested is under way.
pub const IN_PROGRESS_ANNOTATION: &str = "descheduler.alpha.kubernetes.io/eviction-in-progress";
/// The clone's annotation with the [`Digest`], in JSON.
pub const COPIED_ANNOTATION: &str = "migd.internal/copied";
pub const COST_ANNOTATION: &str = "controller.kubernetes.io/pod-deletion-cost";
/// The label with the version of a StatefulSet's template.
pub const REVISION_LABEL: &str = "controller-revision-hash";

type Entries = BTreeMap<String, String>;

/// Labels and annotations, with hashes in place of their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    pub labels: Entries,
    pub annotations: Entries,
}

impl Digest {
    pub fn of(pod: &Pod) -> Digest {
        let hash =
            |(key, value): (&String, &String)| (key.clone(), format!("{:.16}", hex::encode(Sha256::digest(value))));
        let digest = |all: &Entries| all.iter().filter(|(key, _)| follows(key)).map(hash).collect();
        Digest { labels: digest(pod.labels()), annotations: digest(pod.annotations()) }
    }

    /// That of a clone's model, when it was last copied.
    pub fn copied_to(clone: &Pod) -> Digest {
        clone.annotations().get(COPIED_ANNOTATION).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }
}

/// Whether only the controller may set a key on a pod.
pub fn is_reserved(key: &str) -> bool {
    key.starts_with("migd.internal/") && ![POLICY_ANNOTATION, SELECTION_LABEL].contains(&key)
}

/// The merge patch that gives a clone its model's changes.
pub fn patch(model: &Pod, clone: &Pod) -> Value {
    let (now, before) = (Digest::of(model), Digest::copied_to(clone));
    let changes = |now: &Entries, before: &Entries, values: &Entries| {
        let changed = now.keys().chain(before.keys()).filter(|key| follows(key) && now.get(*key) != before.get(*key));
        Value::from_iter(changed.map(|key| (key, json!(values.get(key)))))
    };
    let mut annotations = changes(&now.annotations, &before.annotations, model.annotations());
    annotations[COPIED_ANNOTATION] = json!(now).to_string().into();
    json!({ "metadata": { "labels": changes(&now.labels, &before.labels, model.labels()), "annotations": annotations } })
}

fn follows(key: &str) -> bool {
    !is_reserved(key) && ![COST_ANNOTATION, IN_PROGRESS_ANNOTATION, REVISION_LABEL].contains(&key)
}
