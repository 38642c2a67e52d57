//! `migd drain`.

use std::collections::HashMap;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use super::idle::{self, Mode};
use super::limits::LimitOverrides;
use super::move_job::{span, time};
use crate::cli::Target;
use crate::cli::shared::failure;
use crate::cli::shared::output::{self, sanitize, size};
use crate::cli::shared::storage::MigrationArgs;
use crate::cli::shared::table::print_table;
use crate::cli::shared::target::node_name;
use api::{
    ApiError, Client, DrainEvent, DrainJob, DrainOutcome, DrainReport, DrainRequest, DrainState, ErrorKind, JobId,
    MigrationOptions, Prediction, request,
};
use host::stdout::{print, print_json, print_raw};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How long after `--timeout` the command waits for the daemon to report the timeout.
const GRACE: Duration = Duration::from_secs(5);
/// The number of jobs that a dry run samples at a time.
const PREDICTIONS_MAX: usize = 8;

/// Arguments of `migd drain`.
#[derive(Debug, clap::Args)]
pub struct DrainArgs {
    /// Node to drain
    // The ID `node` is taken by the global option.
    #[arg(value_name = "NODE", id = "to_empty", required_unless_present = "shutdown", conflicts_with = "shutdown")]
    pub to_empty: Option<String>,
    /// Number of concurrent migrations
    #[arg(short, long, value_name = "N", default_value_t = 2, value_parser = parse_parallel)]
    pub parallel: usize,
    /// Migrate the jobs that can be migrated, even if others cannot
    #[arg(short, long)]
    pub keep_going: bool,
    /// Stop after this duration, such as 90s or 1h30m; migrations in progress continue [default: no limit]
    #[arg(short, long, value_name = "DURATION", value_parser = crate::cli::shared::duration::parse)]
    pub timeout: Option<Duration>,
    /// Show the target and the predicted downtime, duration and data of each job, and the jobs that cannot migrate,
    /// without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Drain the local node until its next boot; implies --keep-going. Meant for use at system shutdown
    #[arg(long)]
    pub shutdown: bool,
    /// File options that apply to every job.
    #[command(flatten)]
    pub files: MigrationArgs,
    /// The limits of each migration.
    #[command(flatten)]
    pub limits: LimitOverrides,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

fn parse_parallel(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(number) if (1..=64).contains(&number) => Ok(number),
        _ => Err("expected a number from 1 to 64".to_owned()),
    }
}

