//! Reads the state of pods, and writes the manifests of their copies.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, NodeAffinity, Pod, PodCondition, PodSpec, Probe};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::jiff::Timestamp;
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use super::metadata::{COPIED_ANNOTATION, COST_ANNOTATION, Digest, IN_PROGRESS_ANNOTATION};
use super::plan::{Membership, PodState};
use super::resource::{FINALIZER, PodMigration};
use crate::binding::{FINISHED_ANNOTATION, JOB_ANNOTATION, OBSERVER_ANNOTATION, SUCCESSOR_ANNOTATION, job_name};
use crate::{quantity, startup_probes};

/// The label of every pod of the RuntimeClass. Selectors can't match a pod's `runtimeClassName`.
pub const CLASS_LABEL: &str = "migd.internal/pod";
/// The label with the UID of the `PodMigration` in which a pod takes part.
pub const MIGRATION_LABEL: &str = "migd.internal/migration";
/// The annotation of a clone with its original node affinity, in JSON.
pub const AFFINITY_ANNOTATION: &str = "migd.internal/node-affinity";
/// Keeps a clone from starting before the job's binding lists it.
pub const GATE: &str = "migd.internal/binding";
/// The annotation of a pod whose status omits the address, because another pod of the job shows it.
pub const HIDDEN_ANNOTATION: &str = "migd.internal/hidden";
/// The annotation of a clone that only finds a node: see [`Placement::Scout`].
const SCOUT_ANNOTATION: &str = "migd.internal/scout";
/// The container that doubles a scout's requests.
const ROOM: &str = "migd-room";
/// A Job counts the end of a pod with this finalizer.
pub const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
pub const LOWEST_COST: &str = "-2147483647";

pub fn state(pod: &Pod, membership: Membership) -> PodState {
    let spec = pod.spec.as_ref();
    let is_owned_by_migration = controller(pod).is_some_and(|owner| owner.kind == PodMigration::kind(&()));
    let projections = spec.into_iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut projections = projections.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    let has_started = |container: &ContainerStatus| {
        container.state.as_ref().is_some_and(|state| state.waiting.is_none())
            || container.last_state.as_ref().is_some_and(|state| state.terminated.is_some())
    };
    let mut labels = pod.labels().clone();
    labels.remove(MIGRATION_LABEL);
    PodState {
        uid: pod.uid().unwrap_or_default(),
        node: node(pod).map(str::to_owned),
        workload: controller(pod).filter(|_| !is_owned_by_migration).cloned(),
        labels,
        metadata: Digest::of(pod),
        copied: Digest::copied_to(pod),
        is_hidden: pod.annotations().contains_key(HIDDEN_ANNOTATION),
        is_scout: pod.annotations().contains_key(SCOUT_ANNOTATION),
        is_doubled: containers(pod).any(|container| container.name == ROOM),
        finished: finished_containers(pod).into_keys().map(str::to_owned).collect(),
        would_fail_startup: containers(pod).any(|container| {
            let is_unready = statuses(pod).any(|it| it.name == container.name && is_past_startup(it) && !it.ready);
            is_unready && container.startup_probe.is_some() && startup_probes::wrap(container).is_none()
        }),
        membership,
        unschedulable: condition(pod, "PodScheduled")
            .filter(|scheduled| scheduled.reason.as_deref() == Some("Unschedulable"))
            .and_then(|scheduled| scheduled.message.clone()),
        has_runtime_class: has_runtime_class(pod),
        has_token: projections.any(|source| source.service_account_token.is_some()),
        has_lowest_cost: pod.annotations().get(COST_ANNOTATION).is_some_and(|cost| cost == LOWEST_COST),
        is_owned_by_migration,
        is_gated: spec
            .and_then(|spec| spec.scheduling_gates.as_ref())
            .is_some_and(|gates| gates.iter().any(|gate| gate.name == GATE)),
        is_observer: is_observer(pod),
        is_running: is_running(pod) && statuses(pod).all(has_started),
        is_ready: is_ready(pod),
        has_ended: has_ended(pod),
        is_deleted: is_deleted(pod),
        is_forced: pod.metadata.deletion_grace_period_seconds == Some(0),
        is_retained: pod.finalizers().iter().any(|it| it == FINALIZER),
        is_tracked: is_tracked(pod),
        is_disrupted: holds(pod, "DisruptionTarget"),
    }
}

