//! Pauses the job for a daemon that reads its files. The pause ends on time even if that daemon hangs or dies.

use std::io;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use api::{ApiError, Connection, ErrorKind, Reply, ShimState};
use checkpoint::{Pauser, Sandbox};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::unbounded_channel;

use crate::Shared;
use crate::commands::{Command, CommandSender, Pause};

/// Serves pauses while pre-copy keeps the main thread busy.
#[derive(Debug, Clone, Default)]
pub struct MigrationPauses(Arc<Mutex<Option<Pauser>>>);

impl MigrationPauses {
    pub fn allow(&self, sandbox: &Sandbox) {
        *self.lock() = Some(sandbox.pauser());
    }

    /// Waits for a pause in progress, and refuses further ones.
    pub fn forbid(&self) {
        *self.lock() = None;
    }

    /// A forbidden pause gets no reply.
    fn hold(&self, pause: &Pause) {
        if let Some(pauser) = &*self.lock() {
            pause.report(pauser.paused(|| pause.wait()));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Pauser>> {
        self.0.lock()
    }
}

/// Handles a request on the control thread.
pub async fn serve(
    shared: &Shared,
    commands: &CommandSender,
    mut connection: Connection,
    timeout_ms: u64,
) -> io::Result<()> {
    let ((replies, mut replied), (resume, resumed)) = (unbounded_channel(), mpsc::channel());
    let pause = Pause { timeout: Duration::from_millis(timeout_ms), replies, resumed };
    if shared.status().state == ShimState::Running {
        commands.send(Command::Pause(pause));
    } else {
        let pauses = shared.pauses.clone();
        // A tracer is a thread, and its exit detaches whatever it could not. Without one, the pause is dropped.
        drop(std::thread::Builder::new().name("pause".into()).spawn(move || pauses.hold(&pause)));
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
pub fn hold(sandbox: &Sandbox, pause: &Pause) {
    pause.report(sandbox.paused(|| pause.wait()));
}

impl Pause {
    /// Confirms that the job is stopped, and waits. Returns whether the client has ended the pause in time.
    fn wait(&self) -> bool {
        // The client may have disconnected.
        let _ = self.replies.send(Ok(()));
        self.resumed.recv_timeout(self.timeout).is_ok()
    }

    fn report(&self, outcome: checkpoint::Result<bool>) {
        let failure = match outcome {
            Ok(is_in_time) => (!is_in_time).then(|| format!("its pause has exceeded {:?}", self.timeout)),
            Err(error) => Some(error.to_string()),
        };
        let _ = self.replies.send(failure.map_or(Ok(()), |cause| Err(ApiError::new(ErrorKind::Unavailable, cause))));
    }
}
