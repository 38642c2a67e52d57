//! Provisions, expands and deletes the PersistentVolumes of migd's CSI driver.
//!
//! A finalizer keeps a claim from before its managed volume is created until its PersistentVolume exists. Another keeps
//! that until the managed volume is removed. So no crash leaks one.

use std::sync::Arc;

use api::{ApiError, ClientError, ErrorKind, VolumeRequest, request};
use futures::{StreamExt, future};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::events::{EventType, Recorder};
use kube::runtime::watcher;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;

use super::garbage;
use super::objects::{self, Backoff, Error, describe, set_finalizer};
use crate::CSI_DRIVER;
use crate::csi::STANDBY_INTERVAL;
use crate::quantity;

const FINALIZER: &str = "migd.internal/volume";
/// Kubernetes sets it on a claim that needs a new volume.
const PROVISIONER_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";
/// Tells Kubernetes to leave the deletion of a volume to its driver.
const PROVISIONED_ANNOTATION: &str = "pv.kubernetes.io/provisioned-by";
/// The smallest managed volume.
const SIZE_MIN_BYTES: u64 = 16 << 20;
/// The parameter of a StorageClass, and the attribute of its volumes, with the age up to which a standby copy replaces a
/// lost volume.
pub const ALLOW_STALE: &str = "allowStale";
const ALLOW_STALE_DEFAULT: &str = "24h";

struct Context {
    kube: kube::Client,
    daemon: api::Client,
    recorder: Recorder,
    backoff: Backoff,
}

/// Reconciles all claims and volumes, until it is dropped.
pub async fn run(kube: kube::Client, daemon: api::Client) {
    let context = Arc::new(Context {
        recorder: objects::recorder(&kube),
        kube: kube.clone(),
        daemon,
        backoff: Backoff::default(),
    });
    let claims = Controller::new(Api::all(kube.clone()), watcher::Config::default())
        .run(provision, |object, _, context| context.backoff.retry(&*object), Arc::clone(&context))
        .for_each(objects::log_failure);
    let volumes = Controller::new(Api::all(kube), watcher::Config::default())
        .run(reclaim, |object, _, context| context.backoff.retry(&*object), context)
        .for_each(objects::log_failure);
    future::join(claims, volumes).await;
}

async fn provision(claim: Arc<PersistentVolumeClaim>, context: Arc<Context>) -> Result<Action, Error> {
    let has_finalizer = claim.finalizers().iter().any(|finalizer| finalizer == FINALIZER);
    if let Some(volume) = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref()).filter(|_| !has_finalizer) {
        return context.expand(&claim, volume).await;
    }
    let is_ours = claim.annotations().get(PROVISIONER_ANNOTATION).is_some_and(|name| name == CSI_DRIVER);
    let Some(spec) = claim.spec.as_ref().filter(|_| is_ours) else { return Ok(Action::await_change()) };
    let (api, name) = (objects::beside(&context.kube, &*claim), format!("pvc-{}", claim.uid().unwrap_or_default()));
    let volumes = Api::<PersistentVolume>::all(context.kube.clone());
    let is_deleted = claim.metadata.deletion_timestamp.is_some();

    if is_deleted || spec.volume_name.is_some() {
        if has_finalizer {
            if volumes.get_opt(&name).await?.is_none() {
                garbage::remove_volume(&context.daemon, &name).await?;
            }
            set_finalizer(&api, &*claim, FINALIZER, false).await?;
        }
    } else if !has_finalizer {
        set_finalizer(&api, &*claim, FINALIZER, true).await?;
    } else if volumes.get_opt(&name).await?.is_none() {
        let classes = Api::<StorageClass>::all(context.kube.clone());
        let class = classes.get(spec.storage_class_name.as_deref().unwrap_or_default()).await?;
        let created = async { create(&context.daemon, &name, size(spec, &class)?).await };
        match created.await {
            Ok(size_bytes) => {
                volumes.create(&PostParams::default(), &manifest(&claim, &class, name, size_bytes)).await?
            }
            Err(problem) => return context.report(&*claim, "ProvisioningFailed", problem).await,
        };
    }
    Ok(Action::await_change())
}