/// The name of the job that a pod creates, and of the one that it continues. It creates one also if that is gone.
pub fn jobs(pod: &ObjectMeta) -> (String, Option<&String>) {
    let continued = pod.annotations.as_ref().and_then(|annotations| annotations.get(JOB_ANNOTATION));
    (job_name(pod.uid.as_deref().unwrap_or_default()), continued)
}

pub fn has_runtime_class(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref()) == Some(crate::RUNTIME_CLASS)
}

pub fn controller(pod: &Pod) -> Option<&OwnerReference> {
    pod.owner_references().iter().find(|owner| owner.controller == Some(true))
}

pub fn node(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

pub fn is_observer(pod: &Pod) -> bool {
    pod.annotations().contains_key(OBSERVER_ANNOTATION)
}

pub fn is_ready(pod: &Pod) -> bool {
    holds(pod, "Ready")
}

pub fn is_running(pod: &Pod) -> bool {
    phase(pod) == Some("Running")
}

pub fn has_ended(pod: &Pod) -> bool {
    matches!(phase(pod), Some("Succeeded" | "Failed"))
}

pub fn is_tracked(pod: &Pod) -> bool {
    pod.finalizers().iter().any(|it| it == TRACKING_FINALIZER)
}

pub fn is_deleted(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// The amount of a resource that the kubelet sets aside for a pod.
pub fn request(pod: &Pod, resource: &str) -> f64 {
    let Some(spec) = &pod.spec else { return 0.0 };
    let amount = |list: Option<&BTreeMap<String, _>>| list?.get(resource).and_then(quantity::parse);
    let own = |container: &Container| amount(container.resources.as_ref()?.requests.as_ref());
    let (mut lasting, mut peak) = (0.0, 0.0_f64);
    for container in spec.init_containers.iter().flatten() {
        let request = own(container).unwrap_or(0.0);
        peak = peak.max(lasting + request);
        if is_sidecar(container) {
            lasting += request;
        }
    }
    let containers = peak.max(lasting + spec.containers.iter().filter_map(own).sum::<f64>());
    let whole = spec.resources.as_ref().and_then(|resources| amount(resources.requests.as_ref()));
    whole.unwrap_or(containers) + amount(spec.overhead.as_ref()).unwrap_or(0.0)
}

/// The labels and annotations of a new observer that is a copy of `model`.
pub fn observer_metadata(model: &Pod, migration: &PodMigration) -> ObjectMeta {
    let (mut labels, mut annotations) = (model.labels().clone(), model.annotations().clone());
    labels.insert(MIGRATION_LABEL.to_owned(), migration.uid().unwrap_or_default());
    annotations.retain(|key, _| {
        ![AFFINITY_ANNOTATION, COPIED_ANNOTATION, IN_PROGRESS_ANNOTATION, SCOUT_ANNOTATION, SUCCESSOR_ANNOTATION]
            .contains(&key.as_str())
    });
    annotations.extend([
        (
            JOB_ANNOTATION.to_owned(),
            migration.status.as_ref().and_then(|status| status.job.clone()).unwrap_or_default(),
        ),
        (OBSERVER_ANNOTATION.to_owned(), "true".to_owned()),
        (HIDDEN_ANNOTATION.to_owned(), "true".to_owned()),
        (FINISHED_ANNOTATION.to_owned(), json!(finished_containers(model)).to_string()),
    ]);
    ObjectMeta { labels: Some(labels), annotations: Some(annotations), ..ObjectMeta::default() }
}

/// The clone's name. It depends only on the migration, so that creating the clone twice fails.
pub fn clone_name(source: &Pod, migration: &PodMigration) -> String {
    let generated = source.metadata.generate_name.clone().filter(|_| !source.labels().contains_key(ORDINAL_LABEL));
    let prefix = generated.unwrap_or_else(|| format!("{}-", source.name_any()));
    format!("{prefix:.58}{:.5}", migration.uid().unwrap_or_default())
}

/// The label with the index of a StatefulSet's pod.
pub const ORDINAL_LABEL: &str = "apps.kubernetes.io/pod-index";

/// How a clone gets its node.
#[derive(Debug, Clone, Copy)]
pub enum Placement<'a> {
    Scheduled,
    /// The scheduler places no second pod with a ReadWriteOncePod claim. So a first clone lacks these claims. It never
    /// starts, and is replaced by a pinned one. A scout also finds room for a successor, if the first clone had none.
    Scout(&'a [String]),
    Pinned(&'a str),
}

/// The manifest of the clone. `spec` is the source's, with any fields that [`Pod`] doesn't know.
pub fn clone_of(source: &Pod, spec: Value, migration: &PodMigration, name: &str, placement: Placement<'_>) -> Value {
    let (mut metadata, mut spec) = copy(source, spec, migration, name);
    metadata.owner_references.get_or_insert_default().extend(migration.controller_owner_ref(&()));
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.insert(COPIED_ANNOTATION.to_owned(), json!(Digest::of(source)).to_string());
    if migration.status.as_ref().is_some_and(|status| status.keeps_name()) {
        annotations.insert(SUCCESSOR_ANNOTATION.to_owned(), source.name_any());
    }
    match placement {
        Placement::Scheduled => spec["schedulingGates"] = json!([{ "name": GATE }]),
        Placement::Pinned(node) => spec["nodeName"] = node.into(),
        Placement::Scout(claims) => {
            annotations.insert(SCOUT_ANNOTATION.to_owned(), "true".to_owned());
            let is_exclusive =
                |it: &&mut Value| claims.iter().any(|name| it["persistentVolumeClaim"]["claimName"] == **name);
            for volume in spec["volumes"].as_array_mut().into_iter().flatten().filter(is_exclusive) {
                *volume = json!({ "name": volume["name"], "emptyDir": {} });
            }
            if migration.status.as_ref().is_some_and(|status| status.reserves_twice) {
                let amounts = ["cpu", "memory", "ephemeral-storage"].map(|name| (name, request(source, name)));
                let amounts = Value::from_iter(
                    amounts.into_iter().filter(|it| it.1 > 0.0).map(|(name, it)| (name, format!("{it:.3}"))),
                );
                let first = &spec["containers"][0];
                let room = json!({
                    "name": ROOM, "image": first["image"], "securityContext": first["securityContext"],
                    "resources": { "requests": amounts, "limits": amounts },
                });
                spec["containers"].as_array_mut().into_iter().for_each(|all| all.push(room.clone()));
            }
        }
    }
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec })
}

/// Restricts a clone's manifest to the requested node, or to others than the source's. Karpenter adds no node for it then.
pub fn steer(mut clone: Value, source: &Pod, migration: &PodMigration) -> Value {
    clone["metadata"]["annotations"][AFFINITY_ANNOTATION] =
        clone["spec"]["affinity"]["nodeAffinity"].to_string().into();
    let affinity = &mut clone["spec"]["affinity"]["nodeAffinity"];
    let placement = match &migration.spec.target_node {
        Some(target) => json!({ "key": "metadata.name", "operator": "In", "values": [target] }),
        None => json!({ "key": "metadata.name", "operator": "NotIn", "values": [node(source)] }),
    };
    // A node must match any one term.
    let terms = &mut affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"];
    let restrict = |mut term: Value| {
        let others = term["matchFields"].as_array().into_iter().flatten().chain([&placement]);
        term["matchFields"] = others.cloned().collect();
        term
    };
    *terms = terms.as_array().cloned().unwrap_or_else(|| vec![json!({})]).into_iter().map(restrict).collect();
    clone
}

/// The manifest of a bare pod's successor. It bypasses the scheduler, to which the clone would look like a rival.
pub fn successor_of(clone: &Pod, spec: Value, migration: &PodMigration) -> Value {
    let (metadata, mut spec) = copy(clone, spec, migration, &migration.spec.pod_name);
    spec["nodeName"] = json!(node(clone));
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec })
}

