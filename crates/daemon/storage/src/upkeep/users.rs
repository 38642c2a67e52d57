//! The jobs that have volumes, in any state.

use std::sync::Arc;

use api::{ApiError, JobState};
use cluster_addr::VolumeRecord;
use daemon_node::node::Node;
use daemon_node::node::locate::{self, Located};
use daemon_node::store::census::Census;
use daemon_node::store::manifests::Records;
use daemon_node::task::boxed;
use lifecycle::{Custody, Intent};

/// All jobs of the cluster. Read them after the volumes: a job that takes a volume later changes its record.
pub struct Users {
    /// Those with a claim come first, then the latest.
    pub jobs: Vec<User>,
    /// The nodes that don't respond, and may have jobs that the store doesn't list.
    pub silent: Vec<String>,
}

pub struct User {
    /// It has `ended` unless it has a claim.
    pub job: Located,
    pub is_stopped: bool,
    /// A job on a node that has not registered may have none.
    pub records: Option<Records>,
}

impl User {
    pub fn has(&self, volume: &VolumeRecord) -> bool {
        let is_last = volume.job == Some(self.job.id);
        // The manifest of a job that has just been restored
        // still lists the volumes that the checkpoint's have replaced.
        let current = self.records.as_ref().filter(|records| !records.awaits_manifest());
        is_last || current.is_some_and(|records| records.has_volume(&volume.id))
    }

    /// Whether the job is on this node, and neither runs nor waits to be restarted.
    pub fn is_idle_on(&self, node: &str) -> bool {
        let is_held = self.records.as_ref().is_none_or(|records| records.custody() == Some(Custody::Held));
        is_held && self.job.ended && self.job.node == node
    }
}

impl Users {
    /// # Errors
    /// If the store doesn't respond.
    #[boxed]
    pub async fn read(node: &Arc<Node>) -> Result<Users, ApiError> {
        let census = Census::read(&node.store).await?;
        let mut jobs = Vec::from_iter(Records::list(&node.store).await?.into_iter().filter_map(of_records));
        jobs.sort_by_key(|user| user.job.ended);
        let absent = Vec::from_iter(census.absent.into_iter().map(|absent| absent.name));
        if absent.is_empty() {
            return Ok(Users { jobs, silent: Vec::new() });
        }
        let is_absent = |name: &String| absent.contains(name);
        let (entries, silent) = locate::query_all_nodes(node).await;
        for entry in entries {
            if is_absent(&entry.node) && jobs.iter().all(|user| user.job.id != entry.id.job) {
                let (is_stopped, view) = (entry.stopped, entry);
                let job = Located {
                    ended: view.state == JobState::Exited,
                    id: view.id.job,
                    name: view.name,
                    node: view.node,
                };
                jobs.push(User { job, is_stopped, records: None });
            }
        }
        Ok(Users { jobs, silent: silent.into_iter().map(|silent| silent.node).filter(is_absent).collect() })
    }

    pub fn of(&self, volume: &VolumeRecord) -> Vec<&User> {
        self.jobs.iter().filter(|user| user.has(volume)).collect()
    }
}

fn of_records(records: Records) -> Option<User> {
    let (record, ended) = (records.job()?, records.claim.is_none());
    let job = Located { id: record.id, name: record.name.clone(), node: record.owner.node.clone(), ended };
    let is_stopped = records.manifest().is_some_and(|manifest| manifest.version.intent == Intent::Stop);
    Some(User { job, is_stopped, records: Some(records) })
}
