//! `migd stop`, `migd start` and `migd update`, and the options of `migd run` that say how a job stops and restarts.

use std::process::ExitCode;

use clap::{ArgMatches, Command};

use super::placement::ConstraintChanges;
use super::ready::{self, ReadyArgs};
use super::standby::StandbyArgs;
use crate::cli::Target;
use crate::cli::shared::resources::{or_none, parse_cpus, parse_memory, parse_pids};
use crate::cli::shared::storage::{self, StaleArgs};
use crate::cli::shared::target::node_name;
use crate::cli::shared::{duration, failure, output};
use api::{
    Client, ClientError, JobDefinition, JobUpdate, LifecycleReport, LifecycleRequest, Recovery, RestartPolicy,
    StopOptions, parse_signal, request,
};

/// The heading of these options in the help of `migd run`.
pub const HEADING: &str = "Stopping and restarting";
/// How long a job with `--rm` is kept for a client that still has to read its output, and then removes it.
const CLIENT_TIMEOUT_MS: u64 = 60_000;
/// How long it is kept for `--wait`, which prints the last output of a job that fails.
const LAST_OUTPUT_TIMEOUT_MS: u64 = 5_000;

/// The options of `migd run`.
#[derive(Debug, clap::Args)]
pub struct LifecycleArgs {
    #[command(flatten)]
    policy: ChosenPolicy,
    /// Remove the job and its log when it exits
    #[arg(long, help_heading = HEADING)]
    rm: bool,
    /// Signal with which `migd stop` and a shutdown ask the job to exit [default: TERM, or the image's]
    #[arg(long, value_name = "SIGNAL", value_parser = parse_stop_signal, help_heading = HEADING)]
    pub(crate) stop_signal: Option<i32>,
    /// How long the job may then take before it is killed, such as 30 or 2m [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, help_heading = HEADING)]
    stop_timeout: Option<u64>,
}

impl LifecycleArgs {
    /// Adds the options to a definition. With neither `--detach` nor `--wait`, call [`LifecycleArgs::clean_up`] later.
    pub fn apply(&self, definition: &mut JobDefinition, detach: bool, wait: bool) {
        definition.set_restart_policy(self.policy.0);
        let lifecycle = &mut definition.lifecycle;
        lifecycle.stop_signal = self.stop_signal.unwrap_or(lifecycle.stop_signal);
        lifecycle.stop_timeout_ms = self.stop_timeout.unwrap_or(lifecycle.stop_timeout_ms);
        lifecycle.remove_after_ms = self.rm.then_some(match (wait, detach) {
            (true, _) => LAST_OUTPUT_TIMEOUT_MS,
            (false, true) => 0,
            (false, false) => CLIENT_TIMEOUT_MS,
        });
    }

    /// Applies `--rm` to a job, if it has exited.
    pub async fn clean_up(&self, client: &Client, id: &str) {
        if self.rm {
            // Otherwise the job's node removes it later.
            let _ = client.call(&request::Remove::new(id.to_owned())).await;
        }
    }
}

/// The value of `--restart`. The arguments of `migd run` declare that option, and have only whether it is set.
#[derive(Debug)]
struct ChosenPolicy(RestartPolicy);

