//! `migd events`.

use std::process::ExitCode;
use std::str::FromStr;
use std::time::{Duration, Instant};

use api::{Client, ClientError, Connection, Event, EventBatch, EventQuery, Output, Stream, request, unix_ms};

use crate::cli::Target;
use crate::cli::shared::streams::Sink;
use crate::cli::shared::{duration, output};

/// How long to wait for a daemon that restarts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between attempts to connect to it.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `migd events`.
#[derive(Debug, clap::Args)]
pub struct EventsArgs {
    /// Print new events as they happen; past ones only with --since
    #[arg(short, long)]
    follow: bool,
    /// Print the events since this long ago (5m), or since a date (2026-01-31) or time (2026-01-31T12:00:00), which is
    /// in UTC unless it ends with an offset such as +01:00
    #[arg(long, value_name = "WHEN", value_parser = duration::parse_moment)]
    since: Option<u64>,
    /// Print only matching events: type=job|migration|node, event=ACTION, job=JOB or node=NODE. An event must match one
    /// filter of each key (repeatable)
    #[arg(long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<Filter>,
}

/// `migd events`.
pub async fn events(target: &Target, args: EventsArgs) -> anyhow::Result<ExitCode> {
    let (client, begun_ms) = (target.client()?, unix_ms());
    let mut query = EventQuery {
        follow: args.follow,
        since_ms: args.since.or((!args.follow).then_some(0)),
        ..EventQuery::default()
    };
    let ((), mut connection) = client.stream(&request::Events::new(query.clone())).await?;
    query.since_ms.get_or_insert(begun_ms);
    let mut sink = Sink::default();
    loop {
        let batch = match connection.receive::<EventBatch>().await {
            Ok(Some(batch)) => batch,
            _ if args.follow => {
                connection = reconnect(&client, &query).await?;
                continue;
            }
            Ok(None) => return Err(client.broken(std::io::ErrorKind::UnexpectedEof.into()).into()),
            Err(error) => return Err(client.broken(error).into()),
        };
        output::warn(&batch.warnings);
        let mut text = String::new();
        for event in batch.events.iter().filter(|event| passes(&args.filters, event)) {
            text += &if output::is_json() { serde_json::to_string(event)? } else { describe(event) };
            text.push('\n');
        }
        if sink.write(&Output { stream: Stream::Out, offset: 0, bytes: text.into_bytes() })? || !args.follow {
            return Ok(ExitCode::SUCCESS);
        }
        query.cursors.extend(batch.cursors);
    }
}

async fn reconnect(client: &Client, query: &EventQuery) -> Result<Connection, ClientError> {
    let began = Instant::now();
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        match client.stream(&request::Events::new(query.clone())).await {
            Ok(((), connection)) => return Ok(connection),
            Err(error) if matches!(error, ClientError::Api(_)) || began.elapsed() > RECONNECT_TIMEOUT => {
                return Err(error);
            }
            Err(_) => {}
        }
    }
}

/// An event in one line, as `docker events` prints it.
fn describe(event: &Event) -> String {
    let time = humantime::format_rfc3339_millis(duration::moment(event.time_ms));
    let node = event.job.as_ref().map(|_| format!("node={}", event.node));
    let attributes = event.attributes.iter().map(|(key, value)| format!("{key}={value}"));
    let details: Vec<_> = node.into_iter().chain(attributes).collect();
    let details = if details.is_empty() { String::new() } else { format!(" ({})", details.join(", ")) };
    let subject = event.job.as_ref().unwrap_or(&event.node);
    output::sanitize(&format!("{time} {} {} {subject}{details}", event.kind, event.action))
}

/// A condition on an event: `KEY=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Filter {
    Type(String),
    Action(String),
    /// A job's name, or its ID in the length that listings show or longer.
    Job(String),
    /// The event's node, or a migration's target.
    Node(String),
}

impl FromStr for Filter {
    type Err = String;

    fn from_str(text: &str) -> Result<Filter, String> {
        match text.split_once('=').filter(|(_, value)| !value.is_empty()) {
            Some(("type", value)) if Event::TYPES.contains(&value) => Ok(Filter::Type(value.into())),
            Some(("type", value)) => {
                Err(format!("unknown type {value:?}; expected one of {}", Event::TYPES.join(", ")))
            }
            Some(("event" | "action", value)) => Ok(Filter::Action(value.into())),
            Some(("job", value)) => Ok(Filter::Job(value.into())),
            Some(("node", value)) => Ok(Filter::Node(value.into())),
            _ => Err("expected type=TYPE, event=ACTION, job=JOB or node=NODE".into()),
        }
    }
}

fn passes(filters: &[Filter], event: &Event) -> bool {
    const SHORT_ID: usize = 12;
    let matches = |filter: &Filter| match filter {
        Filter::Type(kind) => event.kind == *kind,
        Filter::Action(action) => event.action == *action,
        Filter::Job(job) => {
            event.job.as_ref() == Some(job)
                || (job.len() >= SHORT_ID && event.job_id.as_ref().is_some_and(|id| id.starts_with(job)))
        }
        Filter::Node(node) => event.node == *node || event.attributes.get("target") == Some(node),
    };
    let key = std::mem::discriminant::<Filter>;
    filters.iter().all(|filter| filters.iter().any(|other| key(other) == key(filter) && matches(other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_must_match_one_filter_of_each_key() {
        let event = Event::of_job("exit", "a", "web", "db0123456789abcd");
        let passes = |text: &str| passes(&text.split(' ').map(|it| it.parse().unwrap()).collect::<Vec<_>>(), &event);
        assert!(passes("type=job event=start event=exit node=a") && passes("job=web") && passes("job=db0123456789"));
        assert!(!passes("job=db") && !passes("job=web node=b"));
        assert!(["type=jobs", "job=", "web"].iter().all(|text| text.parse::<Filter>().is_err()));
    }

    #[test]
    fn a_line_has_no_control_characters() {
        let mut event = Event::of_job("health", "a", "web", "1").with("output", "\x1b[2J\nno");
        event.time_ms = u64::MAX;
        assert_eq!(describe(&event), "9999-12-31T23:59:59.999Z job health web (node=a, output=?[2J?no)");
    }
}
