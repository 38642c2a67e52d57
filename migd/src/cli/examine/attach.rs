//! `migd attach` and `migd run --tty`: connects the user to a job's own standard streams.

use std::process::ExitCode;

use api::exec::{ExecReply, ExecRequest};
use api::{Client, Exit, request};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::cli::shared::output;
use crate::cli::shared::streams::read_stdin;
use crate::cli::shared::terminal::{self, DetachKeys, RawMode};

/// Standard input in chunks; `None` means end of file.
pub type Stdin = mpsc::Receiver<Option<Vec<u8>>>;

const HELP: &str = "\
Shows the job's new output, forwards input and signals, and exits with the job's status. If the job has a terminal, \
Ctrl-P and then Ctrl-Q detaches. Otherwise Ctrl-C interrupts the job; `migd logs -f` only watches.

Examples:
  migd attach web";

/// Arguments of `migd attach`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct AttachArgs {
    /// Don't forward standard input
    #[arg(long)]
    pub no_stdin: bool,
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    pub job: String,
}

/// Describes a running job's standard streams.
pub async fn describe(client: &Client, job: String) -> anyhow::Result<ExecReply> {
    Ok(client.call(&request::Exec::new(job, ExecRequest::Console { window: None })).await?)
}

/// Runs `stream` with the user's input until the job exits or the user detaches. End of file is not passed on, so that
/// the job's input stays open for the next client.
pub async fn interact(
    client: &Client,
    job: &ExecReply,
    has_input: bool,
    stream: impl AsyncFnOnce(Stdin) -> anyhow::Result<Exit>,
) -> anyhow::Result<ExitCode> {
    let resized = signal(SignalKind::window_change())?;
    let raw_mode = if job.terminal && has_input { RawMode::enter() } else { None };
    let (input, stdin) = mpsc::channel(1);
    let detached = async {
        let (mut chunks, mut keys) = (has_input.then(read_stdin), DetachKeys::default());
        while let Some(chunks) = &mut chunks
            && let Some(Some(chunk)) = chunks.recv().await
        {
            let Some(chunk) = (if raw_mode.is_some() { keys.filter(&chunk) } else { Some(chunk) }) else { return };
            // The receiver outlives this future.
            let _ = input.send(Some(chunk)).await;
        }
        std::future::pending().await
    };
    // `stream` is polled first, because it catches the signals that would leave the terminal in raw mode.
    tokio::select! {
        biased;
        exit = stream(stdin) => return Ok(ExitCode::from(exit?.shell_status())),
        never = terminal::follow_window(client, &job.id, resized), if job.terminal => match never {},
        () = detached => {}
    }
    drop(raw_mode);
    output::inform(&format!("detached from job {0}; `migd attach {0}` returns to it", job.name));
    Ok(ExitCode::SUCCESS)
}
