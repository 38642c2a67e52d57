//! The parts of a pod's specification that the runtime doesn't support.

use std::collections::BTreeMap;

use api::added_containers::CONTAINERS_MAX;
use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, PodSpec, ResourceRequirements, Volume};
use kube::ResourceExt;
use kube::core::admission::AdmissionResponse;

use crate::pod_settings::PodSettings;

/// The annotations of pods whose traffic must be redirected to a sidecar, by a container or by a CNI plug-in.
const MESH_ANNOTATIONS: [&str; 4] = [
    "sidecar.istio.io/status",
    "linkerd.io/proxy-version",
    "consul.hashicorp.com/transparent-proxy-status",
    "kuma.io/transparent-proxying",
];
/// The annotations for chained CNI plug-ins, which don't run.
const PLUGIN_ANNOTATIONS: [&str; 3] =
    ["k8s.v1.cni.cncf.io/networks", "kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth"];

/// The result of a validation.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    pub errors: Vec<String>,
    pub warnings: Vec<String>,
}

/// Whether the volume of a claim can follow its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mobility {
    /// It is migd's.
    Own,
    /// It is ReadWriteMany.
    Writable,
    ReadOnly,
    /// Only one node at a time can mount it.
    SingleNode,
}

impl Findings {
    pub fn respond(self, mut response: AdmissionResponse) -> AdmissionResponse {
        response.warnings = Some(self.warnings);
        if self.errors.is_empty() {
            return response;
        }
        response.deny(format!("the RuntimeClass {} doesn't support {}", crate::RUNTIME_CLASS, self.errors.join("; ")))
    }

    fn reject<const N: usize>(&mut self, place: &str, features: [(bool, &str); N]) {
        let used = features.into_iter().filter(|(is_used, _)| *is_used);
        self.errors.extend(used.map(|(_, feature)| format!("{feature}{place}")));
    }
}

/// Checks a pod whose hooks have been rewritten. `claims` lacks the ones that don't exist yet.
pub fn check(pod: &Pod, claims: &BTreeMap<String, Mobility>) -> Findings {
    let mut findings = Findings::default();
    let Some(spec) = &pod.spec else { return findings };
    let containers = all_containers(spec);
    let security = spec.security_context.clone().unwrap_or_default();
    let has_profile_annotation = pod.annotations().iter().any(|(key, profile)| {
        key.starts_with("container.apparmor.security.beta.kubernetes.io/") && profile.starts_with("localhost/")
    });
    // The pause container is the job's first.
    let too_many = format!("more than {} containers", CONTAINERS_MAX - 1);
    findings.reject(
        "",
        [
            (spec.host_network == Some(true), "hostNetwork"),
            (spec.host_pid == Some(true), "hostPID"),
            (spec.host_ipc == Some(true), "hostIPC"),
            (spec.host_users == Some(false), "hostUsers: false"),
            (spec.resource_claims.iter().flatten().next().is_some(), "resourceClaims, because devices can't migrate"),
            (security.se_linux_options.is_some_and(|it| it != Default::default()), "seLinuxOptions"),
            (is_local(security.app_armor_profile.as_ref()) || has_profile_annotation, "a Localhost AppArmor profile"),
            (containers.len() >= CONTAINERS_MAX, &too_many),
        ],
    );
    let settings = PodSettings::of(spec);
    check_network(&mut findings, pod, &settings);
    check_resources(&mut findings, "", spec.resources.as_ref());
    for container in &containers {
        check_container(&mut findings, container);
    }
    for volume in spec.volumes.iter().flatten() {
        check_volume(&mut findings, volume, &containers, claims, &settings);
    }
    findings
}

fn all_containers(spec: &PodSpec) -> Vec<Container> {
    let ephemeral = spec.ephemeral_containers.iter().flatten().cloned().map(|it| Container {
        name: it.name,
        security_context: it.security_context,
        volume_mounts: it.volume_mounts,
        volume_devices: it.volume_devices,
        ..Container::default()
    });
    spec.init_containers.iter().flatten().chain(&spec.containers).cloned().chain(ephemeral).collect()
}

fn check_network(findings: &mut Findings, pod: &Pod, settings: &PodSettings) {
    let has = |key: &&str| pod.annotations().contains_key(*key);
    if settings.needs_kernel_tcp {
        let consequences =
            "uses the kernel's TCP, which needs a kernel with BTF, and can't migrate while it has netfilter rules";
        findings.warnings.push(format!("with NET_ADMIN, a pod of migd {consequences}"));
    } else if let Some(key) = MESH_ANNOTATIONS.into_iter().find(has) {
        findings
            .errors
            .push(format!("a service mesh that depends on a CNI plug-in, which the pod would bypass ({key})"));
    }
    if pod.spec.iter().any(|spec| spec.readiness_gates.is_some()) {
        let consequence =
            "a readiness gate that needs the pod's address, as a load balancer's does, blocks its migration";
        findings.warnings.push(consequence.to_owned());
    }
    let ignored = PLUGIN_ANNOTATIONS.into_iter().filter(has);
    findings.warnings.extend(ignored.map(|key| format!("{key} has no effect, because migd runs no other CNI plug-in")));
}

