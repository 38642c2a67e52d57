//! `migd logs`.
//!
//! The job doesn't wait for this command. Output that its log lacks is reported on standard error, and a gap after the
//! first part also fails the command.

use std::collections::VecDeque;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use host::job_log::{Cursor, MAX_PIECE};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::cli::Target;
use crate::cli::shared::streams::{Sink, open_with_retry};
use crate::cli::shared::{duration, failure, output};
use api::{AttachEvent, Client, ClientError, Connection, JobView, Output, Stream, request, unix_ms};

/// Delay before the times are requested again. It also limits the rate of requests while a busy job is followed.
const LOOKUP_DELAY: Duration = Duration::from_millis(50);
/// How many requests for the times may fail in a row, for example while the job migrates.
const LOOKUP_FAILURES_MAX: u32 = 20;
/// Number of lines that are read ahead for each job.
const LINES_AHEAD: usize = 64;

/// Arguments of `migd logs`.
#[derive(Debug, clap::Args)]
pub struct LogsArgs {
    /// Follow the output until the job exits
    #[arg(short, long)]
    pub follow: bool,
    /// Print only the last N lines
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<u64>,
    /// Print only lines written since this long ago (5m), or since a date (2026-01-31) or time (2026-01-31T12:00:00),
    /// which is in UTC unless it ends with an offset such as +01:00
    #[arg(long, value_name = "WHEN", value_parser = duration::parse_moment)]
    since: Option<u64>,
    /// Begin each line with the time at which it was written
    #[arg(short, long)]
    timestamps: bool,
    /// Job name, ID or unique ID prefix
    #[arg(value_name = "JOB")]
    pub job: String,
    /// More jobs. Their lines are merged, and begin with the job's name
    #[arg(value_name = "JOB")]
    more: Vec<String>,
}

/// `migd logs`.
pub async fn logs(target: &Target, args: LogsArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let LogsArgs { follow, tail, since, timestamps, job, more } = args;
    let (needs_times, is_merged) = (timestamps || since.is_some() || output::is_json(), !more.is_empty());
    let mut logs = Vec::new();
    for job in std::iter::once(job).chain(more) {
        let (job, connection) = client.stream(&request::Logs::new(job, follow, tail)).await?;
        logs.push(Log {
            client: client.clone(),
            job,
            connection,
            follow,
            next: None,
            lines_due: tail,
            start: 0,
            has_gap: false,
        });
    }
    if let ([log], false) = (&mut logs[..], needs_times) {
        let mut sink = Sink::default();
        while let Some(output) = log.read().await? {
            log.report_start();
            if sink.write(&output)? {
                break;
            }
        }
        return Ok(ExitCode::SUCCESS);
    }
    let width = logs.iter().map(|log| log.job.name.len()).max().filter(|_| is_merged);
    let names: Vec<_> = logs.iter().map(|log| log.job.name.clone()).collect();
    let (mut tasks, mut queues) = (JoinSet::new(), Vec::new());
    let mut shared = None;
    for (index, log) in logs.into_iter().enumerate() {
        let mut clock = Clock::new(&log);
        // After a failure, the first line repeats the lookup.
        let _ = clock.look_up().await;
        // Followed logs share a queue, because merging by time would wait for the next line of each.
        let sender = shared.clone().unwrap_or_else(|| {
            let (sender, queue) = mpsc::channel(LINES_AHEAD);
            queues.push(queue);
            sender
        });
        shared = follow.then(|| sender.clone());
        tasks.spawn(async move { split(index, log, clock, since, sender).await.inspect_err(failure::show).is_ok() });
    }
    drop(shared);
    let mut heads = Vec::new();
    for queue in &mut queues {
        heads.push(queue.recv().await);
    }
    let mut sink = Sink::default();
    while let Some((_, at)) = heads.iter().zip(0..).filter_map(|(head, at)| Some((head.as_ref()?.time_ms, at))).min() {
        if let Some(line) = heads[at].take().filter(|line| since.is_none_or(|since| line.time_ms >= since))
            && sink.write(&line.format(&names[line.job], width, timestamps))?
        {
            return Ok(ExitCode::SUCCESS);
        }
        heads[at] = queues[at].recv().await;
    }
    Ok(if tasks.join_all().await.contains(&false) { ExitCode::from(failure::GENERAL) } else { ExitCode::SUCCESS })
}