/// The owners of a pod other than its controller.
pub fn other_owners(pod: &Pod) -> Vec<OwnerReference> {
    pod.owner_references().iter().filter(|owner| owner.controller != Some(true)).cloned().collect()
}

/// Turns an existing pod into one that can be created.
fn copy(model: &Pod, mut spec: Value, migration: &PodMigration, name: &str) -> (ObjectMeta, Value) {
    let metadata = ObjectMeta {
        name: Some(name.to_owned()),
        generate_name: model.metadata.generate_name.clone(),
        owner_references: Some(other_owners(model)),
        ..observer_metadata(model, migration)
    };
    for field in ["nodeName", "ephemeralContainers", "overhead", "priority", "preemptionPolicy"] {
        spec[field] = Value::Null;
    }
    // The deadline counts from the start of each Pod object.
    let started = model.status.as_ref().and_then(|status| status.start_time.as_ref());
    if let Some((limit, started)) = spec["activeDeadlineSeconds"].as_i64().zip(started) {
        spec["activeDeadlineSeconds"] = json!((limit - Timestamp::now().duration_since(started.0).as_secs()).max(1));
    }
    // Release 0.4 let users write this annotation.
    let original = model.annotations().get(AFFINITY_ANNOTATION);
    if let Some(affinity) = original.and_then(|json| serde_json::from_str::<Option<NodeAffinity>>(json).ok()) {
        spec["affinity"]["nodeAffinity"] = json!(affinity);
    }
    for field in ["initContainers", "containers"] {
        for own in spec.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(probe) = own["name"].as_str().and_then(|name| passed_startup_probe(model, name)) {
                own["startupProbe"] = json!(probe);
            }
        }
    }
    // The job keeps its host name, which must stay in /etc/hosts.
    let host_name = model.name_any();
    if spec["hostname"].is_null() && !host_name.contains('.') {
        spec["hostname"] = format!("{host_name:.63}").trim_end_matches('-').into();
    }
    for field in ["affinity", "topologySpreadConstraints"] {
        drop_merged_keys(&mut spec[field]);
    }
    (metadata, spec)
}

