//! `migd move`.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use super::limits::LimitOverrides;
use crate::cli::Target;
use crate::cli::shared::failure;
use crate::cli::shared::output::{self, sanitize, size};
use crate::cli::shared::progress::Progress;
use crate::cli::shared::storage::MigrationArgs;
use crate::cli::shared::target::node_name;
use api::{
    ApiError, Client, ErrorKind, MigrationCheck, MigrationEvent, MigrationOptions, MigrationOutcome, MigrationSummary,
    Obstacle, Prediction, Rates, SocketPlacement, request,
};
use host::stdout::{print, print_json};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Maximum number of obstacles to print.
const SHOWN_MAX: usize = 20;

/// Arguments of `migd move`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "migd move [OPTIONS] <JOB>... <NODE>\n       migd move --cancel|--resolve <JOB>")]
#[command(mut_arg("migration_timeout", |option| option.long("timeout").visible_alias("migration-timeout")))]
pub struct MoveArgs {
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Target node, or `best` for the best other node
    // The ID `node` is taken by the global option.
    #[arg(value_name = "NODE", id = "to", required_unless_present_any = ["resolve", "cancel"])]
    pub to: Option<String>,
    /// With several jobs, `to` is the second job, and the last of these is the target node.
    #[arg(value_name = "NODE", hide = true, conflicts_with = "volume")]
    more: Vec<String>,
    /// Succeed if a job is already on the target
    #[arg(long, conflicts_with_all = ["resolve", "cancel"])]
    if_needed: bool,
    /// Abort the job's migration, so that it keeps running on its source. Works on any node
    #[arg(long, conflicts_with_all = ["to", "resolve", "dry_run", "volume", "ship", "close_socket"])]
    pub cancel: bool,
    /// Resolve a migration that is stuck because the cluster store is unreachable. The job resumes on the source,
    /// unless it is already running on the target
    #[arg(long, conflicts_with_all = ["to", "ship", "close_socket"])]
    pub resolve: bool,
    /// With --resolve: confirm that this target node is permanently down, so that its response is not required
    #[arg(long, value_name = "NODE", requires = "resolve")]
    pub gone: Option<String>,
    /// Migrate the job's sockets and IP address with it (`along`), or leave them on their current node, which then
    /// relays all traffic (`home`)
    #[arg(long, value_name = "MODE", value_enum, default_value_t, hide_possible_values = true)]
    pub sockets: SocketPlacement,
    /// Switch the job to this TCP engine, `user` or `kernel`, without breaking its connections [default: keep its engine]
    #[arg(long, value_name = "ENGINE", conflicts_with_all = ["resolve", "cancel"])]
    pub tcp: Option<api::TcpEngine>,
    /// Turn a directory on the source node into a volume that is copied in this and later migrations (repeatable).
    /// `-v DIR` is the same if DIR contains a slash
    #[arg(long, value_name = "DIR", conflicts_with = "resolve", help_heading = "Files")]
    pub volume: Vec<PathBuf>,
    /// File options that also apply to the job's later migrations.
    #[command(flatten)]
    pub files: MigrationArgs,
    /// The limits of the migration.
    #[command(flatten)]
    pub limits: LimitOverrides,
    /// Check whether the job can migrate to the target, and predict the duration, data and downtime, without migrating it
    #[arg(long, conflicts_with = "resolve")]
    pub dry_run: bool,
    /// Also show the duration and data of each phase
    #[arg(short, long)]
    pub verbose: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// `migd move`.
pub async fn move_job(target: &Target, args: MoveArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    if args.cancel {
        return cancel(&client, args).await;
    }
    let mut jobs: Vec<_> = [&args.job].into_iter().chain(&args.to).chain(&args.more).cloned().collect();
    let Some(to) = jobs.pop().filter(|_| args.to.is_some()) else { return resolve(&client, args).await };
    let to = node_name(&client, to);
    let mut options = args.files.to_options(&args.volume)?;
    (options.sockets, options.tcp, options.limits) = (args.sockets, args.tcp, args.limits.to_limits());
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut first_failure = None;
    for job in jobs {
        let moved = match move_one(&client, job.clone(), to.clone(), options.clone(), &args, &mut interrupt).await {
            Err(error) if is_already_there(&error, &to) && args.if_needed => {
                let unchanged = serde_json::json!({ "unchanged": { "job": job, "node": to } });
                output::result(&unchanged, &format!("{job} is already on node {to}\n"))?;
                continue;
            }
            Err(error) if is_already_there(&error, &to) => {
                let error = ApiError::new(ErrorKind::Invalid, error.to_string());
                Err(error.hint("with --if-needed, this is not an error").into())
            }
            moved => moved,
        };
        let code = moved.inspect_err(failure::show).unwrap_or(ExitCode::from(failure::GENERAL));
        if code == ExitCode::from(failure::INTERRUPTED) {
            return Ok(code);
        }
        first_failure = first_failure.or(Some(code).filter(|code| *code != ExitCode::SUCCESS));
    }
    Ok(first_failure.unwrap_or(ExitCode::SUCCESS))
}

/// Whether the daemon refused because the job is on node `to`. No release has an [`ErrorKind`] for that.
fn is_already_there(error: &anyhow::Error, to: &str) -> bool {
    failure::api_error(error).is_some_and(|error| error.message.ends_with(&format!(" is on node {to} already")))
}

async fn move_one(
    client: &Client,
    job: String,
    node: String,
    options: MigrationOptions,
    args: &MoveArgs,
    interrupt: &mut Signal,
) -> anyhow::Result<ExitCode> {
    let hint = format!("the migration may have begun; to abort it: migd move --cancel {job}");
    if args.dry_run {
        let request = request::CheckMigration::new(job, node, options);
        return tokio::select! {
            checked = dry_run(client, &request, args.json) => checked,
            _ = interrupt.recv() => Ok(ExitCode::from(failure::INTERRUPTED)),
        };
    }
    let request = request::Migrate::new(job, node, options);
    let (job, mut connection) = tokio::select! {
        opened = client.stream(&request) => opened?,
        _ = interrupt.recv() => return Ok(failure::report(failure::INTERRUPTED, "interrupted", Some(&hint))),
    };
    let (mut progress, mut shown) = (Progress::new(), HashSet::new());
    let outcome = loop {
        let event = tokio::select! {
            event = connection.receive::<MigrationEvent>() => event.unwrap_or(None),
            _ = interrupt.recv() => {
                progress.clear();
                let message = format!("job {0} is still migrating; to abort: migd move --cancel {0}", job.name);
                return Ok(failure::report(failure::INTERRUPTED, &message, None));
            }
        };
        match event {
            Some(MigrationEvent::Progress { phase, round, bytes, total_bytes, mut notes, rates }) => {
                // Each attempt repeats its notes.
                notes.retain(|note| shown.insert(note.clone()));
                progress.clear();
                show_notes(&notes);
                progress.show(&describe_progress(&phase, round, bytes, total_bytes, &rates));
            }
            Some(MigrationEvent::Done(outcome)) => break outcome,
            Some(MigrationEvent::Failed(error)) => {
                progress.clear();
                return Err(error.into());
            }
            _ => {
                progress.clear();
                let message = format!("lost the connection to the daemon while job {} was migrating", job.name);
                let hint = "the migration completes or aborts without the daemon; `migd ps` shows where the job runs";
                return Err(ApiError::new(ErrorKind::Unavailable, message).hint(hint).into());
            }
        }
    };
    progress.clear();
    if args.json {
        let mut named = host::json::to_value(&outcome)?;
        for fields in named.as_object_mut().into_iter().flat_map(|variant| variant.values_mut()) {
            fields["job"] = job.name.as_str().into();
        }
        print_json(&named)?;
    }
    match &outcome {
        MigrationOutcome::Moved(summary) => {
            if !args.json {
                print(&describe(&job.name, summary))?;
                if args.verbose {
                    print(&describe_phases(summary))?;
                }
            }
            Ok(ExitCode::SUCCESS)
        }
        MigrationOutcome::Aborted { phase, reason, obstacles } => {
            let cause = obstacles.first().map_or(reason, |first| &first.message);
            let message = format!(
                "the migration of job {} was aborted in phase {phase}: {cause}{}{}",
                job.name,
                obstacles.first().map(remedy_line).unwrap_or_default(),
                obstacle_lines(obstacles.get(1..).unwrap_or_default()),
            );
            let hint = format!("the job is still running on node {}{}", job.node, retry_advice(obstacles));
            Ok(failure::report(failure::ABORTED, &message, Some(&hint)))
        }
        refusal => Ok(report_refusal(&format!("job {} can't migrate from node {}", job.name, job.node), refusal)),
    }
}

/// `migd move --dry-run`.
async fn dry_run(client: &Client, request: &request::CheckMigration, json: bool) -> anyhow::Result<ExitCode> {
    let check = client.call(request).await?;
    let MigrationCheck { job, from, to, obstacles, memory_bytes, disk_bytes, notes, prediction, .. } = &check;
    show_notes(notes);
    if json {
        print_json(&check)?;
    } else if obstacles.is_empty() {
        print(&format!(
            "{job} can migrate from {from} to {to}, with {} of memory and {} of new files\n",
            size(*memory_bytes),
            size(*disk_bytes)
        ))?;
        if let Some(prediction) = prediction {
            print(&describe_prediction(prediction))?;
        }
    }
    if obstacles.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let refusal = MigrationOutcome::refused(obstacles.clone());
    Ok(report_refusal(&format!("job {job} can't migrate from node {from}"), &refusal))
}

/// Prints the obstacles of a refusal under a headline, and returns the exit status.
pub fn report_refusal(headline: &str, refusal: &MigrationOutcome) -> ExitCode {
    let lines = obstacle_lines(refusal.obstacles());
    let hint = api::are_transient(refusal.obstacles()).then_some("this is temporary; trying again is safe");
    failure::report(failure::REFUSED, &format!("{headline}:{lines}"), hint)
}

/// A message suffix that recommends a retry if all obstacles are transient.
fn retry_advice(obstacles: &[Obstacle]) -> &'static str {
    if api::are_transient(obstacles) { "; trying again is safe" } else { "" }
}

