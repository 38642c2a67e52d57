//! `migd move`.

use std::fmt::Write as _;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use super::Target;
use super::arguments::MoveArgs;
use super::failure;
use super::output::{sanitize, size};
use api::{
    ApiError, Client, DaemonRequest, ErrorKind, JobView, MigrationCheck, MigrationEvent, MigrationOptions,
    MigrationOutcome, MoveSummary, Obstacle, ResolvedMove,
};
use host::stdout::{print, print_json};

/// Maximum number of obstacles to print.
const SHOWN_MAX: usize = 20;

/// `migd move`.
pub async fn move_job(target: &Target, args: MoveArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let Some(to) = args.to else { return resolve(&client, args).await };
    let mut options = args.files.to_options(&args.volume)?;
    options.sockets = args.sockets;
    if args.dry_run {
        return dry_run(&client, &DaemonRequest::CheckMigration { job: args.job, node: to, options }, args.json).await;
    }
    // Use the oldest request that can express the options: daemons of earlier releases know only the first two.
    let request = if options.are_basic() {
        DaemonRequest::Move { job: args.job, node: to, sockets: args.sockets }
    } else if options == MigrationOptions::shipping(options.volumes.clone()) {
        DaemonRequest::MoveWithFiles { job: args.job, node: to, volumes: options.volumes }
    } else {
        DaemonRequest::Migrate { job: args.job, node: to, options }
    };
    let (job, mut connection) = client.open::<JobView>(&request).await?;
    let mut progress = Progress::new();
    let mut interrupt = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
    let outcome = loop {
        let event = tokio::select! {
            event = connection.receive::<MigrationEvent>() => event.unwrap_or(None),
            _ = interrupt.recv() => {
                progress.clear();
                eprintln!("migd: job {} is still migrating; `migd ps` shows where it runs", job.name);
                return Ok(ExitCode::from(failure::INTERRUPTED));
            }
        };
        match event {
            Some(MigrationEvent::Progress { phase, round, bytes, total_bytes, notes, .. }) => {
                progress.clear();
                show_notes(&notes);
                progress.show(&phase, round, bytes, total_bytes);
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
        print_json(&outcome)?;
    }
    match &outcome {
        MigrationOutcome::Moved(summary) => {
            if !args.json {
                print(&describe(&job.name, summary))?;
            }
            Ok(ExitCode::SUCCESS)
        }
        MigrationOutcome::Aborted { phase, reason, obstacles } => {
            let cause = obstacles.first().map_or(reason, |first| &first.message);
            eprintln!("migd: the migration of job {} was aborted in phase {phase}: {cause}", job.name);
            show_remedy(obstacles.first());
            show_obstacles(obstacles.get(1..).unwrap_or_default());
            eprintln!("migd: the job is still running on node {}{}", job.node, retry_advice(obstacles));
            Ok(ExitCode::from(failure::ABORTED))
        }
        refusal => {
            show_refusal(&format!("job {} can't migrate from node {}", job.name, job.node), refusal);
            Ok(ExitCode::from(failure::REFUSED))
        }
    }
}

/// `migd move --dry-run`.
async fn dry_run(client: &Client, request: &DaemonRequest, json: bool) -> anyhow::Result<ExitCode> {
    let check: MigrationCheck = client.request(request).await?;
    let MigrationCheck { job, from, to, obstacles, memory_bytes, disk_bytes, notes, .. } = &check;
    show_notes(notes);
    if json {
        print_json(&check)?;
    } else if obstacles.is_empty() {
        print(&format!(
            "{job} can migrate from {from} to {to}, with {} of memory and {} of new files\n",
            size(*memory_bytes),
            size(*disk_bytes)
        ))?;
    }
    if obstacles.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    show_refusal(&format!("job {job} can't migrate from node {from}"), &MigrationOutcome::refused(obstacles.clone()));
    Ok(ExitCode::from(failure::REFUSED))
}

/// Prints the obstacles of a refusal under a headline.
pub fn show_refusal(headline: &str, refusal: &MigrationOutcome) {
    eprintln!("migd: {headline}:");
    match refusal {
        // From a daemon of an earlier release.
        MigrationOutcome::Refused { reasons, obstacles } if obstacles.is_empty() => {
            reasons.iter().for_each(|reason| eprintln!("  {reason}"))
        }
        _ => show_obstacles(refusal.obstacles()),
    }
    if api::are_transient(refusal.obstacles()) {
        eprintln!("migd: this is temporary; trying again is safe");
    }
}

/// A message suffix that recommends a retry if all obstacles are transient.
fn retry_advice(obstacles: &[Obstacle]) -> &'static str {
    if api::are_transient(obstacles) { "; trying again is safe" } else { "" }
}

fn show_obstacles(obstacles: &[Obstacle]) {
    for obstacle in obstacles.iter().take(SHOWN_MAX) {
        eprintln!("  {}", sanitize(&obstacle.message));
        show_remedy(Some(obstacle));
    }
    if obstacles.len() > SHOWN_MAX {
        eprintln!("  and {} more, which --json lists", obstacles.len() - SHOWN_MAX);
    }
}

fn show_remedy(obstacle: Option<&Obstacle>) {
    if let Some(remedy) = obstacle.and_then(|obstacle| obstacle.remedy.as_ref()) {
        eprintln!("    remedy: {}", sanitize(remedy));
    }
}

fn show_notes(notes: &[String]) {
    notes.iter().for_each(|note| eprintln!("migd: note: {}", sanitize(note)));
}

/// `migd move --resolve`.
async fn resolve(client: &Client, args: MoveArgs) -> anyhow::Result<ExitCode> {
    let request = DaemonRequest::ResolveMove { job: args.job, gone: args.gone };
    let resolved: ResolvedMove = client.request(&request).await?;
    if args.json {
        print_json(&resolved)?;
    } else {
        print(&format!("{} is running on node {}\n", resolved.name, resolved.node))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn describe(name: &str, summary: &MoveSummary) -> String {
    let MoveSummary { from, to, epoch: _, downtime_us, total_us, precopy_bytes, freeze_bytes, phases } = summary;
    let mut text = format!(
        "{name}: {from} -> {to} in {}, downtime {}; {} pre-copied, {} copied while paused\n",
        time(*total_us),
        time(*downtime_us),
        size(*precopy_bytes),
        size(*freeze_bytes),
    );
    for phase in phases {
        let bytes = if phase.bytes > 0 { size(phase.bytes) } else { String::new() };
        let _ =
            writeln!(text, "{}", format!("  {:<15} {:>10}  {bytes}", phase.name, time(phase.duration_us)).trim_end());
    }
    text
}

/// Formats microseconds as milliseconds or seconds.
pub fn time(us: u64) -> String {
    let time = Duration::from_micros(us);
    if us < 10_000_000 { format!("{:.1} ms", time.as_secs_f64() * 1e3) } else { format!("{:.1} s", time.as_secs_f64()) }
}

/// Shows progress in one line if standard error is a terminal, and nothing otherwise.
struct Progress {
    terminal: bool,
    shown: bool,
}

impl Progress {
    fn new() -> Self {
        Self { terminal: std::io::stderr().is_terminal(), shown: false }
    }

    fn show(&mut self, phase: &str, round: Option<u32>, bytes: u64, total_bytes: Option<u64>) {
        if !self.terminal {
            return;
        }
        let mut line = phase.to_owned();
        if let Some(round) = round {
            let _ = write!(line, ", round {round}");
        }
        match total_bytes {
            Some(total) => drop(write!(line, ": {} of {}", size(bytes), size(total))),
            None => drop(write!(line, ": {}", size(bytes))),
        }
        self.line(&line);
        self.shown = true;
    }

    fn clear(&mut self) {
        if self.shown {
            self.line("");
            self.shown = false;
        }
    }

    fn line(&self, text: &str) {
        let mut out = std::io::stderr().lock();
        // Progress is optional, so write errors are ignored.
        let _ = write!(out, "\r\x1b[K{text}");
        let _ = out.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::MovePhase;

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
        let summary = MoveSummary {
            from: "A".into(),
            to: "B".into(),
            epoch: 2,
            downtime_us: 12_300,
            total_us: 80_000,
            precopy_bytes: 5_000_000,
            freeze_bytes: 300_000,
            phases: vec![MovePhase { name: "freeze".into(), duration_us: 2_000, bytes: 0 }],
        };
        assert_eq!(
            describe("web", &summary),
            "web: A -> B in 80.0 ms, downtime 12.3 ms; 5.0 MB pre-copied, 300.0 KB copied while paused\n  \
             freeze              2.0 ms\n"
        );
    }
}