async fn reclaim(volume: Arc<PersistentVolume>, context: Arc<Context>) -> Result<Action, Error> {
    let ours =
        volume.spec.as_ref().and_then(|spec| Some((spec, spec.csi.as_ref().filter(|it| it.driver == CSI_DRIVER)?)));
    let Some((spec, source)) = ours else { return Ok(Action::await_change()) };
    let api = Api::all(context.kube.clone());
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let is_deleted = volume.metadata.deletion_timestamp.is_some();
    let is_unused = phase == Some("Released") || (is_deleted && spec.claim_ref.is_none());
    let is_retained = spec.persistent_volume_reclaim_policy.as_deref() != Some("Delete");

    if is_unused && !is_retained {
        // The cache may not show yet that an administrator has rescued the volume.
        let current: Option<PersistentVolume> = api.get_opt(&volume.name_any()).await?;
        if current.is_none_or(|current| current.resource_version() != volume.resource_version()) {
            return Ok(Action::await_change());
        }
        if let Err(error) = garbage::remove_volume(&context.daemon, &source.volume_handle).await {
            return context.report(&*volume, "VolumeFailedDelete", describe(&error)).await;
        }
        if !is_deleted {
            objects::delete(&api, &*volume).await?;
        }
    }
    if is_deleted && (is_unused || is_retained) && volume.finalizers().iter().any(|it| it == FINALIZER) {
        set_finalizer(&api, &*volume, FINALIZER, false).await?;
    }
    Ok(Action::await_change())
}

impl Context {
    async fn report(
        &self,
        object: &impl Resource<DynamicType = ()>,
        reason: &str,
        note: String,
    ) -> Result<Action, Error> {
        objects::report(&self.recorder, &object.object_ref(&()), EventType::Warning, reason, note).await;
        Ok(self.backoff.retry(object))
    }

    /// Grows the volume of a bound claim whose request has outgrown its capacity. Each step can be repeated.
    async fn expand(&self, claim: &PersistentVolumeClaim, name: &str) -> Result<Action, Error> {
        let capacity = claim.status.as_ref().and_then(|it| quantity::parse(it.capacity.as_ref()?.get("storage")?));
        let wanted =
            claim.spec.as_ref().and_then(requested_bytes).filter(|it| capacity.is_some_and(|has| *it > has as u64));
        let Some(size_bytes) = wanted else { return Ok(Action::await_change()) };
        let volumes = Api::<PersistentVolume>::all(self.kube.clone());
        let stored = volumes.get(name).await?;
        let bound = stored.spec.clone().filter(|it| it.claim_ref.iter().any(|bound| bound.uid == claim.uid()));
        let Some(source) = bound.and_then(|it| it.csi).filter(|it| it.driver == CSI_DRIVER) else {
            return Ok(Action::await_change());
        };
        let resize = request::Volumes::new(VolumeRequest::Resize { volume: source.volume_handle, size_bytes });
        let grown = match self.daemon.call(&resize).await {
            Ok(list) => list.volumes.first().and_then(|volume| volume.size_bytes).unwrap_or(0).max(size_bytes),
            Err(error) => return self.report(claim, "VolumeResizeFailed", describe(&error)).await,
        };
        let fields = json!({ "capacity": { "storage": in_kibibytes(grown) } });
        objects::patch(&volumes, &stored, json!({ "spec": fields })).await?;
        let claims = objects::beside::<PersistentVolumeClaim>(&self.kube, claim);
        claims
            .patch_status(&claim.name_any(), &PatchParams::default(), &Patch::Merge(json!({ "status": fields })))
            .await?;
        Ok(Action::await_change())
    }
}