/// The output of one job.
struct Log {
    client: Client,
    job: JobView,
    connection: Connection,
    follow: bool,
    /// The offset up to which it was read; `None` before the first part.
    next: Option<u64>,
    /// How many of the lines that `--tail` has requested are still to come.
    lines_due: Option<u64>,
    /// The offset of the first part, until it has been reported.
    start: u64,
    has_gap: bool,
}

impl Log {
    /// The next part; `None` at the end.
    async fn read(&mut self) -> anyhow::Result<Option<Output>> {
        loop {
            match self.connection.receive::<AttachEvent>().await {
                Ok(Some(AttachEvent::Output(output))) => {
                    self.note(&output);
                    return Ok(Some(output));
                }
                Ok(Some(AttachEvent::Accepted { .. } | AttachEvent::Moved { .. })) => {}
                Ok(Some(AttachEvent::CaughtUp | AttachEvent::Exited(_))) => {
                    // With `--tail`, only too few lines show that the wanted output began earlier. The last line may
                    // lack its newline.
                    self.lines_due.take_if(|lines| *lines > 1);
                    self.report_start();
                    anyhow::ensure!(!self.has_gap, "the output of job {} is incomplete", self.job.name);
                    return Ok(None);
                }
                Ok(Some(AttachEvent::Failed(error))) => return Err(ClientError::from(error).into()),
                Ok(None) | Err(_) if self.follow => {
                    output::inform("lost the connection to the daemon; reconnecting");
                    let id = self.job.id.clone();
                    self.connection = match self.next {
                        Some(next) => {
                            open_with_retry(&self.client, &request::Attach::new(id.to_string(), next, false)).await?
                        }
                        None => {
                            open_with_retry(&self.client, &request::Logs::new(id.to_string(), true, self.lines_due))
                                .await?
                        }
                    };
                }
                Ok(None) => return Err(self.client.broken(io::ErrorKind::UnexpectedEof.into()).into()),
                Err(error) => return Err(self.client.broken(error).into()),
            }
        }
    }

    fn note(&mut self, Output { offset, bytes, .. }: &Output) {
        match self.next.replace(offset + bytes.len() as u64) {
            None => self.start = *offset,
            Some(next) if next < *offset => {
                self.has_gap = true;
                let (missing, JobView { name, node, .. }) = (offset - next, &self.job);
                output::warning(&format!(
                    "{missing} bytes of the output of job {name} on node {node} are missing here: its log was rotated \
                     before they were read, or its disk was full"
                ));
            }
            Some(_) => {}
        }
        if let Some(lines) = &mut self.lines_due {
            *lines = lines.saturating_sub(bytes.split(|byte| *byte == b'\n').count() as u64 - 1);
        }
    }

    /// Reports once that the log doesn't reach back to the job's start, unless `--tail` may be the reason.
    fn report_start(&mut self) {
        if self.lines_due.is_none()
            && let missing @ 1.. = std::mem::take(&mut self.start)
        {
            output::warning(&format!(
                "the log of job {} lacks the first {missing} bytes of its output, and may begin in the middle of a line",
                self.job.name
            ));
        }
    }
}

/// Finds out when parts of a job's output were written.
struct Clock {
    client: Client,
    job: String,
    /// The [`host::job_log::Times::parts`] that were not passed yet.
    parts: VecDeque<(u64, u64)>,
    next: Cursor,
}

