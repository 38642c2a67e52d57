//! Enforces the cluster's NetworkPolicies for the migd pods of this node.
//!
//! Each pod's policy is [compiled](compile) into a file as soon as the pod is scheduled. The runtime creates no job without
//! that file, so a pod is never open before its policy applies. Later changes reach a job through its holder's node.

mod compile;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context;
use api::{ApiError, ClientError, ErrorKind, LifecycleRequest, NetworkPolicy, request};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::ResourceExt;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::compile::Cluster;
use crate::binding::{self, Binding, JOB_ANNOTATION, OBSERVER_ANNOTATION};
use crate::mirror::Mirror;
use crate::{RUNTIME_CLASS, paths};

/// How often a pod's job is checked while it doesn't exist, is busy, or has another holder.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often an observer's job is checked. If the controller fails after the handover, the holder is still annotated as one.
const OBSERVER_INTERVAL: Duration = Duration::from_secs(20);
/// How often a holder's job is checked, in case it was recreated.
const HOLDER_INTERVAL: Duration = Duration::from_secs(60);
/// A job on a node that doesn't respond delays the others for at most this long.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(5);

/// The policy that a pod needs.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Wanted {
    /// `NAMESPACE/NAME`.
    pod: String,
    job: String,
    is_observer: bool,
    policy: NetworkPolicy,
}

/// By the pods' UIDs.
type Policies = BTreeMap<String, Wanted>;

/// Keeps the files and the jobs of this node's pods up to date, forever. `observe` gets all pods after each change.
///
/// # Errors
/// If a watch ends.
pub async fn run(
    client: kube::Client,
    node: &str,
    daemon: &api::Client,
    observe: impl Fn(&[Arc<Pod>]),
) -> anyhow::Result<()> {
    let mut mirror = Mirror::new(client);
    let policies = mirror.watch("", |_| {}).await?;
    let namespaces = mirror.watch("", |_: &mut Namespace| {}).await?;
    let pods = mirror.watch("", trim).await?;
    let (sender, receiver) = watch::channel(Policies::new());
    let mut written = None;
    let pass = || {
        let cluster = Cluster { policies: policies.state(), namespaces: namespaces.state(), pods: pods.state() };
        observe(&cluster.pods);
        let wanted: Policies = cluster.pods.iter().filter_map(|pod| wanted(pod, node, &cluster)).collect();
        if written.as_ref() != Some(&wanted) {
            written = None;
            sender.send_replace(wanted.clone());
            let failure =
                || format!("can't write the pods' policies to {} on node {node}", paths::policies().display());
            write_files(&wanted).with_context(failure)?;
            written = Some(wanted);
        }
        Ok(())
    };
    tokio::try_join!(mirror.follow(pass), update_jobs(daemon, receiver)).map(drop)
}

/// Keeps what is needed of a pod. Every node has a copy of all pods.
fn trim(pod: &mut Pod) {
    pod.annotations_mut().retain(|key, _| key == JOB_ANNOTATION || key == OBSERVER_ANNOTATION);
    compile::trim(pod);
}

fn wanted(pod: &Pod, node: &str, cluster: &Cluster) -> Option<(String, Wanted)> {
    let spec = pod.spec.as_ref()?;
    if (spec.node_name.as_deref()?, spec.runtime_class_name.as_deref()?) != (node, RUNTIME_CLASS)
        || compile::has_ended(pod)
    {
        return None;
    }
    let uid = pod.uid()?;
    let job = pod.annotations().get(JOB_ANNOTATION).cloned().unwrap_or_else(|| binding::job_name(&uid));
    let name = format!("{}/{}", pod.namespace()?, pod.name_any());
    let is_observer = pod.annotations().contains_key(OBSERVER_ANNOTATION);
    Some((uid, Wanted { pod: name, job, is_observer, policy: cluster.policy_of(pod) }))
}

