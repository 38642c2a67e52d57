//! Pauses a job, so that its files can be read as of one point in time.

use std::io;
use std::time::Duration;

use api::{ApiError, Connection, ErrorKind, Reply, ShimRequest};

use super::registry::LocalJob;
use super::shim_client::SHIM_TIMEOUT;

/// The shim resumes the job after this time, whatever the daemon does.
const PAUSE_MAX: Duration = Duration::from_secs(8);

impl LocalJob {
    /// Awaits `work` while all threads of the job are stopped. A job that has exited needs no pause.
    ///
    /// # Errors
    /// If the job can't be paused, or may have run meanwhile. The result of `work` must then not be used.
    pub async fn paused<T>(&self, work: impl Future<Output = T>) -> Result<T, ApiError> {
        let failed = |cause: &dyn std::fmt::Display| {
            let message = format!("can't pause job {} on node {}: {cause}", self.label(), self.file.node.name);
            ApiError::new(ErrorKind::Unavailable, message)
        };
        if self.ended().is_some() {
            let starts = || (self.handle.state().version.starts, self.handle.state().restarts);
            let (before, result) = (starts(), work.await);
            let is_held = self.handle.status().operation == Some(lifecycle::Operation::Handover);
            let may_restart = self.restart_at_ms().is_some() && !is_held;
            let is_idle = starts() == before && !may_restart && self.handle.status().has_exited;
            return if is_idle { Ok(result) } else { Err(failed(&"it is starting")) };
        }
        self.shim().require_supported().await?;
        let mut connection = Connection::connect(&self.paths.socket()).await.map_err(|error| failed(&error))?;
        let request = ShimRequest::Pause { timeout_ms: PAUSE_MAX.as_secs() * 1000 };
        confirm(&mut connection, &request).await.map_err(|error| failed(&error))?;
        let result = work.await;
        confirm(&mut connection, &()).await.map_err(|error| failed(&error))?;
        Ok(result)
    }
}

async fn confirm(connection: &mut Connection, message: &impl serde::Serialize) -> io::Result<()> {
    connection.send(message).await?;
    let reply = tokio::time::timeout(SHIM_TIMEOUT, connection.receive::<Reply<()>>()).await??;
    Result::from(reply.ok_or(io::ErrorKind::UnexpectedEof)?).map_err(|error: ApiError| io::Error::other(error.message))
}
