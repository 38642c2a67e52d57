//! `migd history`.

use std::process::ExitCode;

use api::{HistoryQuery, Initiator, MigrationRecord, request};

use crate::cli::Target;
use crate::cli::migrate::move_job::time;
use crate::cli::shared::table::print_table;
use crate::cli::shared::{duration, output};

/// Arguments of `migd history`.
#[derive(Debug, clap::Args)]
pub struct HistoryArgs {
    /// List only the last N migrations
    #[arg(short = 'n', long, value_name = "N")]
    last: Option<usize>,
    /// List only migrations that started since this long ago (5m), or since a date (2026-01-31) or time
    /// (2026-01-31T12:00:00), which is in UTC unless it ends with an offset such as +01:00
    #[arg(long, value_name = "WHEN", value_parser = duration::parse_moment)]
    since: Option<u64>,
    /// Job name, ID or unique ID prefix [default: all jobs]
    #[arg(value_name = "JOB")]
    job: Option<String>,
}

/// `migd history`.
pub async fn history(target: &Target, args: HistoryArgs) -> anyhow::Result<ExitCode> {
    let query = HistoryQuery { job: args.job, since_ms: args.since, last: args.last };
    let history = target.client()?.call(&request::History::new(query)).await?;
    output::warn(&history.warnings);
    if output::is_json() {
        host::stdout::print_json(&history.migrations)?;
    } else {
        let header = ["STARTED", "JOB", "FROM", "TO", "OUTCOME", "DURATION", "DOWNTIME", "SENT", "BY", "DETAILS"];
        print_table(header.map(str::to_owned), history.migrations.iter().map(row))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn row(record: &MigrationRecord) -> [String; 10] {
    let figure = |value: Option<u64>, format: fn(u64) -> String| value.map_or_else(|| "-".to_owned(), format);
    let by = match (&record.initiator, &record.user) {
        (Initiator::Operator, Some(user)) => user.clone(),
        (Initiator::Balancer { policy, .. }, _) => format!("balancer ({policy})"),
        (initiator, Some(user)) => format!("{} ({user})", initiator.kind()),
        (initiator, None) => initiator.kind().to_owned(),
    };
    let details: Vec<_> = [record.initiator.reason(), record.cause.as_deref()].into_iter().flatten().collect();
    let cells = [
        humantime::format_rfc3339_seconds(duration::moment(record.started_ms)).to_string(),
        record.job.clone(),
        record.source.clone(),
        record.target.clone(),
        record.outcome.to_string(),
        figure(record.duration_us, time),
        figure(record.downtime_us, time),
        figure(record.bytes, output::size),
        by,
        details.join("; "),
    ];
    cells.map(|cell| output::sanitize(&cell))
}
