//! Which pod a shim serves, and which job belongs to it.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context, ensure};
use api::{Client, JobView};

use crate::binding::{self, Binding, FINISHED_ANNOTATION, JOB_ANNOTATION, OBSERVER_ANNOTATION, Role};
use crate::pod_settings::{self, PodSettings};

/// A pod, as containerd describes it.
#[derive(Debug, Clone)]
pub struct Identity {
    pub uid: String,
    /// `NAMESPACE/NAME`.
    pub name: String,
    /// The job that it claims to continue.
    continues: Option<String>,
    /// Whether it is forbidden to create a job.
    pub only_observes: bool,
    /// The exit codes of the containers that finished before it continued the job.
    pub finished: BTreeMap<String, u32>,
    /// The name of the pod that will replace this one on its node.
    pub successor: Option<String>,
    pub settings: Option<PodSettings>,
}

impl Identity {
    pub fn new(uid: &str, namespace: &str, name: &str, notes: &HashMap<String, String>) -> anyhow::Result<Identity> {
        let name = format!("{namespace}/{name}");
        // The controller couldn't tell when to remove its job.
        ensure!(binding::creator_of(&binding::job_name(uid)).is_some(), "static pod {name} can't run under migd");
        let finished = notes.get(FINISHED_ANNOTATION).map(|json| serde_json::from_str(json)).transpose();
        let settings = notes.get(pod_settings::ANNOTATION).map(|json| serde_json::from_str(json)).transpose();
        Ok(Identity {
            settings: settings.with_context(|| format!("pod {name} has an invalid {}", pod_settings::ANNOTATION))?,
            finished: finished
                .with_context(|| format!("pod {name} has an invalid {FINISHED_ANNOTATION}"))?
                .unwrap_or_default(),
            uid: uid.to_owned(),
            name,
            continues: notes.get(JOB_ANNOTATION).filter(|job| binding::creator_of(job).is_some()).cloned(),
            successor: notes.get(binding::SUCCESSOR_ANNOTATION).cloned(),
            only_observes: notes.contains_key(OBSERVER_ANNOTATION),
        })
    }

    /// The name of the job that is bound to the pod, or else of the one that it may create.
    pub async fn find_job(&self, daemon: &Client) -> anyhow::Result<String> {
        let own = binding::job_name(&self.uid);
        for name in self.continues.iter().chain(self.only_observes.then_some(&own)) {
            if binding::describe(daemon, name).await?.is_some_and(|job| self.role_in(&job).is_some()) {
                return Ok(name.clone());
            }
        }
        ensure!(!self.only_observes, "pod {} is part of a migration, but no job is bound to it", self.name);
        Ok(own)
    }

    fn role_in(&self, job: &JobView) -> Option<Role> {
        Binding::of(&job.labels)?.role(&self.uid)
    }
}
