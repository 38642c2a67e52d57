//! `migd upgrade` and `migd restart`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use api::upgrade::{UpgradeBegun, UpgradeOptions, UpgradeStage, UpgradeStatus};
use api::{ApiError, AttachEvent, Client, ClientError, ErrorKind, LifecycleRequest, ShimRequest, StopOptions, request};
use serde::Serialize;

use crate::cli::Target;
use crate::cli::shared::{duration, env_file, failure, output};

/// The default of `--grace` while both versions run.
const GRACE_MS: u64 = 30_000;
/// How long the job's node may be unreachable, as when its daemon restarts, and the delay between attempts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// The most output of a failed version that is shown.
const OUTPUT_LINES: usize = 10;
const OUTPUT_BYTES: u64 = 4 << 10;

/// The text after the options in the help of `migd upgrade`.
pub const UPGRADE_HELP: &str = "\
The new version starts beside the old one, and binds the same TCP ports. It is ready when it accepts connections on them \
and passes the job's health check. It then gets all new connections, and the old version is stopped once it has finished \
its own. If the new version fails, the old one goes on.

A job that writes data is upgraded as with --hold: one with a writable volume or bind mount, a file lock, or a file \
other than a log that it has open for writing.

A container is always upgraded as with --hold. With a new image, it gets an empty writable layer and keeps its volumes.

Exit status: 0 if the job was upgraded; 4 if the new version failed; 126 or 127 if its program can't be executed or \
doesn't exist; 1 for other errors.";

/// Arguments of `migd upgrade`.
#[derive(Debug, clap::Args)]
pub struct UpgradeArgs {
    /// Stop the old version first, and keep new connections waiting until the new one is ready. For programs that can't
    /// run twice [default for a job that writes data]
    #[arg(long)]
    hold: bool,
    /// Run both versions at once even if the job writes data. This can corrupt the files of a database
    #[arg(long, conflicts_with = "hold")]
    side_by_side: bool,
    #[command(flatten)]
    timing: Timing,
    /// How long the new version must have run before it gets connections [default: 1s, or 0 for a server with --hold]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ms)]
    min_uptime: Option<u64>,
    /// TCP ports on which the new version must accept connections to be ready, or none [default: the old version's]
    #[arg(long, value_name = "PORT,...", value_parser = parse_ports)]
    ports: Option<Ports>,
    /// Add or change an environment variable; NAME alone passes its current value (repeatable)
    #[arg(short, long = "env", value_name = "NAME[=VALUE]", value_parser = env_file::parse_variable)]
    env: Vec<(String, Option<String>)>,
    /// Read such variables from a file, one per line (repeatable)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Working directory of the new version [default: the old version's]
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<PathBuf>,
    #[command(flatten)]
    image: super::container::ImageChoice,
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    job: String,
    /// The new program and its arguments [default: the same command, whose files may have changed]
    #[arg(value_name = "COMMAND", trailing_var_arg = true)]
    command: Vec<String>,
}

/// Arguments of `migd restart`.
#[derive(Debug, clap::Args)]
pub struct RestartArgs {
    #[command(flatten)]
    timing: Timing,
    /// Job names, IDs or unique ID prefixes
    #[arg(value_name = "JOB", required = true)]
    jobs: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct Timing {
    /// How long the old processes may take to finish their connections, before they get the stop signal [default: 30s,
    /// or 1s while new connections wait]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ms)]
    grace: Option<u64>,
    /// How long they may then take to exit, before they are killed [default: the job's --stop-timeout]
    #[arg(short, long, value_name = "DURATION", value_parser = duration::parse_ms)]
    time: Option<u64>,
    /// How long the new processes may take to become ready
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration::parse_ms)]
    timeout: u64,
}

#[derive(Debug, Clone)]
struct Ports(Vec<u16>);

fn parse_ports(text: &str) -> Result<Ports, String> {
    let ports = text.split(',').filter(|_| text != "none").map(|port| port.parse().ok().filter(|port| *port > 0));
    ports.collect::<Option<_>>().map(Ports).ok_or_else(|| "expected ports such as 80,443, or none".to_owned())
}

