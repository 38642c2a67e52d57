//! Provisions and deletes the PersistentVolumes of migd's CSI driver.
//!
//! A finalizer keeps a claim from before its managed volume is created until its PersistentVolume exists. Another keeps
//! that until the managed volume is removed. So no crash leaks one.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ClientError, ErrorKind, VolumeRequest, request};
use futures::{StreamExt, future};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{ObjectMeta, PostParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::events::{Event, EventType, Recorder};
use kube::runtime::watcher;
use kube::{Api, Resource, ResourceExt};

use super::objects::{self, Error, set_finalizer};
use super::{garbage, quantity};
use crate::CSI_DRIVER;

const FINALIZER: &str = "migd.internal/volume";
/// Kubernetes sets it on a claim that needs a new volume.
const PROVISIONER_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";
/// Tells Kubernetes to leave the deletion of a volume to its driver.
const PROVISIONED_ANNOTATION: &str = "pv.kubernetes.io/provisioned-by";
/// The smallest managed volume.
const SIZE_MIN_BYTES: u64 = 16 << 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

struct Context {
    kube: kube::Client,
    daemon: api::Client,
    recorder: Recorder,
}

/// Reconciles all claims and volumes, until it is dropped.
pub async fn run(kube: kube::Client, daemon: api::Client) {
    let context = Arc::new(Context { recorder: objects::recorder(&kube), kube: kube.clone(), daemon });
    let claims = Controller::new(Api::all(kube.clone()), watcher::Config::default())
        .run(provision, |_, _, _| Action::requeue(RETRY_INTERVAL), Arc::clone(&context))
        .for_each(objects::log_failure);
    let volumes = Controller::new(Api::all(kube), watcher::Config::default())
        .run(reclaim, |_, _, _| Action::requeue(RETRY_INTERVAL), context)
        .for_each(objects::log_failure);
    future::join(claims, volumes).await;
}

async fn provision(claim: Arc<PersistentVolumeClaim>, context: Arc<Context>) -> Result<Action, Error> {
    let is_ours = claim.annotations().get(PROVISIONER_ANNOTATION).is_some_and(|name| name == CSI_DRIVER);
    let Some(spec) = claim.spec.as_ref().filter(|_| is_ours) else { return Ok(Action::await_change()) };
    let (api, name) = (objects::beside(&context.kube, &*claim), format!("pvc-{}", claim.uid().unwrap_or_default()));
    let has_finalizer = claim.finalizers().iter().any(|finalizer| finalizer == FINALIZER);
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
        let (reason, action) = (reason.to_owned(), "Reconcile".to_owned());
        let event = Event { type_: EventType::Warning, reason, note: Some(note), action, secondary: None };
        objects::publish(&self.recorder, &event, &object.object_ref(&())).await;
        Ok(Action::requeue(RETRY_INTERVAL))
    }
}

/// The requested size in bytes, or why the claim can't be satisfied.
fn size(claim: &PersistentVolumeClaimSpec, class: &StorageClass) -> Result<u64, String> {
    let unsupported = [
        (
            claim.access_modes.iter().flatten().any(|mode| mode != "ReadWriteOnce"),
            "access modes other than ReadWriteOnce",
        ),
        (claim.volume_mode.as_deref() == Some("Block"), "volumeMode: Block"),
        (claim.data_source.is_some() || claim.data_source_ref.is_some(), "a dataSource"),
        (claim.selector.is_some(), "a selector"),
        (claim.volume_attributes_class_name.is_some(), "a volumeAttributesClassName"),
        (class.parameters.is_some() || class.mount_options.is_some(), "a StorageClass's parameters and mountOptions"),
    ];
    if let Some((_, feature)) = unsupported.iter().find(|(is_used, _)| *is_used) {
        return Err(format!("migd's volumes don't support {feature}"));
    }
    let requested = claim.resources.as_ref().and_then(|resources| resources.requests.as_ref()?.get("storage"));
    let size_bytes = requested.and_then(quantity::parse).ok_or("the claim requests no valid size")?.ceil() as u64;
    Ok(size_bytes.max(SIZE_MIN_BYTES))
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
    let spec = PersistentVolumeSpec {
        access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
        capacity: Some([("storage".to_owned(), Quantity(format!("{}Ki", size_bytes.div_ceil(1024))))].into()),
        claim_ref: Some(claim.object_ref(&())),
        csi: Some(CSIPersistentVolumeSource { fs_type: Some("ext4".to_owned()), ..source }),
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

fn describe(error: &ClientError) -> String {
    if let ClientError::Api(error) = error { error.full_message() } else { error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::super::tests::stored;
    use super::*;

    #[test]
    fn a_claim_of_release_0_4_and_its_volume_are_recognized() {
        let (claim, volume): (PersistentVolumeClaim, PersistentVolume) = (stored("claim"), stored("volume"));
        assert_eq!(claim.annotations()[PROVISIONER_ANNOTATION], CSI_DRIVER);
        assert_eq!(claim.finalizers(), [FINALIZER]);
        assert_eq!(volume.finalizers(), [FINALIZER]);
        let new = manifest(&claim, &StorageClass::default(), volume.name_any(), SIZE_MIN_BYTES);
        assert_eq!(new.spec.unwrap().csi, volume.spec.unwrap().csi);
    }
}