impl Clock {
    fn new(log: &Log) -> Clock {
        let (client, job) = (log.client.clone(), log.job.id.clone());
        Clock { client, job: job.to_string(), parts: VecDeque::new(), next: Cursor::default() }
    }

    /// Requests the next times. Returns whether there are any.
    async fn look_up(&mut self) -> Result<bool, ClientError> {
        let request = request::LogTimes::new(self.job.clone(), self.next);
        let times = self.client.call(&request).await?;
        (self.parts, self.next) = (times.parts.into(), times.next);
        Ok(!self.parts.is_empty())
    }

    /// The time of the output at `offset`, which must not decrease between calls. It is the current time if the log has
    /// been removed meanwhile.
    async fn time_of(&mut self, offset: u64) -> u64 {
        let mut failures = 0;
        loop {
            self.parts.drain(..self.parts.partition_point(|(end, _)| *end <= offset));
            if let Some((_, time_ms)) = self.parts.front() {
                return *time_ms;
            }
            tokio::time::sleep(LOOKUP_DELAY).await;
            self.next.offset = offset;
            match self.look_up().await {
                Ok(true) => {}
                _ if failures < LOOKUP_FAILURES_MAX => failures += 1,
                _ => self.parts.push_back((offset.saturating_add(MAX_PIECE as u64), unix_ms())),
            }
        }
    }
}

/// A line of a job's output. A very long line is split.
struct Line {
    /// The index of the job in the command line.
    job: usize,
    stream: Stream,
    /// When its first byte was written.
    time_ms: u64,
    bytes: Vec<u8>,
}

impl Line {
    /// The line as it is printed. It begins with the job's name if that has a `width`.
    fn format(&self, name: &str, width: Option<usize>, timestamps: bool) -> Output {
        let time = humantime::format_rfc3339_millis(duration::moment(self.time_ms));
        let text = self.bytes.strip_suffix(b"\n").unwrap_or(&self.bytes);
        if output::is_json() {
            let stream = if self.stream == Stream::Out { "stdout" } else { "stderr" };
            let (time, text) = (time.to_string(), String::from_utf8_lossy(text));
            let object = serde_json::json!({ "job": name, "stream": stream, "time": time, "line": text });
            return Output { stream: Stream::Out, offset: 0, bytes: format!("{object}\n").into_bytes() };
        }
        let mut prefix = width.map(|width| format!("{name:<width$} | ")).unwrap_or_default();
        if timestamps {
            prefix += &format!("{time} ");
        }
        let bytes = if prefix.is_empty() { self.bytes.clone() } else { [prefix.as_bytes(), text, b"\n"].concat() };
        Output { stream: self.stream, offset: 0, bytes }
    }
}

/// Splits a log into lines, until it ends or `lines` is closed.
async fn split(
    job: usize,
    mut log: Log,
    mut clock: Clock,
    since: Option<u64>,
    lines: mpsc::Sender<Line>,
) -> anyhow::Result<()> {
    // The unfinished lines of standard output and standard error.
    let mut partial: [Option<Line>; 2] = [None, None];
    while let Some(Output { stream, offset, bytes }) = log.read().await? {
        let time_ms = clock.time_of(offset).await;
        if since.is_some_and(|since| time_ms < since) {
            // The missing output is older still.
            log.start = 0;
        }
        log.report_start();
        let slot = &mut partial[usize::from(stream == Stream::Err)];
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            slot.get_or_insert_with(|| Line { job, stream, time_ms, bytes: Vec::new() }).bytes.extend(piece);
            if let Some(line) = slot.take_if(|line| line.bytes.ends_with(b"\n") || line.bytes.len() >= MAX_PIECE)
                && lines.send(line).await.is_err()
            {
                return Ok(());
            }
        }
    }
    for line in partial.into_iter().flatten() {
        // The reader of the output may be gone.
        let _ = lines.send(line).await;
    }
    Ok(())
}
