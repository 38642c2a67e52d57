//! Removes a node's oldest exited jobs, unless they have data besides their logs.

use std::collections::HashSet;

use daemon_node::node::registry::Registry;
use host::job_log;
use lifecycle::{Intent, Request};

/// Maximum number of such jobs that a node keeps.
const ENDED_MAX: usize = 200;
/// Maximum total size of their logs, in bytes. The state directory may be on tmpfs.
const ENDED_LOG_BYTES: u64 = 512 << 20;

/// Applies the limits. Stopped jobs, containers, and the last user of each volume stay until they are removed.
pub async fn apply(jobs: &Registry) {
    let mut all = jobs.all();
    all.sort_by_key(|job| std::cmp::Reverse(job.ended().map_or(u64::MAX, |ended| ended.finished_ms)));
    let (mut volumes, mut count, mut bytes) = (HashSet::new(), 0, 0);
    for job in all {
        let (status, known) = (job.handle.status().clone(), volumes.len());
        volumes.extend(status.description.volumes());
        let has_data = volumes.len() > known || !status.description.own_volumes().is_empty();
        if has_data || !status.is_released || status.state.version.intent != Intent::Exit {
            continue;
        }
        (count, bytes) = (count + 1, bytes + job_log::stored_bytes(&job.paths.output()));
        // The newest job stays, however large its log is.
        if (count > ENDED_MAX || count > 1 && bytes > ENDED_LOG_BYTES)
            && let Err(error) = job.handle.request(Request::Remove, "removed").await
        {
            return tracing::debug!(job = job.label(), %error, "the exited job was not removed");
        }
    }
}
