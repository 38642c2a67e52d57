//! Removes the jobs, address reservations and emptyDir volumes that no pod names.
//!
//! These are listed before the pods, and the pods are read as one consistent snapshot. A pod exists before anything is
//! created for it, and each new pod of a job exists before the former is deleted. So no snapshot misses a name in use.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use api::{ApiError, ClientError, ErrorKind, JobId, LifecycleRequest, StopOptions, VolumeRequest, request};
use futures::{StreamExt, future};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{ListParams, PartialObjectMeta};
use kube::runtime::{WatchStreamExt, watcher};
use tokio::sync::Notify;

use super::objects::Error;
use super::observe::UNFINISHED;
use super::pods::{self, CLASS_LABEL};
use crate::binding::{creator_of, namespace_of};

/// The longest and the shortest time between two sweeps.
const INTERVAL_MAX: Duration = Duration::from_secs(30);
const INTERVAL_MIN: Duration = Duration::from_secs(3);
const PAGE_SIZE: u32 = 500;

type Pods = Api<PartialObjectMeta<Pod>>;

/// Sweeps periodically and after a pod has ended, until it is dropped.
pub async fn run(kube: kube::Client, daemon: api::Client) {
    let (pods, ended) = (Pods::all(kube), Notify::new());
    let watch = async {
        let config = watcher::Config::default().labels(CLASS_LABEL).fields(UNFINISHED);
        let mut events = pin!(watcher(pods.clone(), config).default_backoff());
        while let Some(event) = events.next().await {
            if matches!(event, Ok(watcher::Event::Delete(_))) {
                ended.notify_one();
            }
        }
    };
    let sweeps = async {
        loop {
            if let Err(error) = sweep(&pods, &daemon).await {
                tracing::warn!(%error, "can't look for the jobs of deleted pods");
            }
            tokio::time::sleep(INTERVAL_MIN).await;
            let _ = tokio::time::timeout(INTERVAL_MAX - INTERVAL_MIN, ended.notified()).await;
        }
    };
    future::join(watch, sweeps).await;
}

async fn sweep(pods: &Pods, daemon: &api::Client) -> Result<(), Error> {
    let jobs = daemon.call(&request::Jobs::new(true)).await?.jobs;
    for job in &jobs {
        if let Err(error) = super::ephemeral_storage::enforce(&pods.clone().into_client(), job).await {
            tracing::warn!(job = job.name, %error, "can't evict its pod");
        }
    }
    let reservations = daemon.call(&request::Addresses::new()).await?.reservations;
    let volumes = daemon.call(&request::Volumes::new(VolumeRequest::List { volume: None })).await?.volumes;
    let names = jobs.iter().map(|job| &job.name).chain(reservations.iter().map(|it| &it.name));
    let names = names.chain(volumes.iter().map(|volume| &volume.name));
    let mut garbage = BTreeSet::from_iter(names.filter(|name| creator_of(name).is_some()).cloned());

    // The short list usually settles it. But a running job must not depend on its pod's label.
    let unfinished = ListParams::default().fields(UNFINISHED).limit(PAGE_SIZE);
    for selection in [unfinished.clone().labels(CLASS_LABEL), unfinished] {
        let mut next_page = Some(selection);
        while let Some(selection) = next_page.filter(|_| !garbage.is_empty()) {
            let page = pods.list(&selection).await?;
            for pod in &page {
                let (own, continued) = pods::jobs(&pod.metadata);
                // Admission doesn't guard the annotations of other pods than migd's.
                let is_neighbor = |name: &&String| {
                    let mut namespaces = jobs.iter().filter(|job| job.name == **name).filter_map(namespace_of);
                    namespaces.all(|it| Some(it) == pod.metadata.namespace.as_deref())
                };
                for name in continued.filter(is_neighbor).into_iter().chain([&own]) {
                    garbage.remove(name);
                }
            }
            next_page = page.metadata.continue_.filter(|it| !it.is_empty()).map(|it| selection.continue_token(&it));
        }
    }

    for name in garbage {
        let ids = jobs.iter().filter(|job| job.name == name).map(|job| job.id.job).collect();
        match remove(daemon, &name, ids).await {
            Ok(()) => tracing::info!(job = name, "removed, because its pod is gone"),
            Err(error) => tracing::warn!(job = name, %error, "can't remove it, although its pod is gone"),
        }
    }
    Ok(())
}

async fn remove(daemon: &api::Client, name: &str, job_ids: Vec<JobId>) -> Result<(), ClientError> {
    for id in job_ids {
        let stop = request::Lifecycle::new(id.to_string(), LifecycleRequest::Stop(StopOptions::default()));
        unless_absent(daemon.call(&stop).await)?;
        unless_absent(daemon.call(&request::Remove::new(id.to_string())).await)?;
    }
    unless_absent(daemon.call(&request::ReleaseReservation::new(name.to_owned())).await)?;
    remove_volume(daemon, name).await
}

/// Removes a managed volume, if it exists. That fails while a job has it.
pub async fn remove_volume(daemon: &api::Client, name: &str) -> Result<(), ClientError> {
    unless_absent(daemon.call(&request::Volumes::new(VolumeRequest::Remove { volume: name.to_owned() })).await)
}

fn unless_absent<T>(result: Result<T, ClientError>) -> Result<(), ClientError> {
    match result {
        Err(ClientError::Api(ApiError { kind: ErrorKind::NotFound, .. })) => Ok(()),
        result => result.map(drop),
    }
}
