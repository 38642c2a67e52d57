//! `migd fetch`, and the same at the end of `migd run` in the foreground.

use std::process::ExitCode;

use api::{ApiError, Client, ClientError, ErrorKind, FetchReport, request};

use crate::cli::Target;
use crate::cli::shared::output;

/// Arguments of `migd fetch`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The files get the paths that the job has used, and never replace a file that was changed on this node. \
A directory volume follows once the job has exited."
)]
pub struct FetchArgs {
    /// Job name, ID or unique ID prefix
    job: String,
}

pub async fn fetch(target: &Target, args: FetchArgs) -> anyhow::Result<ExitCode> {
    let report = target.client()?.call(&request::FetchFiles::new(args.job, None)).await?;
    let text =
        describe(&report).unwrap_or_else(|| format!("node {} has the files of job {} already", report.to, report.job));
    output::result(&report, &format!("{text}\n"))?;
    let Some(directory) = report.in_use.first() else { return Ok(ExitCode::SUCCESS) };
    let FetchReport { job, from, .. } = &report;
    let error =
        ApiError::new(ErrorKind::Conflict, format!("the volume {directory} stays on node {from} while job {job} runs"));
    Err(error
        .hint(format!("copy files from it with `migd cp`, or fetch it later: migd wait {job}; migd fetch {job}"))
        .into())
}

/// Brings back the results of a job that was started on node `started_on`, and has exited on another.
pub async fn after_exit(client: &Client, (id, name): (&str, &str), started_on: &str) -> anyhow::Result<()> {
    match client.call(&request::FetchFiles::new(id.to_owned(), Some(started_on.to_owned()))).await {
        Ok(report) => describe(&report).iter().for_each(|text| output::inform(text)),
        Err(ClientError::Api(error)) => {
            let message = format!(
                "job {name} has exited on another node, and its files are still there: {}",
                error.full_message()
            );
            return Err(ApiError::new(error.kind, message).hint(format!("then get them: migd fetch {name}")).into());
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// `None` if nothing was fetched.
fn describe(FetchReport { job, from, files, directories, .. }: &FetchReport) -> Option<String> {
    let count = (*files > 0).then(|| format!("{files} {}", if *files == 1 { "file" } else { "files" }));
    let parts = Vec::from_iter(directories.iter().cloned().chain(count));
    (!parts.is_empty()).then(|| format!("fetched {} of job {job} from node {from}", parts.join(", ")))
}