fn write_files(wanted: &Policies) -> io::Result<()> {
    let directory = paths::policies();
    fs::create_dir_all(&directory)?;
    for (uid, Wanted { policy, .. }) in wanted {
        host::durable::replace_unsynced(&directory.join(uid), &serde_json::to_vec(policy)?)?;
    }
    for entry in fs::read_dir(&directory)? {
        let entry = entry?;
        if entry.file_name().to_str().is_none_or(|uid| !wanted.contains_key(uid)) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// When the pods' jobs are checked next, by the pods' UIDs.
#[derive(Default)]
struct Schedule(HashMap<String, (Wanted, Instant)>);

impl Schedule {
    /// Selects the pods that are new or changed, or whose interval has passed.
    fn due(&mut self, mut pods: Policies, now: Instant) -> Policies {
        self.0.retain(|uid, (known, next)| pods.get(uid) == Some(known) && now < *next);
        pods.retain(|uid, _| !self.0.contains_key(uid));
        pods
    }

    fn checked(&mut self, uid: String, wanted: Wanted, is_holder: bool, now: Instant) {
        let interval = match (is_holder, wanted.is_observer) {
            (true, _) => HOLDER_INTERVAL,
            (false, true) => OBSERVER_INTERVAL,
            (false, false) => return,
        };
        self.0.insert(uid, (wanted, now + interval));
    }
}

async fn update_jobs(daemon: &api::Client, mut changes: watch::Receiver<Policies>) -> anyhow::Result<()> {
    let mut schedule = Schedule::default();
    let mut failures = HashMap::new();
    loop {
        let pods = changes.borrow_and_update().clone();
        failures.retain(|uid, _| pods.contains_key(uid));
        let due = schedule.due(pods, Instant::now());
        let results =
            join_all(due.iter().map(|(uid, wanted)| timeout(DAEMON_TIMEOUT, update_job(daemon, uid, wanted)))).await;
        for ((uid, wanted), result) in due.into_iter().zip(results) {
            match result.context("the job's node doesn't respond").and_then(|result| Ok(result?)) {
                Ok(is_holder) => {
                    failures.remove(&uid);
                    schedule.checked(uid, wanted, is_holder, Instant::now());
                }
                Err(error) => {
                    let count: &mut u32 = failures.entry(uid).or_default();
                    *count += 1;
                    // A job is unavailable for a moment when it starts or migrates.
                    if *count > 2 && count.is_power_of_two() {
                        let Wanted { pod, job, .. } = wanted;
                        tracing::warn!(pod, job, "can't apply the NetworkPolicies: {error:#}; retrying");
                    }
                }
            }
        }
        timeout(POLL_INTERVAL, changes.changed()).await.unwrap_or(Ok(()))?;
    }
}

/// Gives a pod's policy to its job. Returns `false` if the pod holds no job.
async fn update_job(daemon: &api::Client, uid: &str, wanted: &Wanted) -> Result<bool, ClientError> {
    let call = async |request| daemon.call(&request::Lifecycle::new(wanted.job.clone(), request)).await;
    let definition = match call(LifecycleRequest::Describe).await {
        Err(ClientError::Api(ApiError { kind: ErrorKind::NotFound, .. })) => None,
        report => report?.definition,
    };
    let Some(definition) = definition.filter(|it| Binding::of(&it.labels).is_some_and(|it| it.holder == uid)) else {
        return Ok(false);
    };
    // A change excludes other operations on the job for a moment.
    if definition.network.policy != wanted.policy {
        call(LifecycleRequest::SetNetworkPolicy(wanted.policy.clone())).await?;
        tracing::info!(pod = wanted.pod, job = wanted.job, "changed the network policy");
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(is_observer: bool) -> Wanted {
        Wanted { pod: "default/web".into(), job: "job".into(), is_observer, policy: NetworkPolicy::default() }
    }

    /// The seconds from a check of `checked` until the pod is due, if it is `current` from then on.
    fn seconds_until_due(checked: Wanted, is_holder: bool, current: Wanted) -> Option<u64> {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        schedule.checked("uid".into(), checked, is_holder, start);
        let pods = Policies::from([("uid".into(), current)]);
        (0..600).find(|&seconds| !schedule.due(pods.clone(), start + Duration::from_secs(seconds)).is_empty())
    }

    #[test]
    fn pods_that_may_get_a_job_are_checked_sooner_than_holders() {
        assert_eq!(seconds_until_due(pod(false), false, pod(false)), Some(0));
        assert_eq!(seconds_until_due(pod(true), false, pod(true)), Some(20));
        assert_eq!(seconds_until_due(pod(false), true, pod(false)), Some(60));
    }

    #[test]
    fn a_promoted_observer_is_checked_at_once() {
        assert_eq!(seconds_until_due(pod(true), false, pod(false)), Some(0));
    }
}
