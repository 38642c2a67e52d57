//! Conditional writes, retries and events, for any kind of object.

use std::collections::HashMap;
use std::fmt::{Debug, Display};
use std::time::{Duration, Instant};

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::runtime::controller;
use kube::runtime::events::{Event, EventType, Recorder};
use kube::{Api, Resource, ResourceExt};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::metrics::METRICS;

const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The API server rejects an event with a longer note.
const NOTE_MAX_BYTES: usize = 1024;

/// The failure of a reconciler.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Kubernetes(#[from] kube::Error),
    #[error(transparent)]
    Daemon(#[from] api::ClientError),
}

/// The delays of the objects whose reconciliations keep failing, by UID.
#[derive(Default)]
pub struct Backoff(Mutex<HashMap<Option<String>, (Instant, Duration)>>);

impl Backoff {
    /// Schedules the next attempt. The delay doubles while one failure follows the other.
    pub fn retry<K: Resource<DynamicType = ()>>(&self, object: &K) -> controller::Action {
        METRICS.failures.with_label_values(&[K::kind(&())]).inc();
        let mut delays = self.0.lock();
        delays.retain(|_, (failed_at, delay)| failed_at.elapsed() < *delay + RETRY_DELAY_MAX);
        let delay = delays.get(&object.uid()).map_or(RETRY_DELAY_MIN, |(_, last)| RETRY_DELAY_MAX.min(2 * *last));
        delays.insert(object.uid(), (Instant::now(), delay));
        controller::Action::requeue(delay)
    }
}

/// The objects of kind `K` in the namespace of `object`.
pub fn beside<K>(kube: &kube::Client, object: &impl Resource) -> Api<K>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
{
    Api::namespaced(kube.clone(), &object.namespace().unwrap_or_default())
}

/// Applies a merge patch, unless the object has changed.
pub async fn patch<K>(api: &Api<K>, object: &K, mut patch: Value) -> kube::Result<()>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    patch["metadata"]["resourceVersion"] = json!(object.resource_version());
    api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
}

/// Adds or removes a finalizer, unless the object has changed.
pub async fn set_finalizer<K>(api: &Api<K>, object: &K, finalizer: &str, is_set: bool) -> kube::Result<()>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    let others = object.finalizers().iter().map(String::as_str).filter(|other| *other != finalizer);
    let finalizers = Vec::from_iter(others.chain(is_set.then_some(finalizer)));
    patch(api, object, json!({ "metadata": { "finalizers": finalizers } })).await
}

/// Deletes an object if it still exists, but no other with its name.
pub async fn delete<K>(api: &Api<K>, object: &K) -> kube::Result<()>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    remove(api, object, DeleteParams::default()).await
}

/// As [`delete`], without waiting for the pod's kubelet.
pub async fn force_delete(api: &Api<Pod>, pod: &Pod) -> kube::Result<()> {
    remove(api, pod, DeleteParams::default().grace_period(0)).await
}

async fn remove<K>(api: &Api<K>, object: &K, options: DeleteParams) -> kube::Result<()>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    let this = options.preconditions(Preconditions { uid: object.uid(), resource_version: None });
    match api.delete(&object.name_any(), &this).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        result => result.map(drop),
    }
}

pub fn recorder(kube: &kube::Client) -> Recorder {
    Recorder::new(kube.clone(), "migd.internal/controller".into())
}

/// Publishes an event. Nothing depends on events, so a failure is only logged.
pub async fn publish(recorder: &Recorder, event: &Event, regarding: &ObjectReference) {
    let note = event.note.as_ref().map(|note| note[..note.floor_char_boundary(NOTE_MAX_BYTES)].to_owned());
    let (type_, reason, action) = (event.type_, event.reason.clone(), event.action.clone());
    if let Err(error) = recorder.publish(&Event { type_, reason, note, action, secondary: None }, regarding).await {
        tracing::warn!(%error, "can't publish an event");
    }
}

/// Publishes an event about a claim or a volume.
pub async fn report(recorder: &Recorder, regarding: &ObjectReference, type_: EventType, reason: &str, note: String) {
    // The recorder would take an event that differs only in its note for a repetition.
    let (reason, action) = (reason.to_owned(), format!("Reconcile-{:.8}", hex::encode(Sha256::digest(&note))));
    publish(recorder, &Event { type_, reason, note: Some(note), action, secondary: None }, regarding).await;
}

/// A daemon's error with its remedy.
pub fn describe(error: &api::ClientError) -> String {
    if let api::ClientError::Api(error) = error { error.full_message() } else { error.to_string() }
}

/// Logs a result of a [`controller::Controller`], which retries automatically.
pub async fn log_failure<T>(result: Result<T, controller::Error<Error, impl Display>>) {
    match result {
        Err(controller::Error::ReconcilerFailed(error, object)) => tracing::warn!("{object}: {error}"),
        Err(controller::Error::QueueError(error)) => tracing::warn!("can't watch objects: {error}"),
        _ => {}
    }
}