/// The API server merges `matchLabelKeys` into a new pod's selectors, and rejects a pod in which they are already.
fn drop_merged_keys(rules: &mut Value) {
    let expressions = rules["labelSelector"]["matchExpressions"].as_array().into_iter().flatten();
    let merged: Vec<_> = expressions.map(|expression| expression["key"].clone()).collect();
    for field in ["matchLabelKeys", "mismatchLabelKeys"] {
        if let Some(Value::Array(keys)) = rules.get_mut(field) {
            keys.retain(|key| !merged.contains(key));
        }
    }
    match rules {
        Value::Array(items) => items.iter_mut().for_each(drop_merged_keys),
        Value::Object(fields) => fields.values_mut().for_each(drop_merged_keys),
        _ => {}
    }
}

/// The exit codes of the containers that the kubelet won't start again.
fn finished_containers(pod: &Pod) -> BTreeMap<&str, i32> {
    let Some(spec) = &pod.spec else { return BTreeMap::new() };
    let is_final = |name: &str, code: i32| {
        let init = spec.init_containers.iter().flatten().find(|container| container.name == name);
        match (init, spec.restart_policy.as_deref()) {
            (Some(container), _) => !is_sidecar(container) && code == 0,
            (None, Some("Never")) => true,
            (None, Some("OnFailure")) => code == 0,
            (None, _) => false,
        }
    };
    let exits =
        statuses(pod).filter_map(|it| Some((it.name.as_str(), it.state.as_ref()?.terminated.as_ref()?.exit_code)));
    exits.filter(|(name, code)| is_final(name, *code)).collect()
}

/// The startup probe for a copy of a pod's container, unless that is still in its first startup.
pub fn passed_startup_probe(pod: &Pod, name: &str) -> Option<Probe> {
    statuses(pod).find(|status| status.name == name && is_past_startup(status))?;
    startup_probes::wrap(containers(pod).find(|container| container.name == name)?)
}