/// The requested size in bytes, or why the claim can't be satisfied.
fn size(claim: &PersistentVolumeClaimSpec, class: &StorageClass) -> Result<u64, String> {
    let unsupported = [
        (
            claim.access_modes.iter().flatten().any(|mode| mode != "ReadWriteOnce" && mode != "ReadWriteOncePod"),
            "access modes other than ReadWriteOnce and ReadWriteOncePod",
        ),
        (claim.volume_mode.as_deref() == Some("Block"), "volumeMode: Block"),
        (claim.data_source.is_some() || claim.data_source_ref.is_some(), "a dataSource"),
        (claim.selector.is_some(), "a selector"),
        (claim.volume_attributes_class_name.is_some(), "a volumeAttributesClassName"),
        (class.mount_options.is_some(), "a StorageClass's mountOptions"),
    ];
    if let Some((_, feature)) = unsupported.iter().find(|(is_used, _)| *is_used) {
        return Err(format!("migd's volumes don't support {feature}"));
    }
    for (key, value) in class.parameters.iter().flatten() {
        let is_time = humantime::parse_duration(value).is_ok_and(|time| time >= api::Standby::INTERVAL_MIN);
        if !is_time || ![STANDBY_INTERVAL, ALLOW_STALE].contains(&key.as_str()) {
            let expected = format!("{STANDBY_INTERVAL} or {ALLOW_STALE} with a time of at least 1s");
            return Err(format!("StorageClass {} has the parameter {key}: {value}; use {expected}", class.name_any()));
        }
    }
    Ok(requested_bytes(claim).ok_or("the claim requests no valid size")?.max(SIZE_MIN_BYTES))
}

fn requested_bytes(claim: &PersistentVolumeClaimSpec) -> Option<u64> {
    Some(quantity::parse(claim.resources.as_ref()?.requests.as_ref()?.get("storage")?)?.ceil() as u64)
}

fn in_kibibytes(bytes: u64) -> Quantity {
    Quantity(format!("{}Ki", bytes.div_ceil(1024)))
}

/// Creates a managed volume unless it exists, and returns its size.
async fn create(daemon: &api::Client, name: &str, size_bytes: u64) -> Result<u64, String> {
    let call = async |request| daemon.call(&request::Volumes::new(request)).await;
    let list = match call(VolumeRequest::List { volume: Some(name.to_owned()) }).await {
        Err(ClientError::Api(ApiError { kind: ErrorKind::NotFound, .. })) => {
            call(VolumeRequest::Create { name: name.to_owned(), size_bytes: Some(size_bytes) }).await
        }
        list => list,
    };
    let list = list.map_err(|error| describe(&error))?;
    Ok(list.volumes.first().and_then(|volume| volume.size_bytes).unwrap_or(0).max(size_bytes))
}

fn manifest(claim: &PersistentVolumeClaim, class: &StorageClass, name: String, size_bytes: u64) -> PersistentVolume {
    let source =
        CSIPersistentVolumeSource { driver: CSI_DRIVER.into(), volume_handle: name.clone(), ..Default::default() };
    let mut volume_attributes = class.parameters.clone();
    if let Some(attributes) = volume_attributes.as_mut().filter(|all| all.contains_key(STANDBY_INTERVAL)) {
        attributes.entry(ALLOW_STALE.to_owned()).or_insert_with(|| ALLOW_STALE_DEFAULT.to_owned());
    }
    let spec = PersistentVolumeSpec {
        access_modes: claim.spec.as_ref().and_then(|spec| spec.access_modes.clone()),
        capacity: Some([("storage".to_owned(), in_kibibytes(size_bytes))].into()),
        claim_ref: Some(claim.object_ref(&())),
        csi: Some(CSIPersistentVolumeSource { fs_type: Some("ext4".to_owned()), volume_attributes, ..source }),
        persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
        storage_class_name: class.metadata.name.clone(),
        ..PersistentVolumeSpec::default()
    };
    let metadata = ObjectMeta {
        name: Some(name),
        annotations: Some([(PROVISIONED_ANNOTATION.to_owned(), CSI_DRIVER.to_owned())].into()),
        finalizers: Some(vec![FINALIZER.to_owned()]),
        ..ObjectMeta::default()
    };
    PersistentVolume { metadata, spec: Some(spec), status: None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::stored;

    #[test]
    fn a_claim_of_an_earlier_release_and_its_volume_are_recognized() {
        for (claim, volume) in stored::<PersistentVolumeClaim>("claim").zip(stored::<PersistentVolume>("volume")) {
            assert_eq!(claim.annotations()[PROVISIONER_ANNOTATION], CSI_DRIVER);
            assert_eq!(claim.finalizers(), [FINALIZER]);
            assert_eq!(volume.finalizers(), [FINALIZER]);
            let new = manifest(&claim, &StorageClass::default(), volume.name_any(), SIZE_MIN_BYTES);
            assert_eq!(new.spec.unwrap().csi, volume.spec.unwrap().csi);
        }
    }
}
