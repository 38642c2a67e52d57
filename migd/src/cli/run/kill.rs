//! `migd kill` and `migd rm`.

use std::process::ExitCode;

use super::wait;
use crate::cli::Target;
use crate::cli::shared::{failure, output};
use api::{
    ApiError, Client, ClientError, ErrorKind, JobState, LifecycleReport, LifecycleRequest, StopOptions, parse_signal,
    request,
};

/// How often `migd rm -f` kills a job, which its policy may have restarted in between.
const KILL_ATTEMPTS: usize = 3;

/// Arguments of `migd kill`.
#[derive(Debug, clap::Args)]
pub struct KillArgs {
    /// Signal to send, by name or number
    #[arg(short, long, value_name = "SIGNAL", default_value = "TERM", value_parser = parse_signal)]
    pub signal: i32,
    /// Job names, IDs or unique ID prefixes
    #[arg(required = true, value_name = "JOB")]
    pub jobs: Vec<String>,
}

/// Arguments of `migd rm`.
#[derive(Debug, clap::Args)]
pub struct RmArgs {
    /// Kill jobs that are running or waiting to be restarted, and ignore jobs that don't exist
    #[arg(short, long)]
    force: bool,
    /// Only show the jobs, and the volumes that would be deleted with them
    #[arg(long)]
    dry_run: bool,
    /// Job names, IDs or unique ID prefixes
    #[arg(required = true, value_name = "JOB")]
    pub jobs: Vec<String>,
}

/// `migd kill`.
pub async fn kill(target: &Target, args: KillArgs) -> anyhow::Result<ExitCode> {
    let (client, signal) = (target.client()?, args.signal);
    each(args.jobs, async |job| client.call(&request::Kill::new(job, signal)).await, ("signal", signal.into())).await
}

/// `migd rm`.
pub async fn rm(target: &Target, args: RmArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    if args.dry_run {
        let mut code = ExitCode::SUCCESS;
        for job in args.jobs {
            if let Err(error) = show_removal(&client, job, args.force).await {
                failure::show(&error);
                code = ExitCode::from(failure::GENERAL);
            }
        }
        return Ok(code);
    }
    let remove = async |job| match args.force {
        true => kill_and_remove(&client, job).await.or_else(|error| ignore(ErrorKind::NotFound, error)),
        false => client.call(&request::Remove::new(job)).await,
    };
    each(args.jobs, remove, ("removed", true.into())).await
}

async fn show_removal(client: &Client, job: String, force: bool) -> anyhow::Result<()> {
    let request = request::Lifecycle::new(job.clone(), LifecycleRequest::Describe);
    let LifecycleReport { job: found, own_volumes, .. } = match client.call(&request).await {
        Err(error) if force => return Ok(ignore(ErrorKind::NotFound, error)?),
        report => report?,
    };
    let name = &found.name;
    if !force && !matches!(found.state, JobState::Exited | JobState::InFile) {
        let error = ApiError::new(ErrorKind::Conflict, format!("job {name} on node {} is still running", found.node));
        return Err(error.hint(format!("stop it first: migd stop {name}; or add -f")).into());
    }
    let volumes: String = own_volumes.iter().map(|volume| format!("would delete its volume {volume}\n")).collect();
    let json = serde_json::json!({ "job": job, "removed": false, "volumes": own_volumes });
    Ok(output::result(&json, &format!("would remove job {name} and its log\n{volumes}"))?)
}

async fn kill_and_remove(client: &Client, mut job: String) -> Result<(), ClientError> {
    for attempt in 0..KILL_ATTEMPTS {
        match client.call(&request::Remove::new(job.clone())).await {
            Err(ClientError::Api(error)) if error.kind == ErrorKind::Conflict => {}
            removed => return removed,
        }
        let needs_stop = match kill_and_wait(client, &job).await {
            // The job's node doesn't respond. A stop waits for the end of the job's lease.
            Err(ClientError::Api(error)) if error.kind == ErrorKind::Unavailable => true,
            id => {
                job = id?;
                // Only a stop ends the delivery of an exited job's last data.
                attempt > 0
            }
        };
        if needs_stop {
            let options = StopOptions { signal: Some(nix::libc::SIGKILL), ..Default::default() };
            let stopped = client.call(&request::Lifecycle::new(job.clone(), LifecycleRequest::Stop(options))).await;
            // The job may have just failed over.
            stopped.map(drop).or_else(|error| ignore(ErrorKind::Conflict, error))?;
        }
    }
    client.call(&request::Remove::new(job)).await
}

/// Returns the job's ID.
async fn kill_and_wait(client: &Client, job: &str) -> Result<String, ClientError> {
    let (view, events) = wait::subscribe(client, job).await?;
    let killed = client.call(&request::Kill::new(view.id.to_string(), nix::libc::SIGKILL)).await;
    // The job may have just exited.
    killed.or_else(|error| ignore(ErrorKind::Invalid, error))?;
    wait::await_exit(client, &view, events).await?;
    Ok(view.id.to_string())
}

fn ignore(kind: ErrorKind, error: ClientError) -> Result<(), ClientError> {
    if matches!(&error, ClientError::Api(error) if error.kind == kind) { Ok(()) } else { Err(error) }
}

/// Sends one request per job. A failure sets the exit status but does not stop the remaining requests. With
/// `--json`, each success prints the job and the field `done`.
async fn each(
    jobs: Vec<String>,
    request: impl AsyncFn(String) -> Result<(), ClientError>,
    done: (&str, serde_json::Value),
) -> anyhow::Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    for job in jobs {
        if let Err(error) = request(job.clone()).await {
            failure::show(&error.into());
            code = ExitCode::from(failure::GENERAL);
        } else {
            output::result(&serde_json::json!({ "job": job, done.0: done.1 }), "")?;
        }
    }
    Ok(code)
}