/// The names of the claims that a pod mounts.
pub fn claims(spec: Option<&PodSpec>) -> impl Iterator<Item = &String> {
    let volumes = spec.into_iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| Some(&volume.persistent_volume_claim.as_ref()?.claim_name))
}

/// That includes a sidecar that keeps failing, which would keep a clone's other containers from starting.
fn is_past_startup(status: &ContainerStatus) -> bool {
    status.started == Some(true) || status.restart_count > 0 || status.state.iter().all(|it| it.running.is_none())
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers))
}

fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

fn statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status
        .iter()
        .flat_map(|status| [&status.init_container_statuses, &status.container_statuses])
        .flatten()
        .flatten()
}

fn phase(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.phase.as_deref()
}

fn condition<'a>(pod: &'a Pod, name: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == name)
}

fn holds(pod: &Pod, name: &str) -> bool {
    condition(pod, name).is_some_and(|condition| condition.status == "True")
}

#[cfg(test)]
mod tests {
    use super::super::resource::Spec;
    use super::*;

    fn pod(manifest: &Value) -> Pod {
        serde_json::from_value(manifest.clone()).unwrap()
    }

    fn migration(target_node: Option<&str>) -> PodMigration {
        let spec = Spec { pod_name: "web".into(), target_node: target_node.map(str::to_owned), ..Spec::default() };
        let mut migration = PodMigration::new("m", spec);
        migration.metadata.uid = Some("12345678".into());
        migration
    }

    #[test]
    fn a_clone_of_a_clone_has_only_its_own_placement() {
        let zone = json!([{ "key": "zone", "operator": "Exists" }]);
        let affinity =
            |terms| json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": terms } });
        let spec = json!({
            "containers": [], "nodeName": "a", "futureField": 1,
            "affinity": { "nodeAffinity": affinity(json!([{ "matchExpressions": zone }])) },
            "topologySpreadConstraints": [{
                "maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
                "labelSelector": { "matchExpressions": zone }, "matchLabelKeys": ["zone", "other"],
            }],
        });
        let source = json!({ "metadata": { "name": "web", "uid": "u" }, "spec": spec });
        let steered = |model: &Value, target| {
            let (source, migration) = (pod(model), migration(target));
            steer(
                clone_of(&source, model["spec"].clone(), &migration, "clone", Placement::Scheduled),
                &source,
                &migration,
            )
        };
        let mut first = steered(&source, None);
        first["spec"]["nodeName"] = "b".into();
        let second = steered(&first, Some("a"));
        for (clone, operator) in [(&first, "NotIn"), (&second, "In")] {
            let fields = json!([{ "key": "metadata.name", "operator": operator, "values": ["a"] }]);
            let (spec, terms) = (&clone["spec"], json!([{ "matchExpressions": zone, "matchFields": fields }]));
            assert_eq!(spec["affinity"]["nodeAffinity"], affinity(terms));
            assert_eq!((&spec["hostname"], &spec["futureField"]), (&json!("web"), &json!(1)));
            assert_eq!(spec["topologySpreadConstraints"][0]["matchLabelKeys"], json!(["other"]));
        }
    }

    #[test]
    fn init_containers_finish_and_sidecars_last() {
        let container = |name, cpu| json!({ "name": name, "resources": { "requests": { "cpu": cpu } } });
        let mut sidecar = container("sidecar", "250m");
        sidecar["restartPolicy"] = "Always".into();
        let exited = |name, code| json!({ "name": name, "state": { "terminated": { "exitCode": code } } });
        let pod = pod(&json!({
            "spec": {
                "restartPolicy": "OnFailure", "overhead": { "cpu": "1" },
                "initContainers": [sidecar, container("init", "2")],
                "containers": [container("done", "1"), container("crashed", "500m")],
            },
            "status": {
                "initContainerStatuses": [exited("sidecar", 0), exited("init", 0)],
                "containerStatuses": [exited("done", 0), exited("crashed", 1)],
            },
        }));
        assert_eq!(finished_containers(&pod), [("init", 0), ("done", 0)].into());
        assert_eq!(request(&pod, "cpu"), 3.25);
    }
}
