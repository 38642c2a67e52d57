//! Changes to new pods of the RuntimeClass, and to the status of migrating ones.

use k8s_openapi::api::core::v1::{
    Container, ExecAction, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolumeClaim, Pod, PodSpec,
    PreferredSchedulingTerm,
};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::json;

use super::eviction::{Policy, Rules};
use crate::controller::custody::NODE_ANNOTATION;
use crate::controller::metadata::{self, REVISION_LABEL};
use crate::controller::plan::{self, Admission};
use crate::controller::pods::{self, CLASS_LABEL, HIDDEN_ANNOTATION};
use crate::controller::resource::PodMigration;
use crate::hooks::{self, Action, Moment};
use crate::pod_settings::{self, PodSettings};
use crate::startup_probes;

/// The descheduler counts the eviction of a pod with this annotation while that continues in the background.
const DESCHEDULER_ANNOTATION: &str = "descheduler.alpha.kubernetes.io/request-evict-only";
/// Without it, cluster-autoscaler keeps the node of a pod that has an emptyDir, no controller or an exhausted budget.
const AUTOSCALER_ANNOTATION: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";

/// Prepares a pod that the controller didn't create, or returns why it is refused. Repeating this changes nothing.
pub async fn prepare(
    kube: &kube::Client,
    rules: &Rules,
    namespace: &str,
    pod: &mut Pod,
) -> anyhow::Result<Result<(), String>> {
    normalize(pod);
    if super::jobs::is_duplicate(kube, namespace, pod).await? {
        return Ok(Err("a pod of this Job is migrating, and continues its work".to_owned()));
    }
    if pods::controller(pod).is_none_or(plan::is_supported) {
        let is_never_lost = rules.policy_of(pod) == Policy::Block;
        for key in [DESCHEDULER_ANNOTATION].into_iter().chain(is_never_lost.then_some(AUTOSCALER_ANNOTATION)) {
            pod.annotations_mut().entry(key.to_owned()).or_insert_with(|| "true".to_owned());
        }
    }
    for name in Vec::from_iter(pods::claims(pod.spec.as_ref()).cloned()) {
        let claim = Api::<PersistentVolumeClaim>::namespaced(kube.clone(), namespace).get_metadata_opt(&name).await?;
        if let Some(node) = claim.and_then(|mut claim| claim.annotations_mut().remove(NODE_ANNOTATION)) {
            prefer(pod.spec.get_or_insert_default(), node);
        }
    }

    let Some(name) = pod.metadata.name.clone() else { return Ok(Ok(())) };
    let migrations = Api::<PodMigration>::namespaced(kube.clone(), namespace).list(&ListParams::default()).await?;
    for migration in migrations.iter().filter(|migration| migration.spec.pod_name == name) {
        let Some(status) = &migration.status else { continue };
        let admission = plan::admit(status, pods::controller(pod).map(|it| it.uid.as_str()));
        let clone = match (admission, &status.clone_name) {
            (Admission::Unrelated, _) => continue,
            (Admission::Successor | Admission::Replacement, Some(clone)) => {
                Api::<Pod>::namespaced(kube.clone(), namespace).get_opt(clone).await?
            }
            _ => None,
        };
        let Some(clone) = clone else {
            let migration = migration.name_any();
            return Ok(Err(format!("the former pod {name} may still run; wait until PodMigration {migration} ends")));
        };
        make_successor(pod, &clone, migration, admission)?;
    }
    Ok(Ok(()))
}

pub fn normalize(pod: &mut Pod) {
    // The manifest may be a copy of a pod that has migrated.
    pod.annotations_mut().retain(|key, _| !metadata::is_reserved(key));
    pod.labels_mut().retain(|key, _| !metadata::is_reserved(key));
    pod.labels_mut().insert(CLASS_LABEL.to_owned(), "true".to_owned());
    let spec = pod.spec.get_or_insert_default();
    containers(spec).for_each(rewrite_hooks);
    let settings = json!(PodSettings::of(spec)).to_string();
    pod.annotations_mut().insert(pod_settings::ANNOTATION.to_owned(), settings);
}

