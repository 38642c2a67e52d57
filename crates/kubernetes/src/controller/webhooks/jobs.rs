//! Keeps a Job from acting on the moment in which it has neither the source nor the clone of a migration.
//!
//! Its controller reads a cache, so it may act after that moment. It repeats a request that fails.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use crate::controller::pods;
use crate::controller::resource::{Phase, PodMigration};

const INDEX_ANNOTATION: &str = "batch.kubernetes.io/job-completion-index";

/// The results of a Job's migrations.
enum HandOvers {
    InProgress,
    /// The clones that it has got, and has not counted yet.
    Done(Vec<Pod>),
}

/// Whether a new pod would do the work of one that migrates.
pub async fn is_duplicate(kube: &kube::Client, namespace: &str, pod: &Pod) -> kube::Result<bool> {
    let Some(owner) = pods::controller(pod).filter(|owner| owner.kind == "Job") else { return Ok(false) };
    let HandOvers::Done(clones) = hand_overs(kube, namespace, &owner.uid).await? else { return Ok(true) };
    let index = pod.annotations().get(INDEX_ANNOTATION);
    if clones.is_empty() || index.is_some() {
        // A Job may keep tracking a failed index until it has created the next pod.
        let has_failed = |it: &Pod| it.status.iter().any(|status| status.phase.as_deref() == Some("Failed"));
        return Ok(clones.iter().any(|it| it.annotations().get(INDEX_ANNOTATION) == index && !has_failed(it)));
    }
    let Job { spec, status, .. } = Api::namespaced(kube.clone(), namespace).get(&owner.name).await?;
    let (spec, succeeded) = (spec.unwrap_or_default(), status.and_then(|status| status.succeeded).unwrap_or(0));
    let wanted = spec.parallelism.unwrap_or(1).min(spec.completions.map_or(i32::MAX, |all| all - succeeded));
    let selector = spec.selector.and_then(|it| it.try_into().ok()).unwrap_or_default();
    let all = Api::<Pod>::namespaced(kube.clone(), namespace)
        .list_metadata(&ListParams::default().labels_from(&selector))
        .await?;
    let present = all.into_iter().map(|it| Pod { metadata: it.metadata, ..Pod::default() }).filter(is_uncounted);
    Ok(present.count() >= wanted.try_into().unwrap_or(0))
}

/// Whether a pod that has migrated keeps a Job from being complete. Without `completions`, a Job is so when it sees one
/// success and no active pod.
pub async fn is_working(kube: &kube::Client, namespace: &str, job: &Job) -> kube::Result<bool> {
    Ok(match hand_overs(kube, namespace, &job.uid().unwrap_or_default()).await? {
        HandOvers::InProgress => true,
        HandOvers::Done(clones) => !clones.iter().all(pods::has_ended),
    })
}

async fn hand_overs(kube: &kube::Client, namespace: &str, job_uid: &str) -> kube::Result<HandOvers> {
    let migrations = Api::<PodMigration>::namespaced(kube.clone(), namespace).list(&ListParams::default()).await?;
    let mut clones = Vec::new();
    for status in migrations.into_iter().filter_map(|migration| migration.status) {
        match status.clone_name.filter(|_| status.workload.is_some_and(|owner| owner.uid == job_uid)) {
            Some(name) if status.vacated.is_some() => {
                clones.extend(Api::namespaced(kube.clone(), namespace).get_opt(&name).await?.filter(is_uncounted));
            }
            Some(_) if status.phase == Phase::Replacing => return Ok(HandOvers::InProgress),
            _ => {}
        }
    }
    Ok(HandOvers::Done(clones))
}

fn is_uncounted(pod: &Pod) -> bool {
    pods::is_tracked(pod) && !pods::is_deleted(pod)
}
