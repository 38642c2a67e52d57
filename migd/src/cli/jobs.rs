//! `migd kill` and `migd rm`.

use std::process::ExitCode;

use nix::sys::signal::Signal;

use super::{Target, failure, output};
use api::{Client, DaemonRequest};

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
    /// Job names, IDs or unique ID prefixes
    #[arg(required = true, value_name = "JOB")]
    pub jobs: Vec<String>,
}

/// `migd kill`.
pub async fn kill(target: &Target, args: KillArgs) -> anyhow::Result<ExitCode> {
    let signal = args.signal;
    each(&target.client()?, args.jobs, |job| DaemonRequest::Kill { job, signal }, ("signal", signal.into())).await
}

/// `migd rm`.
pub async fn rm(target: &Target, args: RmArgs) -> anyhow::Result<ExitCode> {
    each(&target.client()?, args.jobs, |job| DaemonRequest::Remove { job }, ("removed", true.into())).await
}

/// Sends one request per job. A failure sets the exit status but does not stop the remaining requests. With
/// `--json`, each success prints the job and the field `done`.
async fn each(
    client: &Client,
    jobs: Vec<String>,
    request: impl Fn(String) -> DaemonRequest,
    done: (&str, serde_json::Value),
) -> anyhow::Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    for job in jobs {
        if let Err(error) = client.request::<()>(&request(job.clone())).await {
            failure::show(&error.into());
            code = ExitCode::from(failure::GENERAL);
        } else {
            output::result(&serde_json::json!({ "job": job, done.0: done.1 }), "")?;
        }
    }
    Ok(code)
}

/// Parses a signal number, or a signal name with or without `SIG`.
pub fn parse_signal(text: &str) -> Result<i32, String> {
    // Real-time signals have numbers only.
    const LAST: i32 = 64;
    if let Ok(number) = text.parse::<i32>() {
        return if (0..=LAST).contains(&number) { Ok(number) } else { Err(format!("unknown signal {number}")) };
    }
    let name = text.to_ascii_uppercase();
    let name = if name.starts_with("SIG") { name } else { format!("SIG{name}") };
    name.parse::<Signal>().map(|signal| signal as i32).map_err(|_| format!("unknown signal {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        for text in ["KILL", "SIGKILL", "sigkill", "9"] {
            assert_eq!(parse_signal(text), Ok(9));
        }
        assert!(parse_signal("65").is_err());
        assert!(parse_signal("NOPE").is_err());
    }
}