impl clap::FromArgMatches for ChosenPolicy {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ChosenPolicy, clap::Error> {
        let text = matches.try_get_raw("restart").ok().flatten().and_then(|mut values| values.next()?.to_str());
        Ok(ChosenPolicy(text.and_then(|text| text.parse().ok()).unwrap_or_default()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = ChosenPolicy::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for ChosenPolicy {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

/// Parses a restart policy into whether it ever restarts the job.
pub fn parse_restart(text: &str) -> Result<bool, String> {
    Ok(text.parse::<RestartPolicy>()? != RestartPolicy::No)
}

/// Arguments of `migd stop`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Returns when the jobs have exited and their names are free. A stopped job is not restarted, and \
keeps its addresses and its log until `migd start` or `migd rm`.

Examples:
  migd stop web cache
  migd stop -s INT -t 2m db"
)]
pub struct StopArgs {
    #[command(flatten)]
    options: StopOverrides,
    /// Job names, IDs or unique ID prefixes
    #[arg(required = true, value_name = "JOB")]
    jobs: Vec<String>,
}

/// The options that override how a job is stopped.
#[derive(Debug, clap::Args)]
pub struct StopOverrides {
    /// Signal that asks the job to exit [default: the job's --stop-signal]
    #[arg(short, long, value_name = "SIGNAL", value_parser = parse_stop_signal)]
    signal: Option<i32>,
    /// How long to wait before killing the job, such as 0, 30 or 2m [default: the job's --stop-timeout]
    #[arg(short, long, visible_alias = "timeout", value_name = "DURATION", value_parser = parse_timeout)]
    time: Option<u64>,
}

impl StopOverrides {
    /// The options for the daemon.
    pub fn to_options(&self) -> StopOptions {
        StopOptions { signal: self.signal, timeout_ms: self.time }
    }
}

/// Arguments of `migd start`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Each job gets the command, environment, name, addresses, published ports and volumes that it \
had, and its log continues. The jobs start in the order given. A job that runs is left as it is.

Examples:
  migd stop web
  migd start --wait web
  migd stop cache
  migd start cache --on b")]
pub struct StartArgs {
    /// Start the jobs on this node, or the `best`, to which their volumes and logs are copied [default: each job's node]
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    #[command(flatten)]
    stale: StaleArgs,
    /// If a volume's current copy is lost and no stale copy is allowed, start with an empty volume. No copy is deleted
    #[arg(long, help_heading = storage::HEADING)]
    empty_volumes: bool,
    #[command(flatten)]
    ready: ReadyArgs,
    /// Job names, IDs or unique ID prefixes
    #[arg(required = true, value_name = "JOB")]
    jobs: Vec<String>,
}

/// Arguments of `migd update`.
#[derive(Debug, clap::Args)]
#[command(
    override_usage = "migd update <OPTIONS> <JOB>...",
    group = clap::ArgGroup::new("changes").args(ConstraintChanges::IDS).args(StandbyArgs::IDS).arg("allow_stale").required(true).multiple(true),
    after_help = "The changes apply at once, without a restart, and are kept by migrations and restarts. The value \
`none` removes a limit. A new constraint doesn't move the job.

Examples:
  migd update --restart=unless-stopped web cache
  migd update -m 1g --cpus none cache
  migd update --anti-affinity cache web"
)]
pub struct UpdateArgs {
    /// Restart policy: no, on-node-loss, on-failure, on-failure:N, unless-stopped or always
    #[arg(long, value_name = "POLICY", group = "changes")]
    restart: Option<RestartPolicy>,
    /// Memory limit, such as 512m or 2g; refused if the job uses more
    #[arg(short, long, value_name = "SIZE", value_parser = or_none(parse_memory), group = "changes")]
    memory: Option<u64>,
    /// CPU limit as a number of CPUs, such as 0.5 or 2
    #[arg(long, value_name = "N", value_parser = or_none(parse_cpus), group = "changes")]
    cpus: Option<u64>,
    /// Maximum number of processes and threads
    #[arg(long, value_name = "N", value_parser = or_none(parse_pids), group = "changes")]
    pids: Option<u64>,
    #[command(flatten)]
    constraints: ConstraintChanges,
    #[command(flatten)]
    standby: StandbyArgs,
    #[command(flatten)]
    stale: StaleArgs,
    /// Job names, IDs or unique ID prefixes
    #[arg(required = true, value_name = "JOB")]
    jobs: Vec<String>,
}

/// `migd stop`.
pub async fn stop(target: &Target, args: StopArgs) -> anyhow::Result<ExitCode> {
    let (client, request) = (target.client()?, LifecycleRequest::Stop(args.options.to_options()));
    // All at once, so that the timeouts don't add up.
    let stopping: Vec<_> = args.jobs.iter().map(|job| tokio::spawn(send(&client, job, &request))).collect();
    let mut code = ExitCode::SUCCESS;
    for (job, stopped) in args.jobs.iter().zip(stopping) {
        show(job, stopped.await?, &mut code)?;
    }
    Ok(code)
}

/// `migd start`.
pub async fn start(target: &Target, args: StartArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let (node, mut recovery) = (args.on.map(|name| node_name(&client, name)), Recovery::default());
    (recovery.allow_stale_ms, recovery.empty_volumes) = (args.stale.allowed_ms(), args.empty_volumes);
    let request = match recovery == Recovery::default() {
        true => LifecycleRequest::Start { node },
        false => LifecycleRequest::Recover { node, recovery },
    };
    let mut code = ExitCode::SUCCESS;
    for job in &args.jobs {
        let started = send(&client, job, &request).await;
        let entry = started.as_ref().ok().map(|report| report.job.clone());
        show(job, started, &mut code)?;
        if let Some(entry) = entry
            && let waited = ready::wait(&client, &entry, &args.ready).await
            && code == ExitCode::SUCCESS
        {
            code = waited;
        }
    }
    Ok(code)
}

/// `migd update`.
pub async fn update(target: &Target, args: UpdateArgs) -> anyhow::Result<ExitCode> {
    let (client, mut changes) = (target.client()?, JobUpdate::default());
    (changes.memory_bytes, changes.milli_cpus, changes.pids) = (args.memory, args.cpus, args.pids);
    changes.restart = args.restart;
    let mut standby = args.standby.to_update();
    standby.allow_stale_ms = args.stale.allowed_ms();
    let request = match args.constraints.to_update() {
        constraints if !constraints.is_empty() => Some(LifecycleRequest::UpdateWithConstraints(changes, constraints)),
        _ => (changes != JobUpdate::default()).then_some(LifecycleRequest::Update(changes)),
    };
    let standby = (!standby.is_empty()).then_some(LifecycleRequest::UpdateStandby(standby));
    let mut code = ExitCode::SUCCESS;
    for job in &args.jobs {
        let mut outcome = None;
        for request in request.iter().chain(&standby) {
            if outcome.as_ref().is_none_or(Result::is_ok) {
                outcome = Some(send(&client, job, request).await);
            }
        }
        outcome.map_or(Ok(()), |outcome| show(job, outcome, &mut code))?;
    }
    Ok(code)
}

fn send(
    client: &Client,
    job: &str,
    request: &LifecycleRequest,
) -> impl Future<Output = Result<LifecycleReport, ClientError>> + use<> {
    let (client, request) = (client.clone(), request::Lifecycle::new(job.to_owned(), request.clone()));
    async move { client.call(&request).await }
}

/// Prints the job as it was named, as Docker does, or the error, which sets `code`.
fn show(job: &str, result: Result<LifecycleReport, ClientError>, code: &mut ExitCode) -> std::io::Result<()> {
    match result {
        Ok(report) => {
            output::warn(&report.warnings);
            output::result(&report.job, &format!("{job}\n"))
        }
        Err(error) => {
            failure::show(&error.into());
            *code = ExitCode::from(failure::GENERAL);
            Ok(())
        }
    }
}

fn parse_stop_signal(text: &str) -> Result<i32, String> {
    parse_signal(text).and_then(|signal| if signal == 0 { Err("signal 0 stops no job".to_owned()) } else { Ok(signal) })
}

/// Parses a duration, which may be 0, into milliseconds.
fn parse_timeout(text: &str) -> Result<u64, String> {
    match text {
        "0" | "0s" => Ok(0),
        _ => duration::parse(text).map(|timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)),
    }
}
