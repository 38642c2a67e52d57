//! `trail.json` in a job's directory: the job's [`Trail`] when it arrived. Every migration passes the trail on, whatever
//! has started it.

use std::path::PathBuf;
use std::time::Duration;

use api::unix_ms;
use balance::balancer::trail::Trail;
use daemon_node::node::registry::{LocalJob, Phase, Registry};
use daemon_node::state_dir::write_json;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
struct TrailFile {
    written_ms: u64,
    trail: Trail,
}

fn path(job: &LocalJob) -> PathBuf {
    job.paths.root().join("trail.json")
}

/// The present trail of a job on the node with this name.
pub fn read(job: &LocalJob, node_name: &str) -> Trail {
    match std::fs::read(path(job)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
        Some(TrailFile { written_ms, mut trail }) => {
            trail.advance(Duration::from_millis(unix_ms().saturating_sub(written_ms)));
            trail
        }
        None if job.file.receive => Trail::default(),
        None => Trail::started_on(node_name),
    }
}

/// The trail with which a job leaves the node with this name.
pub fn for_departure(jobs: &Registry, job: &LocalJob, node_name: &str) -> Trail {
    let stays = |other: &LocalJob| other.status().phase == Phase::Running && other.destination().is_none();
    let mut trail = read(job, node_name);
    trail.leave(node_name, jobs.all().iter().any(|other| stays(other)));
    trail
}

/// Saves the trail of an arriving job. A failure only makes the job count as a guest without a past.
pub fn write(job: &LocalJob, trail: Trail) {
    if let Err(error) = write_json(&path(job), &TrailFile { written_ms: unix_ms(), trail }) {
        tracing::warn!(job = job.label(), %error, "can't record where the job has been");
    }
}
