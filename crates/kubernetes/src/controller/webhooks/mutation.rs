//! Changes to new pods of the RuntimeClass, and to the status of migrating ones.

use k8s_openapi::api::core::v1::{Container, ExecAction, HTTPGetAction, Pod};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use crate::binding::{FINISHED_ANNOTATION, JOB_ANNOTATION, OBSERVER_ANNOTATION};
use crate::controller::plan::{self, Admission};
use crate::controller::pods::{self, AFFINITY_ANNOTATION, CLASS_LABEL, MIGRATION_LABEL};
use crate::controller::resource::PodMigration;
use crate::hooks::{self, Action, Moment};

/// Prepares a pod that the controller didn't create, or returns why it is refused. Repeating this changes nothing.
pub async fn prepare(kube: &kube::Client, namespace: &str, pod: &mut Pod) -> kube::Result<Result<(), String>> {
    // The manifest may be a copy of a pod that has migrated.
    for key in [JOB_ANNOTATION, OBSERVER_ANNOTATION, FINISHED_ANNOTATION] {
        pod.metadata.annotations.iter_mut().for_each(|annotations| drop(annotations.remove(key)));
    }
    pod.labels_mut().remove(MIGRATION_LABEL);
    pod.labels_mut().insert(CLASS_LABEL.to_owned(), "true".to_owned());
    if let Some(spec) = &mut pod.spec {
        spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()).for_each(rewrite_hooks);
    }

    let Some(name) = pod.metadata.name.clone() else { return Ok(Ok(())) };
    let migrations = Api::<PodMigration>::namespaced(kube.clone(), namespace).list(&ListParams::default()).await?;
    for migration in migrations.iter().filter(|migration| migration.spec.pod_name == name) {
        let Some(status) = &migration.status else { continue };
        let clone = match (plan::admit(status, pods::controller(pod).map(|it| it.uid.as_str())), &status.clone_name) {
            (Admission::Unrelated, _) => continue,
            (Admission::Successor, Some(clone)) => {
                Api::<Pod>::namespaced(kube.clone(), namespace).get_opt(clone).await?
            }
            _ => None,
        };
        let Some(clone) = clone else {
            let migration = migration.name_any();
            return Ok(Err(format!("the former pod {name} may still run; wait until PodMigration {migration} ends")));
        };
        make_successor(pod, &clone, migration);
    }
    Ok(Ok(()))
}

/// Pins a StatefulSet's new pod to the clone's node. The scheduler would take the clone for a rival.
fn make_successor(pod: &mut Pod, clone: &Pod, migration: &PodMigration) {
    let mut inherited = pods::observer_metadata(clone, migration);
    pod.annotations_mut().remove(AFFINITY_ANNOTATION);
    for (own, inherited) in
        [(&mut pod.metadata.labels, &mut inherited.labels), (&mut pod.metadata.annotations, &mut inherited.annotations)]
    {
        // The pod's own revision must stay visible.
        inherited.get_or_insert_default().extend(own.take().into_iter().flatten());
        *own = inherited.take();
    }
    let spec = pod.spec.get_or_insert_default();
    (spec.node_name, spec.scheduling_gates) = (pods::node(clone).map(str::to_owned), None);
}

/// Of two endpoints with one address, kube-proxy may use the one that isn't ready, and then has none. So an observer
/// shows its address only while it serves. The kubelet's probes use its own copy of the status.
pub fn hide_duplicate_address(pod: &mut Pod) {
    let is_hidden = pods::is_observer(pod) && (!pods::is_ready(pod) || pods::is_deleted(pod));
    if let Some(status) = pod.status.as_mut().filter(|_| is_hidden) {
        (status.pod_ip, status.pod_ips) = (None, None);
    }
}

/// Leaves alone the requests that the runtime can't send, so that validation rejects them.
fn rewrite_hooks(container: &mut Container) {
    let Container { lifecycle: Some(lifecycle), ports, .. } = container else { return };
    let request = |get: &HTTPGetAction| {
        let port = match &get.port {
            IntOrString::Int(port) => *port,
            IntOrString::String(name) => {
                ports.iter().flatten().find(|it| it.name.as_ref() == Some(name))?.container_port
            }
        };
        let headers = get.http_headers.iter().flatten().map(|it| format!("{}: {}", it.name, it.value)).collect();
        let path = format!("/{}", get.path.as_deref().unwrap_or_default().trim_start_matches('/'));
        let is_plain = get.host.is_none() && get.scheme.as_deref() != Some("HTTPS");
        is_plain.then_some(Action::HttpGet { port: port.try_into().ok()?, path, headers })
    };
    for (moment, hook) in [(Moment::PostStart, &mut lifecycle.post_start), (Moment::PreStop, &mut lifecycle.pre_stop)] {
        let Some(hook) = hook else { continue };
        let command = hook.exec.as_ref().and_then(|exec| exec.command.clone());
        let command = command.filter(|command| hooks::decode(command).is_none()).map(Action::Exec);
        if let Some(action) = command.or_else(|| request(hook.http_get.as_ref()?)) {
            (hook.exec, hook.http_get) = (Some(ExecAction { command: Some(hooks::encode(moment, action)) }), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
