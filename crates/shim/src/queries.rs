//! Responds to queries about a running job.

use std::collections::BTreeMap;
use std::path::PathBuf;

use api::sockets::SocketDescription;
use api::{ApiError, StorageFile};

use super::commands::Query;
use super::job::Job;
use super::obstacles;

/// Returns the response, in the form that [`api::ShimRequest`] documents.
pub fn handle(job: &Job, query: Query) -> Result<serde_json::Value, ApiError> {
    match query {
        Query::Inspect => Ok(describe(job)),
        Query::Sockets => host::json::to_value(sockets(job)).map_err(ApiError::internal),
        Query::Connections => Ok(job.plane.connections().into()),
        Query::Network => host::json::to_value(job.plane.network()).map_err(ApiError::internal),
    }
}

fn sockets(job: &Job) -> Vec<SocketDescription> {
    let mut sockets = job.plane.describe();
    sockets.extend(netplane::datagram_sockets(job.sandbox.init_pid().as_raw()));
    sockets
}

/// The report for `migd inspect`.
fn describe(job: &Job) -> serde_json::Value {
    // Listing the sockets recalls the delegated ones.
    let net_threads = job.plane.threads();
    let pending = job.shared.obstacle();
    let blockers = job.inspect_processes().and_then(|mut source| {
        let storage = StorageFile::read(&job.shared.paths).unwrap_or_default().storage;
        source.close_connections_to(&storage.close_sockets.iter().map(PathBuf::from).collect::<Vec<_>>());
        source.blockers(&job.externals())
    });
    let (obstacles, error) = match blockers {
        // The pager's userfaultfd would look like the program's.
        _ if pending.is_some() => (Vec::from_iter(pending), None),
        Ok(blockers) => (blockers.iter().map(obstacles::of_blocker).chain(job.plane.obstacle()).collect(), None),
        Err(error) => (Vec::new(), Some(error.to_string())),
    };
    let home = job.shared.home();
    let home_bytes = home.as_ref().map_or(0, |home| home.sent_bytes + home.received_bytes);
    serde_json::json!({
        "device": job.links.device(),
        "home": home,
        "home_bytes": home_bytes,
        "memory_bytes": memory(job.sandbox.init_pid().as_raw()),
        "net_threads": net_threads,
        "pages_at": job.shared.pages_at(),
        "socket_memory_bytes": job.plane.socket_memory(),
        "sockets": socket_counts(&job.plane.describe()),
        "stay_reasons": obstacles.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "obstacles": obstacles,
        "stay_reasons_error": error,
    })
}

/// The resident memory of a process and its descendants, in bytes. Shared pages count once per process, as they do on a
/// migration's target.
fn memory(process: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes: u64 = resident.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0);
    let threads = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let children = threads.flat_map(|thread| {
        let children = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.split_whitespace().filter_map(|child| child.parse().ok()).collect::<Vec<i32>>()
    });
    kilobytes * 1024 + children.map(memory).sum::<u64>()
}

/// The number of sockets in each state; `migd inspect --sockets` lists them one by one.
fn socket_counts(sockets: &[SocketDescription]) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::new();
    for socket in sockets {
        *counts.entry(socket.state.as_str()).or_insert(0) += 1;
    }
    counts
}
