//! Runs a command for the shim itself, such as a health check, and collects its output.

use std::time::Duration;

use tokio::sync::oneshot;

use crate::Shared;
use crate::commands::{Command, CommandSender, ExecStart};
use api::exec::{ExecCommand, ExecEvent, ExecInput};
use api::{ApiError, Exit, ShimState};

/// The most output that is kept.
const OUTPUT_BYTES: usize = 4 << 10;

/// The outcome of [`run_captured`]. `output` is the beginning of standard output and standard error together.
#[derive(Debug)]
pub enum Captured {
    /// The command has exited.
    Exited { exit: Exit, output: Vec<u8> },
    /// The command's process group was killed after the timeout.
    TimedOut { output: Vec<u8> },
    /// The command couldn't be started.
    NotStarted(ApiError),
    /// The job is migrating or doesn't run on this node.
    Interrupted,
}

/// Runs a command as the job's user, with the job's environment. It is killed when a migration begins, and when the
/// future is dropped.
pub async fn run_captured(
    shared: &Shared,
    commands: &CommandSender,
    command: ExecCommand,
    timeout: Duration,
) -> Captured {
    if shared.status().state != ShimState::Running {
        return Captured::Interrupted;
    }
    let (reply, started) = oneshot::channel();
    commands.send(Command::Exec(Box::new(ExecStart { id: None, command, container: None, user: None, reply })));
    let client = match started.await {
        Ok(Ok(Some(client))) => client,
        Ok(Err(error)) => return Captured::NotStarted(error),
        Ok(Ok(None)) | Err(_) => return Captured::Interrupted,
    };
    // Neither this message nor the acknowledgements can be invalid.
    let mut client = scopeguard::guard(client, |client| drop(client.handle_input(&ExecInput::HangUp)));
    let mut output = Vec::new();
    let exited = tokio::time::timeout(timeout, async {
        loop {
            match client.poll_event() {
                Some(ExecEvent::Output(piece)) => {
                    output.extend(piece.bytes.iter().take(OUTPUT_BYTES - output.len()));
                    let _ = client.handle_input(&ExecInput::Received { bytes: piece.offset + 1 });
                    // A command that writes without end must not starve the timer and the other tasks.
                    tokio::task::yield_now().await;
                }
                Some(ExecEvent::Exited(Exit::Lost) | ExecEvent::Moved { .. }) => return None,
                Some(ExecEvent::Exited(exit)) => return Some(exit),
                Some(_) => {}
                None => client.changed().await,
            }
        }
    });
    match exited.await {
        Ok(Some(exit)) => Captured::Exited { exit, output },
        Ok(None) => Captured::Interrupted,
        Err(_) => Captured::TimedOut { output },
    }
}
