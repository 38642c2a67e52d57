//! Tells whether a job is still working or waits for events, for the readiness of a job without a health check.

use std::{fs, io};

use api::{Connection, Reply};

/// Handles a request.
pub async fn serve(mut connection: Connection) -> io::Result<()> {
    connection.send(&Reply::Ok(tokio::task::spawn_blocking(is_busy).await?)).await
}

/// Whether a thread of the job is runnable or waits for a disk. The job's processes are the shim's descendants.
fn is_busy() -> bool {
    let mut processes = vec![std::process::id()];
    while let Some(process) = processes.pop() {
        for thread in fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten() {
            let read = |file| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
            let is_active = || read("stat").rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'D']));
            if process != std::process::id() && is_active() {
                return true;
            }
            processes.extend(read("children").split_whitespace().filter_map(|child| child.parse::<u32>().ok()));
        }
    }
    false
}