/// The obstacles and their remedies, each after a line break.
fn obstacle_lines(obstacles: &[Obstacle]) -> String {
    let mut text = String::new();
    for obstacle in obstacles.iter().take(SHOWN_MAX) {
        let _ = write!(text, "\n  {}{}", sanitize(&obstacle.message), remedy_line(obstacle));
    }
    if obstacles.len() > SHOWN_MAX {
        let _ = write!(text, "\n  and {} more, which --json lists", obstacles.len() - SHOWN_MAX);
    }
    text
}

fn remedy_line(obstacle: &Obstacle) -> String {
    obstacle.remedy.as_ref().map(|remedy| format!("\n    remedy: {}", sanitize(remedy))).unwrap_or_default()
}

fn show_notes(notes: &[String]) {
    notes.iter().for_each(|note| output::note(&sanitize(note)));
}

/// `migd move --cancel`.
async fn cancel(client: &Client, args: MoveArgs) -> anyhow::Result<ExitCode> {
    let stayed = client.call(&request::CancelMigration::new(args.job)).await?;
    if args.json {
        print_json(&stayed)?;
    } else {
        print(&format!("{}: migration cancelled; the job is still running on node {}\n", stayed.name, stayed.node))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// `migd move --resolve`.
async fn resolve(client: &Client, args: MoveArgs) -> anyhow::Result<ExitCode> {
    let request = request::ResolveMove::new(args.job, args.gone);
    let resolved = client.call(&request).await?;
    if args.json {
        print_json(&resolved)?;
    } else {
        print(&format!("{} is running on node {}\n", resolved.name, resolved.node))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The result in one line.
pub fn describe(name: &str, summary: &MigrationSummary) -> String {
    let MigrationSummary { from, to, downtime_us, total_us, precopy_bytes, freeze_bytes, .. } = summary;
    let mut text = format!(
        "{name}: {from} -> {to} in {}, downtime {}; {} pre-copied, {} copied while paused",
        time(*total_us),
        time(*downtime_us),
        size(*precopy_bytes),
        size(*freeze_bytes),
    );
    if let Some(post_copy) = &summary.post_copy {
        let _ = write!(text, ", {} post-copied", size(post_copy.bytes));
    }
    if let Some(throttled) = summary.throttled.filter(|throttled| !throttled.is_zero()) {
        let _ = write!(text, "; throttled for {}", span(throttled));
    }
    text + "\n"
}

fn describe_phases(summary: &MigrationSummary) -> String {
    let mut text = String::new();
    for phase in &summary.phases {
        let bytes = if phase.bytes > 0 { size(phase.bytes) } else { String::new() };
        let _ =
            writeln!(text, "{}", format!("  {:<15} {:>10}  {bytes}", phase.name, time(phase.duration_us)).trim_end());
    }
    if let Some(post_copy) = &summary.post_copy {
        let _ = writeln!(text, "post-copy took {}, with {} page faults", span(post_copy.duration), post_copy.faults);
    }
    if let Some(predicted) = summary.predicted_downtime {
        let _ = writeln!(text, "the predicted downtime was {}", span(predicted));
    }
    text
}

fn describe_prediction(prediction: &Prediction) -> String {
    format!(
        "predicted: duration {}, downtime {}, {} to copy{}\n\
         measured: link {}/s, round trip {}; the job dirties {}/s\n",
        span(prediction.duration),
        span(prediction.downtime),
        size(prediction.bytes),
        if prediction.needs_throttling { "; the job writes too fast to converge without throttling" } else { "" },
        size(prediction.link_bytes_per_second),
        span(prediction.rtt),
        size(prediction.dirty_bytes_per_second),
    )
}

fn describe_progress(phase: &str, round: Option<u32>, bytes: u64, total_bytes: Option<u64>, rates: &Rates) -> String {
    let round = round.map(|round| format!(", round {round}")).unwrap_or_default();
    // Later rounds send pages again.
    let total = total_bytes.filter(|total| *total >= bytes).map(|total| format!(" of {}", size(total)));
    let parts = [
        Some(format!("{phase}{round}: {}{}", size(bytes), total.unwrap_or_default())),
        rates.bytes_per_second.map(|rate| format!("{}/s", size(rate))),
        rates.dirty_bytes_per_second.map(|rate| format!("dirty {}/s", size(rate))),
        rates.throttle_percent.filter(|percent| *percent > 0).map(|percent| format!("throttled {percent}%")),
        rates.time_left.map(|left| format!("{:.0} s left", left.as_secs_f64().ceil())),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Formats a duration as [`time`] does.
pub fn span(duration: Duration) -> String {
    time(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX))
}

/// Formats microseconds as milliseconds or seconds.
pub fn time(us: u64) -> String {
    let time = Duration::from_micros(us);
    if us < 10_000_000 { format!("{:.1} ms", time.as_secs_f64() * 1e3) } else { format!("{:.1} s", time.as_secs_f64()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::{MovePhase, PostCopySummary};

    #[test]
    fn sizes_and_times_have_fitting_units() {
        assert_eq!(
            [0, 999, 1000, 999_949, 999_950, 1_500_000_000].map(size),
            ["0 B", "999 B", "1.0 KB", "999.9 KB", "1.0 MB", "1.5 GB"]
        );
        assert_eq!([1234, 10_000_000].map(time), ["1.2 ms", "10.0 s"]);
    }

    #[test]
    fn summary_shows_downtime_bytes_and_phases() {
        let mut summary = MigrationSummary {
            from: "A".into(),
            to: "B".into(),
            epoch: 2,
            downtime_us: 12_300,
            total_us: 80_000,
            precopy_bytes: 5_000_000,
            freeze_bytes: 300_000,
            phases: vec![MovePhase { name: "freeze".into(), duration_us: 2_000, bytes: 0 }],
            throttled: None,
            predicted_downtime: None,
            post_copy: None,
        };
        let line = "web: A -> B in 80.0 ms, downtime 12.3 ms; 5.0 MB pre-copied, 300.0 KB copied while paused";
        assert_eq!(describe("web", &summary), format!("{line}\n"));
        assert_eq!(describe_phases(&summary), "  freeze              2.0 ms\n");
        (summary.throttled, summary.post_copy) = (Some(Duration::from_secs(12)), Some(PostCopySummary::default()));
        assert_eq!(describe("web", &summary), format!("{line}, 0 B post-copied; throttled for 12.0 s\n"));
    }

    #[test]
    fn progress_shows_the_rates_that_are_known() {
        let mut rates = Rates::default();
        assert_eq!(describe_progress("files", None, 10, Some(20), &rates), "files: 10 B of 20 B");
        (rates.bytes_per_second, rates.dirty_bytes_per_second) = (Some(2000), Some(1000));
        (rates.throttle_percent, rates.time_left) = (Some(40), Some(Duration::from_millis(2500)));
        assert_eq!(
            describe_progress("precopy", Some(2), 30, Some(20), &rates),
            "precopy, round 2: 30 B, 2.0 KB/s, dirty 1.0 KB/s, throttled 40%, 3 s left"
        );
    }
}
