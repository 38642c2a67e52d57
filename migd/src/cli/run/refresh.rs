//! `migd refresh`.

use std::process::ExitCode;

use api::{LifecycleRequest, request};

use crate::cli::Target;
use crate::cli::shared::{failure, output};

/// Arguments of `migd refresh`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A job that has migrated has private copies of the files and directories that it mounts read-only \
with -v. They follow their origins within seconds. This updates them at once, and compares their content. On their own node, it mounts again those that were replaced. \
`migd restart` does both too."
)]
pub struct RefreshArgs {
    /// Job names, IDs or unique ID prefixes
    #[arg(value_name = "JOB", required = true)]
    jobs: Vec<String>,
}

/// A failure of one job doesn't stop the others.
pub async fn refresh(target: &Target, args: RefreshArgs) -> anyhow::Result<ExitCode> {
    let (client, mut code) = (target.client()?, ExitCode::SUCCESS);
    for job in args.jobs {
        match client.call(&request::Lifecycle::new(job, LifecycleRequest::Refresh)).await {
            Ok(report) => output::result(&report.job, &format!("{}\n", report.job.name))?,
            Err(error) => {
                let error = error.into();
                failure::show(&error);
                code = failure::status(&error, failure::GENERAL);
            }
        }
    }
    Ok(code)
}
