//! Pauses the job for a daemon that reads its files. The pause ends on time even if that daemon hangs or dies.

use std::io;
use std::sync::mpsc;
use std::time::Duration;

use api::{ApiError, Connection, ErrorKind, PauseRequest, Reply, ShimState};
use checkpoint::Sandbox;
use tokio::sync::mpsc::unbounded_channel;

use crate::Shared;
use crate::commands::{Command, CommandSender, Pause};

/// Handles a request on the control thread.
pub async fn serve(
    shared: &Shared,
    commands: &CommandSender,
    mut connection: Connection,
    request: PauseRequest,
) -> io::Result<()> {
    let PauseRequest::Pause { timeout_ms } = request else { return Err(io::ErrorKind::Unsupported.into()) };
    let ((replies, mut replied), (resume, resumed)) = (unbounded_channel(), mpsc::channel());
    let pause = Pause { timeout: Duration::from_millis(timeout_ms), replies, resumed };
    // A migration keeps the main thread busy.
    if shared.status().state == ShimState::Running {
        commands.send(Command::Pause(pause));
    } else {
        drop(pause);
    }
    let absent = || Err(ApiError::new(ErrorKind::Unavailable, "it is migrating or has exited"));
    connection.send(&Reply::from(replied.recv().await.unwrap_or_else(absent))).await?;
    if connection.receive::<()>().await?.is_some() {
        // The second reply tells if the pause had ended already.
        let _ = resume.send(());
        connection.send(&Reply::from(replied.recv().await.unwrap_or_else(absent))).await?;
    }
    Ok(())
}

/// Carries out a pause on the main thread.
pub fn hold(sandbox: &Sandbox, Pause { timeout, replies, resumed }: Pause) {
    let held = sandbox.paused(|| {
        // The client may have disconnected.
        let _ = replies.send(Ok(()));
        resumed.recv_timeout(timeout)
    });
    let failure = match held {
        Ok(held) => held.err().map(|_| format!("its pause has exceeded {timeout:?}")),
        Err(error) => Some(error.to_string()),
    };
    let _ = replies.send(failure.map_or(Ok(()), |cause| Err(ApiError::new(ErrorKind::Unavailable, cause))));
}