fn check_container(findings: &mut Findings, container: &Container) {
    let place = format!(" (container {})", container.name);
    let security = container.security_context.clone().unwrap_or_default();
    let mut hooks = container.lifecycle.iter().flat_map(|it| [&it.post_start, &it.pre_stop]).flatten();
    let mut propagations = container.volume_mounts.iter().flatten().filter_map(|it| it.mount_propagation.as_deref());
    findings.reject(
        &place,
        [
            (security.privileged == Some(true), "privileged"),
            (security.proc_mount.as_deref() == Some("Unmasked"), "procMount: Unmasked"),
            (security.se_linux_options.is_some_and(|it| it != Default::default()), "seLinuxOptions"),
            (is_local(security.app_armor_profile.as_ref()), "a Localhost AppArmor profile"),
            (
                container.ports.iter().flatten().any(|it| it.host_port.unwrap_or(0) != 0),
                "hostPort, which stays on its node",
            ),
            (container.volume_devices.iter().flatten().next().is_some(), "volumeDevices"),
            (propagations.any(|mode| mode != "None"), "mountPropagation"),
            (hooks.any(|hook| hook.http_get.is_some()), "an httpGet hook with HTTPS, a host or an unknown port"),
        ],
    );
    check_resources(findings, &place, container.resources.as_ref());
}

fn check_resources(findings: &mut Findings, place: &str, resources: Option<&ResourceRequirements>) {
    // Huge pages and devices always have a limit.
    for name in resources.and_then(|it| it.limits.as_ref()).into_iter().flat_map(BTreeMap::keys) {
        let is_special = !matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage");
        findings.reject(place, [(is_special, &format!("the resource {name}, which can't migrate"))]);
    }
}

fn check_volume(
    findings: &mut Findings,
    volume: &Volume,
    containers: &[Container],
    claims: &BTreeMap<String, Mobility>,
    settings: &PodSettings,
) {
    let name = &volume.name;
    let mounts = || containers.iter().flat_map(|it| it.volume_mounts.iter().flatten()).filter(|it| it.name == *name);
    let is_written = mounts().any(|mount| mount.read_only != Some(true));
    let unshared = "a writable mount of a volume that neither migrates nor is shared between nodes";
    let error = match volume {
        Volume { empty_dir: Some(directory), .. } => {
            let is_memory = directory.medium.as_deref() == Some("Memory");
            let is_on_disk = !settings.in_memory.contains(name)
                && mounts().any(|mount| mount.mount_path.trim_end_matches('/') != "/dev/shm");
            if is_memory && is_on_disk {
                findings.warnings.push(format!(
                    "migd keeps the emptyDir {name} on disk despite medium: Memory, because of its subPath"
                ));
            }
            directory.medium.as_ref().filter(|medium| medium.starts_with("HugePages")).map(|_| "huge pages")
        }
        Volume { host_path: Some(_), .. } => Some("hostPath, which stays on its node"),
        Volume { image: Some(_), .. } => Some("an image volume"),
        Volume { ephemeral: Some(_), .. } => Some("an ephemeral claim, which is deleted with the first Pod object"),
        Volume { persistent_volume_claim: Some(source), .. } => match claims.get(&source.claim_name) {
            Some(Mobility::Own | Mobility::Writable) => None,
            Some(Mobility::ReadOnly) => (is_written && source.read_only != Some(true)).then_some(unshared),
            Some(Mobility::SingleNode) => Some("another driver's ReadWriteOnce claim; use migd's StorageClass"),
            None => {
                let claim = &source.claim_name;
                findings.warnings.push(format!("claim {claim} doesn't exist yet; it must be migd's or ReadWriteMany"));
                None
            }
        },
        Volume { csi: Some(source), .. } => (is_written && source.read_only != Some(true)).then_some(unshared),
        // The kubelet mounts the first four read-only in any case.
        Volume { config_map: Some(_), .. }
        | Volume { secret: Some(_), .. }
        | Volume { downward_api: Some(_), .. }
        | Volume { projected: Some(_), .. }
        | Volume { nfs: Some(_), .. } => None,
        _ => is_written.then_some(unshared),
    };
    findings.errors.extend(error.map(|error| format!("{error} (volume {name})")));
}

