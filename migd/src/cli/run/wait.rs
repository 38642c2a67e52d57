//! `migd wait`.

use std::process::ExitCode;

use crate::cli::Target;
use crate::cli::shared::streams::open_with_retry;
use crate::cli::shared::{failure, output};
use api::{AttachEvent, Client, ClientError, Connection, ErrorKind, Exit, JobListing, JobView, request};

/// Arguments of `migd wait`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the exit status of each job: 128+N if signal N killed it, and 255 if it was lost. A job \
that waits to be restarted counts as exited.

Examples:
  migd run -d --name batch -- sleep 1
  migd wait batch"
)]
pub struct WaitArgs {
    /// Job names, IDs or unique ID prefixes
    #[arg(required = true, value_name = "JOB")]
    jobs: Vec<String>,
}

/// `migd wait`.
pub async fn wait(target: &Target, args: WaitArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    // All at once, because a job may be restarted or removed while an earlier one is awaited.
    let spawn = |job: String| {
        let client = client.clone();
        tokio::spawn(async move { exit_of(&client, &job).await })
    };
    let mut code = ExitCode::SUCCESS;
    for waiting in args.jobs.into_iter().map(spawn).collect::<Vec<_>>() {
        match waiting.await? {
            Ok((job, exit)) => {
                let status = exit.shell_status();
                let result = serde_json::json!({ "id": job.id, "name": job.name, "exit": exit, "status": status });
                output::result(&result, &format!("{status}\n"))?;
            }
            Err(error) => {
                failure::show(&error.into());
                code = ExitCode::from(failure::GENERAL);
            }
        }
    }
    Ok(code)
}

async fn exit_of(client: &Client, selector: &str) -> Result<(JobView, Exit), ClientError> {
    match subscribe(client, selector).await {
        Ok((job, events)) => Ok((job.clone(), await_exit(client, &job, events).await?)),
        // A job that was lost with its node is only listed.
        Err(ClientError::Api(error)) if error.kind == ErrorKind::NotFound => {
            let JobListing { jobs, .. } = client.call(&request::Jobs::new(true)).await?;
            let is_named = |job: &JobView| {
                job.name == selector || (selector.len() > 1 && job.id.job.as_str().starts_with(selector))
            };
            let lost = jobs.into_iter().rfind(|job| job.exit == Some(Exit::Lost) && is_named(job));
            Ok((lost.ok_or(error)?, Exit::Lost))
        }
        Err(error) => Err(error),
    }
}

/// Opens the stream of a job's events, without its output.
pub async fn subscribe(client: &Client, selector: &str) -> Result<(JobView, Connection), ClientError> {
    client.stream(&request(selector)).await
}

/// Reads that stream until the job has exited, across migrations and restarts of the daemon.
pub async fn await_exit(client: &Client, job: &JobView, mut events: Connection) -> Result<Exit, ClientError> {
    loop {
        match events.receive::<AttachEvent>().await {
            Ok(Some(AttachEvent::Exited(exit))) => return Ok(exit),
            Ok(Some(AttachEvent::Failed(error))) => return Err(error.into()),
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => events = open_with_retry(client, &request(&job.id.to_string())).await?,
        }
    }
}

fn request(selector: &str) -> request::Attach {
    request::Attach::new(selector.to_owned(), u64::MAX, false)
}