/// On another node than its claim's, a pod is down while the volume is copied.
fn prefer(spec: &mut PodSpec, node: String) {
    let name = NodeSelectorRequirement { key: "metadata.name".into(), operator: "In".into(), values: Some(vec![node]) };
    let preference = NodeSelectorTerm { match_fields: Some(vec![name]), match_expressions: None };
    let affinity = spec.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
    let terms = affinity.preferred_during_scheduling_ignored_during_execution.get_or_insert_default();
    // Weights are relative, so the lowest decides unless the pod has preferences of its own.
    if terms.iter().all(|term| term.preference != preference) {
        terms.push(PreferredSchedulingTerm { preference, weight: 1 });
    }
}

/// Pins a StatefulSet's new pod to the clone's node. The scheduler would take the clone for a rival.
///
/// A migration is no occasion for an update, which would bypass the disruption budget. So the pod stays at the clone's
/// revision, and the StatefulSet updates it when its strategy says so.
fn make_successor(
    pod: &mut Pod,
    clone: &Pod,
    migration: &PodMigration,
    admission: Admission,
) -> serde_json::Result<()> {
    let copy: Pod = serde_json::from_value(pods::successor_of(clone, json!(clone.spec), migration))?;
    let newer = pod.labels_mut().remove(REVISION_LABEL).filter(|own| Some(own) != clone.labels().get(REVISION_LABEL));
    (pod.metadata.labels, pod.metadata.annotations) = (copy.metadata.labels, copy.metadata.annotations);
    match (newer, copy.spec.zip(clone.spec.clone())) {
        // Other admission plug-ins have filled in these fields already.
        (Some(_), Some((spec, PodSpec { overhead, priority, preemption_policy, .. })))
            if admission == Admission::Successor =>
        {
            pod.spec = Some(PodSpec { overhead, priority, preemption_policy, ..spec });
        }
        (newer, _) => pod.labels_mut().extend(newer.map(|own| (REVISION_LABEL.to_owned(), own))),
    }
    let spec = pod.spec.get_or_insert_default();
    (spec.node_name, spec.scheduling_gates) = (pods::node(clone).map(str::to_owned), None);
    for container in containers(spec) {
        container.startup_probe = pods::passed_startup_probe(clone, &container.name).or(container.startup_probe.take());
    }
    Ok(())
}

fn containers(spec: &mut PodSpec) -> impl Iterator<Item = &mut Container> {
    spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten())
}

/// Of two endpoints with one address, a proxy may use the one that isn't ready, and then has none. So only one of a job's
/// pods shows the address, and an observer only while it serves. The kubelet's probes use its own copy of the status.
pub fn hide_duplicate_address(pod: &mut Pod) {
    let is_idle = pods::is_observer(pod) && (!pods::is_ready(pod) || pods::is_deleted(pod));
    let is_hidden = is_idle || pod.annotations().contains_key(HIDDEN_ANNOTATION);
    if let Some(status) = pod.status.as_mut().filter(|_| is_hidden) {
        (status.pod_ip, status.pod_ips) = (None, None);
    }
}