impl Timing {
    fn to_options(&self, hold: bool) -> UpgradeOptions {
        UpgradeOptions {
            hold,
            grace_ms: self.grace.unwrap_or(if hold { UpgradeOptions::GRACE_WITH_HOLD_MS } else { GRACE_MS }),
            is_grace_chosen: self.grace.is_some(),
            timeout_ms: self.timeout,
            stop_timeout_ms: self.time,
            ..Default::default()
        }
    }
}

/// The result of an upgrade, as `--json` prints it.
#[derive(Debug, Serialize)]
struct Report {
    job: String,
    id: String,
    node: String,
    #[serde(flatten)]
    status: UpgradeStatus,
}

/// `migd upgrade`.
pub async fn upgrade(target: &Target, args: UpgradeArgs) -> anyhow::Result<ExitCode> {
    let UpgradeArgs { hold, side_by_side, timing, min_uptime, ports, env, env_file, workdir, image, job, command } =
        args;
    let mut options = timing.to_options(hold || image.is_given());
    (options.min_uptime_ms, options.side_by_side) = (min_uptime, side_by_side);
    if min_uptime.is_some_and(|min_uptime| min_uptime >= options.timeout_ms) {
        return Err(ApiError::new(ErrorKind::Invalid, "--timeout must be longer than --min-uptime").into());
    }
    options.ports = ports.map(|Ports(ports)| ports);
    options.change.argv = Some(command).filter(|command| !command.is_empty());
    options.change.cwd = workdir.map(std::path::absolute).transpose()?.map(|path| path.display().to_string());
    let listed = env_file.iter().map(|file| env_file::read(file)).collect::<anyhow::Result<Vec<_>>>()?;
    let with_value =
        |(name, value): (String, Option<String>)| Some((name.clone(), value.or(std::env::var(name).ok())?));
    options.change.env = listed.into_iter().flatten().chain(env).filter_map(with_value).collect();

    let client = target.client()?;
    options.image = image.resolve(&client).await?;
    let request = request::Upgrade::new(job, Box::new(options));
    let UpgradeBegun { job, id, node, status, .. } = client.call(&request).await?;
    let begun = Report { job: job.clone(), id: id.to_string(), node, status: status? };
    let mut report = tokio::select! {
        report = follow(&client, begun, true) => report?,
        _ = tokio::signal::ctrl_c() => {
            let hint = format!("`migd logs {job}` and `migd inspect {job}` show its outcome");
            return Ok(failure::report(failure::INTERRUPTED, &format!("the upgrade of job {job} continues"), Some(&hint)));
        }
    };
    if let Some(error) = report.status.error.take() {
        return Ok(report_failure(&client, &report, &error).await);
    }
    let UpgradeStatus { ready_after_ms, held_ms, .. } = report.status;
    let held = held_ms.map(|ms| format!(", new connections waited for up to {ms} ms")).unwrap_or_default();
    let text =
        format!("Upgraded {} on {}: ready after {} ms{held}.\n", report.job, report.node, ready_after_ms.unwrap_or(0));
    output::result(&report, &text)?;
    Ok(ExitCode::SUCCESS)
}

/// `migd restart`. A failure of one job doesn't stop the others.
pub async fn restart(target: &Target, args: RestartArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let mut code = ExitCode::SUCCESS;
    for job in &args.jobs {
        match restart_one(&client, job, &args.timing).await {
            Ok(report) => match &report.status.error {
                Some(error) => code = report_failure(&client, &report, error).await,
                None => output::result(&report, &format!("{}\n", report.job))?,
            },
            Err(error) => {
                failure::show(&error);
                code = failure::status(&error, failure::GENERAL);
            }
        }
    }
    Ok(code)
}

async fn restart_one(client: &Client, job: &str, timing: &Timing) -> anyhow::Result<Report> {
    let request = request::Upgrade::new(job.to_owned(), Box::new(timing.to_options(true)));
    let UpgradeBegun { job, id, node, status, .. } = client.call(&request).await?;
    if let Ok(status) = status {
        return follow(client, Report { job, id: id.to_string(), node, status }, false).await;
    }
    let options = StopOptions { timeout_ms: timing.time, ..Default::default() };
    let request = request::Lifecycle::new(id.to_string(), LifecycleRequest::Restart(options));
    let restarted = client.call(&request).await?;
    output::warn(&restarted.warnings);
    let status = UpgradeStatus { stage: UpgradeStage::Finished, ..Default::default() };
    Ok(Report { job, id: id.to_string(), node: restarted.job.node.clone(), status })
}