/// `migd drain`.
pub async fn drain(target: &Target, args: DrainArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let request = DrainRequest {
        node: args.to_empty.clone().map(|name| node_name(&client, name)),
        parallel: args.parallel,
        keep_going: args.keep_going || args.shutdown,
        timeout_ms: args.timeout.map(|limit| u64::try_from(limit.as_millis()).unwrap_or(u64::MAX)),
        dry_run: args.dry_run,
        until_boot: args.shutdown,
    };
    let mut interrupt = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
    let end = args.timeout.and_then(|limit| Instant::now().checked_add(limit));
    let deadline = sleep_until(end.map(|end| end + GRACE));
    tokio::pin!(deadline);
    let mut options = args.files.to_options(&[])?;
    options.limits = args.limits.to_limits();
    let request = request::Drain::new(request, options.clone());
    let (mut report, mut connection) = tokio::select! {
        opened = client.stream(&request) => opened?,
        () = &mut deadline => {
            let message = "the daemon did not respond before the timeout; `migd nodes` shows whether the node is drained";
            return Ok(failure::report(failure::TIMED_OUT, message, None));
        }
        _ = interrupt.recv() => {
            let message = "interrupted before any job was migrated; `migd nodes` shows whether the node is drained";
            return Ok(failure::report(failure::INTERRUPTED, message, None));
        }
    };
    report.notes.iter().for_each(|note| output::note(&sanitize(note)));
    let mut predictions = HashMap::new();
    if args.dry_run {
        note_connections(&client, &mut report).await;
        predictions = tokio::select! {
            predictions = predict(&client, &report, &options) => predictions,
            () = &mut deadline => HashMap::new(),
            _ = interrupt.recv() => return Ok(ExitCode::from(failure::INTERRUPTED)),
        };
        if !args.json {
            print_plan(&report, &predictions)?;
        }
    }
    let mut list = ProgressTable::new(!args.json && !args.dry_run, &report);
    list.begin(&report)?;
    while report.outcome.is_none() {
        let event = tokio::select! {
            event = connection.receive::<DrainEvent>() => event.unwrap_or(None),
            _ = interrupt.recv() => {
                list.end()?;
                return Ok(interrupted(&report));
            }
            () = &mut deadline => Some(DrainEvent::Done(DrainOutcome::TimedOut)),
        };
        match event {
            Some(DrainEvent::Job { job, notes }) => {
                for note in notes.iter().map(|note| sanitize(&format!("{}: {note}", job.name))) {
                    // Each attempt repeats its notes.
                    if !report.notes.contains(&note) {
                        list.end()?;
                        output::note(&note);
                        report.notes.push(note);
                    }
                }
                list.show(&mut report, job)?;
            }
            Some(DrainEvent::Done(outcome)) => report.outcome = Some(outcome),
            _ => {
                list.end()?;
                let message = format!("lost the connection to the daemon while node {} was being drained", report.node);
                let hint = format!("migrations in progress continue; continue with: migd drain {}", report.node);
                return Err(ApiError::new(ErrorKind::Unavailable, message).hint(hint).into());
            }
        }
    }
    list.end()?;
    if !args.dry_run && report.outcome != Some(DrainOutcome::TimedOut) {
        note_connections(&client, &mut report).await;
    }
    let mut items = Vec::new();
    if matches!(report.outcome, Some(DrainOutcome::Empty | DrainOutcome::Remaining | DrainOutcome::Planned)) {
        let mode = match (args.shutdown, args.dry_run) {
            (true, _) => Mode::Leave,
            (_, true) => Mode::Plan,
            _ => Mode::Move,
        };
        let is_finished = tokio::select! {
            finished = idle::drain(&client, &report.node, mode, &mut items) => finished.map(|()| true)?,
            () = sleep_until(end) => false,
            _ = interrupt.recv() => return Ok(interrupted(&report)),
        };
        if !is_finished && mode == Mode::Move {
            report.outcome = Some(DrainOutcome::TimedOut);
        }
    }
    let staying = idle::staying(&report.node, &items);
    output::warn(&staying);
    if args.json {
        let mut result = host::json::to_value(&report)?;
        result["idle"] = host::json::to_value(&items)?;
        for (index, job) in report.jobs.iter().enumerate().filter(|_| args.dry_run) {
            result["jobs"][index]["prediction"] = host::json::to_value(predictions.get(&job.id))?;
        }
        print_json(&result)?;
    }
    let outcome = report.outcome.unwrap_or(DrainOutcome::Remaining);
    Ok(print_outcome(&report, outcome, !staying.is_empty(), &args)?)
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Names the connections that a reboot of the node would cut, because they still pass through its gateway.
async fn note_connections(client: &Client, report: &mut DrainReport) {
    let request = request::Connections::new(report.node.clone());
    // The drain's outcome stands even if the daemon has gone meanwhile.
    for through in client.call(&request).await.unwrap_or_default() {
        let (job, node, counts) = (sanitize(&through.job), &report.node, through.counts);
        let note = format!("job {job} has {counts} through node {node}, which a reboot of that node would cut");
        output::note(&note);
        report.notes.push(note);
    }
}

/// Predicts the migration of each job that can move, by job ID.
async fn predict(client: &Client, report: &DrainReport, options: &MigrationOptions) -> HashMap<JobId, Prediction> {
    let mut predictions = HashMap::new();
    for jobs in report.jobs.chunks(PREDICTIONS_MAX) {
        let mut checks = JoinSet::new();
        for job in jobs.iter().filter(|job| job.state == DrainState::Waiting) {
            let Some(node) = job.to.clone() else { continue };
            let request = request::CheckMigration::new(job.id.to_string(), node, options.clone());
            let (client, id) = (client.clone(), job.id);
            checks.spawn(async move { (id, client.call(&request).await) });
        }
        // The plan is useful without predictions.
        for (id, check) in checks.join_all().await.into_iter().filter_map(|(id, check)| Some((id, check.ok()?))) {
            check.notes.iter().for_each(|note| output::note(&sanitize(&format!("{}: {note}", check.job))));
            predictions.extend(check.prediction.map(|prediction| (id, prediction)));
        }
    }
    predictions
}

/// Prints the result of a dry run.
fn print_plan(report: &DrainReport, predictions: &HashMap<JobId, Prediction>) -> anyhow::Result<()> {
    if !report.jobs.is_empty() {
        let row = |job: &DrainJob| {
            let [name, target, state, _] = cells(job);
            let [downtime, duration, bytes] = predictions.get(&job.id).map_or_else(Default::default, |prediction| {
                [span(prediction.downtime), span(prediction.duration), size(prediction.bytes)]
            });
            [name, target, state, downtime, duration, bytes]
        };
        let header = ["JOB", "TARGET", "STATE", "DOWNTIME", "DURATION", "DATA"].map(str::to_owned);
        print_table(header, report.jobs.iter().map(row))?;
    }
    Ok(())
}

/// A job's name, target, state and downtime, for display.
fn cells(job: &DrainJob) -> [String; 4] {
    let state = match (job.state, &job.phase) {
        (DrainState::Moving | DrainState::Waiting, Some(phase)) => phase.clone(),
        (DrainState::Waiting, None) => "can move".into(),
        (DrainState::Moving, None) => "moving".into(),
        (DrainState::Moved, _) => "moved".into(),
        (DrainState::Ended, _) => "exited".into(),
        (DrainState::Stays, _) => "blocked".into(),
    };
    let target = if job.state == DrainState::Stays { "-" } else { job.to.as_deref().unwrap_or("-") };
    [sanitize(&job.name), target.to_owned(), state, job.downtime_us.map(time).unwrap_or_default()]
}

fn count(report: &DrainReport, state: DrainState) -> usize {
    report.jobs.iter().filter(|job| job.state == state).count()
}

fn jobs(count: usize) -> String {
    if count == 1 { "1 job".to_owned() } else { format!("{count} jobs") }
}

fn interrupted(report: &DrainReport) -> ExitCode {
    let node = &report.node;
    let [moved, moving] = [DrainState::Moved, DrainState::Moving].map(|state| jobs(count(report, state)));
    let left = jobs(count(report, DrainState::Waiting) + count(report, DrainState::Stays));
    let message = format!("interrupted: {moved} migrated, {moving} still migrating, {left} left on node {node}");
    let hint =
        format!("node {node} accepts no new jobs; continue with `migd drain {node}` or run `migd undrain {node}`");
    failure::report(failure::INTERRUPTED, &message, Some(&hint))
}

/// Prints the outcome and the operator's next step, and returns the exit status.
fn print_outcome(
    report: &DrainReport,
    outcome: DrainOutcome,
    has_data: bool,
    args: &DrainArgs,
) -> std::io::Result<ExitCode> {
    let node = &report.node;
    let blocked: Vec<&DrainJob> = report.jobs.iter().filter(|job| job.state == DrainState::Stays).collect();
    // Jobs with the same obstacles are listed together.
    for (at, first) in blocked.iter().enumerate() {
        let has_same_obstacles = |job: &&&DrainJob| job.obstacles == first.obstacles;
        if blocked[..at].iter().any(|job| has_same_obstacles(&job)) {
            continue;
        }
        let names: Vec<_> = blocked.iter().filter(has_same_obstacles).map(|job| sanitize(&job.name)).collect();
        let noun = if names.len() == 1 { "job" } else { "jobs" };
        let mut message = format!("{noun} {} can't migrate from node {node}:", names.join(", "));
        for obstacle in &first.obstacles {
            message += &format!("\n  {}\n    remedy: {}", sanitize(&obstacle.what), sanitize(&obstacle.remedy));
        }
        // The outcome of the whole drain determines the exit status.
        let _ = failure::report(failure::REFUSED, &message, None);
    }
    let left = count(report, DrainState::Waiting) + count(report, DrainState::Moving) + blocked.len();
    let state = if has_data { "runs no jobs, still has data," } else { "is empty" };
    let (status, message, hint) = match outcome {
        DrainOutcome::Empty => {
            let until = if args.shutdown { "its next boot".into() } else { format!("you run: migd undrain {node}") };
            if !args.json {
                print(&format!("node {node} {state} and accepts no jobs until {until}\n"))?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        DrainOutcome::Planned if blocked.is_empty() => return Ok(ExitCode::SUCCESS),
        DrainOutcome::Planned => return Ok(ExitCode::from(failure::REFUSED)),
        DrainOutcome::Refused => {
            let hint = format!("to migrate the other jobs: migd drain --keep-going {node}");
            let message = format!("no job was migrated, and node {node} is unchanged");
            (failure::REFUSED, message, (blocked.len() < report.jobs.len()).then_some(hint))
        }
        DrainOutcome::Remaining if left == 0 => {
            let message =
                format!("node {node} is empty, but is still the entry node; `migd doctor` shows why the hooks fail");
            (failure::REMAINING, message, None)
        }
        DrainOutcome::Remaining => {
            let message = format!(
                "{} left on node {node}, which accepts no new jobs; fix the obstacles, then run: migd drain {node}",
                jobs(left)
            );
            (failure::REMAINING, message, None)
        }
        DrainOutcome::TimedOut if left == 0 && has_data => {
            let message = format!("timed out with stopped jobs or volumes left on node {node}");
            (failure::TIMED_OUT, message, Some(format!("continue with: migd drain {node}")))
        }
        DrainOutcome::TimedOut => {
            let moving = jobs(count(report, DrainState::Moving));
            let message = format!("timed out with {} left on node {node} ({moving} still migrating)", jobs(left));
            let hint = format!("node {node} accepts no new jobs; continue with: migd drain {node}");
            (failure::TIMED_OUT, message, Some(hint))
        }
        DrainOutcome::Undrained => {
            (failure::REMAINING, format!("stopped with {} left, because node {node} was undrained", jobs(left)), None)
        }
    };
    Ok(failure::report(status, &message, hint.as_deref()))
}

/// The progress table. On a terminal, migrating jobs are redrawn in place below the finished ones. Otherwise each job
/// gets one line when it finishes.
struct ProgressTable {
    visible: bool,
    terminal: bool,
    widths: [usize; 3],
    /// Number of trailing lines that the next redraw replaces.
    live: usize,
}

impl ProgressTable {
    fn new(visible: bool, report: &DrainReport) -> Self {
        let longest = |part: fn(&DrainJob) -> usize, least| report.jobs.iter().map(part).max().unwrap_or(0).max(least);
        let widths = [
            longest(|job| job.name.chars().count(), "JOB".len()),
            longest(|job| job.to.as_ref().map_or(0, |to| to.chars().count()), "TARGET".len()),
            "precopy 100%".len(),
        ];
        Self { visible, terminal: std::io::stdout().is_terminal(), widths, live: 0 }
    }

    fn row(&self, cells: [&str; 4]) -> String {
        let [job, target, state, pause] = cells.map(sanitize);
        let [a, b, c] = self.widths;
        format!("{job:<a$}  {target:<b$}  {state:<c$}  {pause}").trim_end().to_owned() + "\n"
    }

    fn describe(&self, job: &DrainJob) -> String {
        self.row(cells(job).each_ref().map(String::as_str))
    }

    fn begin(&mut self, report: &DrainReport) -> std::io::Result<()> {
        if !self.visible || report.jobs.is_empty() {
            return Ok(());
        }
        let mut text = self.row(["JOB", "TARGET", "STATE", "DOWNTIME"]);
        let is_final = report.outcome.is_some();
        for job in report.jobs.iter().filter(|job| is_final || job.state == DrainState::Stays) {
            text += &self.describe(job);
        }
        print(&text)?;
        if is_final { Ok(()) } else { self.redraw(report, "") }
    }

    /// Records and displays a job's new state.
    fn show(&mut self, report: &mut DrainReport, job: DrainJob) -> std::io::Result<()> {
        let is_over = !matches!(job.state, DrainState::Waiting | DrainState::Moving);
        let line = if is_over { self.describe(&job) } else { String::new() };
        match report.jobs.iter_mut().find(|known| known.id == job.id) {
            Some(known) => *known = job,
            None => report.jobs.push(job),
        }
        if !self.visible { Ok(()) } else { self.redraw(report, &line) }
    }

    /// Prints the permanent lines `lasting`, followed by the lines of the migrating jobs.
    fn redraw(&mut self, report: &DrainReport, lasting: &str) -> std::io::Result<()> {
        if !self.terminal {
            return print(lasting);
        }
        // Turn off line wrapping, so that each job takes exactly one line.
        let mut text = format!("{}{lasting}\x1b[?7l", self.erase_sequence());
        for job in report.jobs.iter().filter(|job| job.state == DrainState::Moving) {
            text += &self.describe(job);
            self.live += 1;
        }
        let waiting = count(report, DrainState::Waiting);
        if waiting > 0 {
            text += &format!("{} waiting\n", jobs(waiting));
            self.live += 1;
        }
        print_raw(&(text + "\x1b[?7h"))
    }

    /// Returns the escape sequence that erases the lines to be redrawn.
    fn erase_sequence(&mut self) -> String {
        let lines = std::mem::take(&mut self.live);
        if lines == 0 { String::new() } else { format!("\x1b[{lines}A\x1b[J") }
    }

    fn end(&mut self) -> std::io::Result<()> {
        let text = self.erase_sequence();
        if text.is_empty() { Ok(()) } else { print_raw(&text) }
    }
}