/// Leaves alone the requests that the runtime can't send, so that validation rejects them.
fn rewrite_hooks(container: &mut Container) {
    let Some(mut lifecycle) = container.lifecycle.take() else { return };
    for (moment, hook) in [(Moment::PostStart, &mut lifecycle.post_start), (Moment::PreStop, &mut lifecycle.pre_stop)] {
        let Some(hook) = hook else { continue };
        let command = hook.exec.as_ref().and_then(|exec| exec.command.clone());
        let command = command.filter(|command| hooks::decode(command).is_none()).map(Action::Exec);
        if let Some(action) = command.or_else(|| startup_probes::request(container, hook.http_get.as_ref()?)) {
            (hook.exec, hook.http_get) = (Some(ExecAction { command: Some(hooks::encode(moment, action)) }), None);
        }
    }
    container.lifecycle = Some(lifecycle);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::support;
    use super::*;
    use crate::controller::metadata::Digest;
    use crate::controller::plan::Membership;
    use crate::controller::pods::Placement;

    /// Keys that mean something to migd, with values that are nearly what it expects.
    fn entries() -> impl Strategy<Value = BTreeMap<String, String>> {
        let key = "migd\\.internal/(node-affinity|copied|settings|job|observer|finished|hidden|scout|migration|on-obstacle)|[a-c]";
        let field = "requiredDuringSchedulingIgnoredDuringExecution|nodeSelectorTerms|matchFields|labels|annotations";
        let json = r#"1|null|true|"a"|\[\]|\{\}"#.prop_recursive(4, 8, 1, move |inner| {
            let object = (field, inner.clone()).prop_map(|(field, value)| format!(r#"{{"{field}":{value}}}"#));
            prop_oneof![3 => object, 1 => inner.prop_map(|value| format!("[{value}]"))]
        });
        prop::collection::btree_map(key, prop_oneof![4 => json, 1 => ".*"], 0..8)
    }

    fn any_pod() -> impl Strategy<Value = Pod> {
        (entries(), entries()).prop_map(|(labels, annotations)| {
            let metadata = json!({ "name": "web", "labels": labels, "annotations": annotations });
            let spec = json!({ "nodeName": "a", "containers": [{ "name": "c" }] });
            serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap()
        })
    }

    proptest! {
        #[test]
        fn admission_leaves_a_user_no_reserved_key(mut pod in any_pod()) {
            normalize(&mut pod);
            let reserved = pod.labels().keys().chain(pod.annotations().keys()).filter(|key| metadata::is_reserved(key));
            prop_assert_eq!(Vec::from_iter(reserved), [CLASS_LABEL, pod_settings::ANNOTATION]);
            prop_assert_eq!(&pod.annotations()[pod_settings::ANNOTATION], &json!(PodSettings::default()).to_string());
            prop_assert_eq!(support::check(&pod, &BTreeMap::new()), support::Findings::default());
        }

        /// The pods of release 0.4 may have any annotations.
        #[test]
        fn any_metadata_follows_a_pod(source in any_pod(), changed in any_pod(), mut successor in any_pod()) {
            let migration = PodMigration::new("m", Default::default());
            let clone = pods::clone_of(&source, json!(source.spec), &migration, "clone", Placement::Scheduled);
            let mut clone = pods::steer(clone, &source, &migration);
            let patch = metadata::patch(&changed, &serde_json::from_value(clone.clone()).unwrap());
            json_patch::merge(&mut clone, &patch);
            let clone: Pod = serde_json::from_value(clone).unwrap();
            let state = pods::state(&clone, Membership::This);
            prop_assert!(state.is_observer && state.is_hidden && !state.is_scout);
            make_successor(&mut successor, &clone, &migration, Admission::Successor).unwrap();
            for digest in [state.metadata, state.copied, Digest::of(&successor)] {
                prop_assert_eq!(digest, Digest::of(&changed));
            }
        }
    }

    #[test]
    fn hooks_are_rewritten_once() {
        let container = |lifecycle| {
            let ports = json!([{ "name": "admin", "containerPort": 81 }]);
            serde_json::from_value::<Container>(json!({ "name": "c", "ports": ports, "lifecycle": lifecycle })).unwrap()
        };
        let mut rewritten = container(json!({
            "postStart": { "exec": { "command": ["true"] } },
            "preStop": { "httpGet": { "port": "admin", "path": "quit", "httpHeaders": [{ "name": "A", "value": "b" }] } },
        }));
        let expected = container(json!({
            "postStart": { "exec": { "command": [hooks::PROGRAM, "postStart", "exec", "true"] } },
            "preStop": { "exec": { "command": [hooks::PROGRAM, "preStop", "httpGet", "81", "/quit", "A: b"] } },
        }));
        for _ in 0..2 {
            rewrite_hooks(&mut rewritten);
            assert_eq!(rewritten, expected);
        }
        for hook in [json!({ "httpGet": { "port": 443, "scheme": "HTTPS" } }), json!({ "sleep": { "seconds": 1 } })] {
            let mut kept = container(json!({ "preStop": hook }));
            rewrite_hooks(&mut kept);
            assert_eq!(kept, container(json!({ "preStop": hook })));
        }
    }
}