async fn next_status(client: &Client, report: &Report) -> anyhow::Result<UpgradeStatus> {
    let question = host::json::to_value(ShimRequest::FollowUpgrade(Box::new(report.status.clone())))?;
    let response = client.call(&request::Ask::new(report.id.clone(), question)).await?;
    Ok(serde_json::from_value(response.answer)?)
}

/// Waits for the end of an upgrade.
async fn follow(client: &Client, mut report: Report, shows_progress: bool) -> anyhow::Result<Report> {
    let (mut shown, mut heard) = (None, Instant::now());
    output::warn(&std::mem::take(&mut report.status.warnings));
    if let Some(reason) = report.status.hold_reason.take() {
        output::note(&format!("job {} is stopped before its new version starts, because {reason}", report.job));
    }
    while report.status.stage != UpgradeStage::Finished {
        if shows_progress && shown.replace(report.status.stage) != Some(report.status.stage) {
            describe(&report.status).iter().for_each(|text| output::inform(text));
        }
        match next_status(client, &report).await {
            Ok(next) => (report.status, heard) = (next, Instant::now()),
            // The job has exited after the failure.
            Err(_) if report.status.error.is_some() => break,
            Err(error) if is_outage(&error) && heard.elapsed() < RECONNECT_TIMEOUT => {
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
            Err(error) => return Err(error),
        }
    }
    let UpgradeStatus { unfinished_connections, killed, error, .. } = &report.status;
    if shows_progress && error.is_none() && *unfinished_connections > 0 {
        output::note(&format!("the old version still had {unfinished_connections} connections after the grace period"));
    }
    if *killed {
        output::warning(&format!("the old processes of job {} ignored their stop signal, and were killed", report.job));
    }
    Ok(report)
}

fn is_outage(error: &anyhow::Error) -> bool {
    failure::api_error(error).map_or(error.is::<ClientError>(), |error| error.kind == ErrorKind::Unavailable)
}

fn describe(status: &UpgradeStatus) -> Option<&'static str> {
    Some(match status.stage {
        UpgradeStage::Starting => "waiting for the new version to become ready",
        UpgradeStage::Draining => "the old version gets no more connections, and finishes its open ones",
        UpgradeStage::Stopping => "stopping the old version",
        UpgradeStage::Discarding => "stopping the new version, which has failed",
        UpgradeStage::RollingBack => "starting the old version again",
        _ => return None,
    })
}

/// Prints why an upgrade has failed, with the job's output of that time.
async fn report_failure(client: &Client, report: &Report, error: &ApiError) -> ExitCode {
    let text = last_output(client, report).await.unwrap_or_default();
    let lines: Vec<_> = text.lines().map(output::sanitize).collect();
    let lines = &lines[lines.len().saturating_sub(OUTPUT_LINES)..];
    let message = match lines {
        [] => error.message.clone(),
        _ => format!("{}. The job's last output:\n  {}", error.message, lines.join("\n  ")),
    };
    failure::report(failure::ABORTED, &message, error.hint.as_deref())
}

async fn last_output(client: &Client, report: &Report) -> Option<String> {
    let (from, until) = (report.status.output_from?, report.status.output_until?);
    let from_offset = from.max(until.saturating_sub(OUTPUT_BYTES));
    let request = request::Attach::new(report.id.clone(), from_offset, false);
    let (_, mut connection): (api::JobView, _) = client.stream(&request).await.ok()?;
    let (mut bytes, mut next) = (Vec::new(), from_offset);
    while next < until
        && let Ok(Some(AttachEvent::Output(output))) = connection.receive().await
    {
        next = output.offset + output.bytes.len() as u64;
        bytes.extend(output.bytes.into_iter().take(usize::try_from(until.saturating_sub(output.offset)).ok()?));
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
