//! Validates pods and Services against the other objects of their namespace. Lists come from the API server's cache.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec, Service};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::eviction::{Policy, Rules};
use super::support::{self, Findings, Mobility};
use crate::CSI_DRIVER;
use crate::controller::metadata::POLICY_ANNOTATION;
use crate::controller::plan;
use crate::controller::pods::{self, CLASS_LABEL};

/// The label of a pod or a namespace that puts it into Istio's ambient mesh.
const AMBIENT_LABEL: &str = "istio.io/dataplane-mode";

pub async fn pod(kube: &kube::Client, rules: &Rules, namespace: &str, pod: &Pod) -> kube::Result<Findings> {
    let mut findings = support::check(pod, &claims(kube, namespace, pod.spec.as_ref()).await?);
    let around = Api::<Namespace>::all(kube.clone()).get_metadata(namespace).await?;
    if pod.labels().get(AMBIENT_LABEL).or(around.labels().get(AMBIENT_LABEL)).is_some_and(|mode| mode == "ambient") {
        findings.errors.push(format!("{AMBIENT_LABEL}: ambient, because the pod would bypass the mesh"));
    }
    if pods::controller(pod).is_none_or(|owner| owner.kind == "StatefulSet") {
        let loss = "the kubelet's pod totals omit it, and cAdvisor's series lack its labels";
        findings.warnings.push(format!("after a pod that keeps its name has migrated, {loss}"));
    }
    if let Some(owner) = pods::controller(pod).filter(|owner| !plan::is_supported(owner)) {
        let outcome = match rules.policy_of(pod) {
            _ if owner.kind == "DaemonSet" => "leave it on its node".to_owned(),
            Policy::Evict => "evict it".to_owned(),
            Policy::Block => format!("wait for it, unless it has the annotation {POLICY_ANNOTATION}=Evict"),
        };
        findings.warnings.push(format!("the pod of a {} can't migrate, so a drain will {outcome}", owner.kind));
    }
    if let Err(value) = Policy::of(pod) {
        findings.errors.push(format!("{POLICY_ANNOTATION}: {value}; use Block or Evict"));
    }
    let services = Api::<Service>::namespaced(kube.clone(), namespace).list(&ListParams::default().match_any()).await?;
    findings.errors.extend(services.iter().filter_map(|service| conflict(service, pod.labels())));
    Ok(findings)
}

pub async fn service(kube: &kube::Client, namespace: &str, service: &Service) -> kube::Result<Findings> {
    let pods = Api::<Pod>::namespaced(kube.clone(), namespace);
    let pods = pods.list_metadata(&ListParams::default().labels(CLASS_LABEL).match_any()).await?;
    let error =
        pods.iter().find_map(|pod| Some(format!("{}, such as {}", conflict(service, pod.labels())?, pod.name_any())));
    Ok(Findings { errors: Vec::from_iter(error), warnings: Vec::new() })
}

/// Those claims of a pod that exist.
pub async fn claims(
    kube: &kube::Client,
    namespace: &str,
    spec: Option<&PodSpec>,
) -> kube::Result<BTreeMap<String, Mobility>> {
    let mut claims = BTreeMap::new();
    for name in Vec::from_iter(pods::claims(spec)) {
        if let Some(claim) = Api::namespaced(kube.clone(), namespace).get_opt(name).await? {
            claims.insert(name.clone(), classify(kube, claim).await?);
        }
    }
    Ok(claims)
}

/// Connections through a Service with node-local endpoints would break when the pod leaves the node.
fn conflict(service: &Service, labels: &BTreeMap<String, String>) -> Option<String> {
    let spec = service.spec.as_ref()?;
    let selector = spec.selector.as_ref().filter(|selector| !selector.is_empty())?;
    let policies = [("external", &spec.external_traffic_policy), ("internal", &spec.internal_traffic_policy)];
    let (kind, _) = policies.into_iter().find(|(_, policy)| policy.as_deref() == Some("Local"))?;
    let selects = selector.iter().all(|(key, value)| labels.get(key) == Some(value));
    selects.then(|| format!("{kind}TrafficPolicy: Local in Service {}, which selects its pods", service.name_any()))
}

async fn classify(kube: &kube::Client, claim: PersistentVolumeClaim) -> kube::Result<Mobility> {
    let spec = claim.spec.unwrap_or_default();
    let driver = match (spec.volume_name, spec.storage_class_name.filter(|class| !class.is_empty())) {
        (Some(volume), _) => {
            let volume = Api::<PersistentVolume>::all(kube.clone()).get_opt(&volume).await?;
            volume.and_then(|volume| Some(volume.spec?.csi?.driver))
        }
        (None, Some(class)) => Api::<StorageClass>::all(kube.clone()).get_opt(&class).await?.map(|it| it.provisioner),
        (None, None) => None,
    };
    let allows = |mode: &str| spec.access_modes.iter().flatten().any(|allowed| allowed == mode);
    Ok(if driver.as_deref() == Some(CSI_DRIVER) {
        Mobility::Own
    } else if allows("ReadWriteMany") {
        Mobility::Writable
    } else if allows("ReadOnlyMany") {
        Mobility::ReadOnly
    } else {
        Mobility::SingleNode
    })
}