fn is_local(profile: Option<&AppArmorProfile>) -> bool {
    profile.is_some_and(|profile| profile.type_ == "Localhost")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::{Value, json};

    use super::*;

    fn check_spec(spec: &Value) -> Findings {
        let claims = [("ours", Mobility::Writable), ("archive", Mobility::ReadOnly), ("disk", Mobility::SingleNode)];
        let claims = claims.map(|(name, claim)| (name.to_owned(), claim)).into();
        check(&serde_json::from_value(json!({ "spec": spec })).unwrap(), &claims)
    }

    fn container(mut fields: Value) -> Value {
        fields["name"] = "c".into();
        json!({ "containers": [fields] })
    }

    fn volume(mut source: Value, path: &str, is_read_only: bool) -> Value {
        source["name"] = "v".into();
        let mut spec =
            container(json!({ "volumeMounts": [{ "name": "v", "mountPath": path, "readOnly": is_read_only }] }));
        spec["volumes"] = json!([source]);
        spec
    }

    fn claim(name: &str) -> Value {
        json!({ "persistentVolumeClaim": { "claimName": name } })
    }

    #[test]
    fn each_unsupported_feature_is_named() {
        let local = json!({ "appArmorProfile": { "type": "Localhost" } });
        let privileged = json!({ "name": "debug", "securityContext": { "privileged": true } });
        let propagated = json!([{ "name": "v", "mountPath": "/v", "mountPropagation": "HostToContainer" }]);
        for (spec, expected) in [
            (json!({ "hostNetwork": true }), "hostNetwork"),
            (json!({ "hostPID": true }), "hostPID"),
            (json!({ "hostIPC": true }), "hostIPC"),
            (json!({ "hostUsers": false }), "hostUsers"),
            (json!({ "resourceClaims": [{ "name": "gpu" }] }), "resourceClaims"),
            (json!({ "securityContext": { "seLinuxOptions": { "type": "spc_t" } } }), "seLinuxOptions"),
            (json!({ "securityContext": local }), "AppArmor"),
            (json!({ "containers": vec![json!({ "name": "c" }); 16] }), "more than 15 containers"),
            (json!({ "initContainers": [privileged] }), "privileged (container debug)"),
            (json!({ "ephemeralContainers": [privileged] }), "privileged (container debug)"),
            (container(json!({ "securityContext": local })), "AppArmor"),
            (container(json!({ "securityContext": { "procMount": "Unmasked" } })), "procMount"),
            (container(json!({ "ports": [{ "containerPort": 80, "hostPort": 80 }] })), "hostPort"),
            (container(json!({ "volumeDevices": [{ "name": "v", "devicePath": "/v" }] })), "volumeDevices"),
            (container(json!({ "volumeMounts": propagated })), "mountPropagation"),
            (container(json!({ "lifecycle": { "preStop": { "httpGet": { "port": 1 } } } })), "httpGet"),
            (container(json!({ "resources": { "limits": { "hugepages-2Mi": "2Mi" } } })), "hugepages-2Mi"),
            (volume(json!({ "hostPath": { "path": "/" } }), "/v", true), "hostPath"),
            (volume(json!({ "image": {} }), "/v", true), "image volume"),
            (volume(json!({ "ephemeral": {} }), "/v", false), "ephemeral claim"),
            (volume(json!({ "csi": { "driver": "other" } }), "/v", false), "writable mount"),
            (volume(claim("archive"), "/v", false), "writable mount"),
            (volume(claim("disk"), "/v", true), "ReadWriteOnce"),
        ] {
            let errors = check_spec(&spec).errors;
            assert_matches!(&errors[..], [error] if error.contains(expected), "{spec}: {errors:?}");
        }
    }

    #[test]
    fn supported_volumes_are_admitted_with_a_warning_if_they_differ() {
        let memory = json!({ "emptyDir": { "medium": "Memory", "sizeLimit": "1Mi" } });
        let mut part = volume(memory.clone(), "/v", false);
        part["containers"][0]["volumeMounts"][0]["subPath"] = "part".into();
        for (spec, warnings) in [
            (volume(json!({ "emptyDir": {} }), "/v", false), 0),
            (volume(json!({ "configMap": { "name": "c" } }), "/v", false), 0),
            (volume(json!({ "csi": { "driver": "other" } }), "/v", true), 0),
            (volume(claim("ours"), "/v", false), 0),
            (volume(claim("archive"), "/v", true), 0),
            (volume(claim("future"), "/v", false), 1),
            (volume(memory.clone(), "/dev/shm", false), 0),
            (volume(memory, "/v", false), 0),
            (part, 1),
        ] {
            let findings = check_spec(&spec);
            assert_eq!((findings.errors, findings.warnings.len()), (Vec::new(), warnings), "{spec}");
        }
    }
}
