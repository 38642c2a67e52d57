//! `--wait`: waits until a job that has just been started is ready, or reports why it isn't.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::cli::shared::duration::parse_ms;
use crate::cli::shared::{failure, output};
use api::readiness::Signs;
use api::sockets::SocketDescription;
use api::{
    AttachEvent, Client, ClientError, Exit, HealthReport, HealthState, JobState, JobView, ShimRequest, ShimStatus,
    request,
};

/// The bounds of the interval between polls. Within them it is the time waited so far, divided by [`POLL_DIVISOR`].
const POLL_MIN: Duration = Duration::from_millis(25);
const POLL_MAX: Duration = Duration::from_millis(500);
const POLL_DIVISOR: u32 = 10;
/// A job without a check is ready after this time if it either listens or is idle.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// A job without a check is ready after this time in any case.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(10);
/// How long the daemon or the job's node may be unreachable.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How many lines of a failed job's output are printed, and how long they may take to arrive.
const LAST_LINES: u64 = 20;
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// The options that wait for a job to be ready.
#[derive(Debug, clap::Args)]
pub struct ReadyArgs {
    /// Leave the job in the background, and return when it is ready: healthy or, without a health check, listening on a
    /// port or running for a few seconds. If it exits first, print its last output and fail with its status
    #[arg(long)]
    pub wait: bool,
    /// For a job with --notify, wait for READY=1 instead of a port or a few seconds
    #[arg(long, requires = "wait")]
    wait_notify: bool,
    /// Fail with status 124 if the job isn't ready after this time; it keeps running [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_ms, requires = "wait")]
    wait_timeout: Option<u64>,
}

/// Why a job isn't ready.
struct Failure {
    status: u8,
    /// A sentence's predicate, whose subject is the job.
    reason: String,
    hint: Option<String>,
}

/// With `--wait`, waits until the job is ready. `job` is the daemon's reply to its start.
pub async fn wait(client: &Client, job: &JobView, args: &ReadyArgs) -> ExitCode {
    if !args.wait {
        return ExitCode::SUCCESS;
    }
    let mut watch = Watch { client, job, health: None, awaits_notification: false };
    // As in timeout(1), 0 means no limit.
    let timeout = args.wait_timeout.filter(|ms| *ms > 0).map_or(Duration::MAX, Duration::from_millis);
    let Failure { status, reason, hint } =
        match tokio::time::timeout(timeout, watch.until_ready(args.wait_notify)).await {
            Ok(Ok(())) => return ExitCode::SUCCESS,
            Ok(Err(not_ready)) => not_ready,
            Err(_) => watch.still_runs(failure::TIMED_OUT, format!("is not ready after {timeout:?}")),
        };
    let mut bytes = Vec::new();
    // The failure is reported even if the output is unavailable.
    let _ = tokio::time::timeout(OUTPUT_TIMEOUT, read_last_output(client, &job.id.to_string(), &mut bytes)).await;
    let text = String::from_utf8_lossy(bytes.trim_ascii_end());
    if !text.is_empty() {
        output::message(&json!({ "output": text }), &text);
    }
    failure::report(status, &format!("job {} {reason}", job.name), hint.as_deref())
}

struct Watch<'a> {
    client: &'a Client,
    job: &'a JobView,
    /// The job's latest health.
    health: Option<HealthReport>,
    awaits_notification: bool,
}

impl Watch<'_> {
    async fn until_ready(&mut self, needs_notification: bool) -> Result<(), Failure> {
        let began = Instant::now();
        let (mut seen, mut was_settled) = (began, false);
        loop {
            match self.find().await? {
                Some(now) if now.state != JobState::Unreachable => {
                    seen = Instant::now();
                    self.check_alive(&now)?;
                    self.health = now.health;
                }
                _ if seen.elapsed() < UNREACHABLE_TIMEOUT => {}
                _ => {
                    let reason = format!("on node {} has been unreachable for {UNREACHABLE_TIMEOUT:?}", self.job.node);
                    let hint = Some("`migd doctor` checks the cluster".into());
                    return Err(Failure { status: failure::GENERAL, reason, hint });
                }
            }
            if self.health.as_ref().is_some_and(|health| health.state == HealthState::Unhealthy) {
                return Err(self.still_runs(failure::GENERAL, "is unhealthy".into()));
            }
            if let Some(ShimStatus { health, has_notified, .. }) = self.ask(ShimRequest::Status).await {
                let has_notified = has_notified.filter(|_| needs_notification);
                self.awaits_notification = has_notified == Some(false);
                let is_settled = health.is_some() || has_notified.is_some() || {
                    // A starting program is also idle for a moment, for example during a DNS query.
                    let is_settled = self.is_settled(began.elapsed()).await;
                    std::mem::replace(&mut was_settled, is_settled) && is_settled
                };
                let mut signs = Signs { is_settled, ..Default::default() };
                signs.has_notified = has_notified;
                signs.health = health.map(|it| if it.state == HealthState::Healthy { Ok(()) } else { Err(it.output) });
                if signs.check().is_ok() {
                    return Ok(());
                }
            }
            tokio::time::sleep((began.elapsed() / POLL_DIVISOR).clamp(POLL_MIN, POLL_MAX)).await;
        }
    }

    /// The job's current entry; `None` if the daemon or the job's node doesn't respond.
    async fn find(&self) -> Result<Option<JobView>, Failure> {
        let Ok(listing) = self.client.call(&request::Jobs::new(true)).await else {
            return Ok(None);
        };
        match listing.jobs.into_iter().find(|job| job.id == self.job.id) {
            None if listing.warnings.is_empty() => {
                let reason = "exited and was removed before it was ready".into();
                Err(Failure { status: failure::GENERAL, reason, hint: None })
            }
            found => Ok(found),
        }
    }

    /// Fails if the job has exited, even if its policy has restarted it since.
    fn check_alive(&self, now: &JobView) -> Result<(), Failure> {
        let restarts = now.restart_at_ms.is_some() || now.restarts > self.job.restarts;
        let Some(exit) = now.exit.or(now.last_exit.filter(|_| restarts)) else { return Ok(()) };
        let how = match exit {
            Exit::Code(_) => exit.to_string(),
            _ => format!("was {exit}"),
        };
        let cause = if now.out_of_memory { ", because it ran out of memory" } else { "" };
        let hint = format!("its restart policy restarts it; to stop that: migd stop {}", now.name);
        Err(Failure {
            status: exit.shell_status().max(failure::GENERAL),
            reason: format!("{how} on node {} before it was ready{cause}", now.node),
            hint: now.exit.is_none().then_some(hint),
        })
    }

    /// Whether a job without a health check seems to have finished starting. `age` is the time since its start.
    async fn is_settled(&self, age: Duration) -> bool {
        let Some(sockets) = self.ask::<Vec<SocketDescription>>(ShimRequest::Sockets).await else { return false };
        let listens = sockets.iter().any(|socket| socket.state == "LISTEN");
        let is_idle = async || !self.ask(ShimRequest::IsBusy).await.unwrap_or(false);
        match (listens, age >= SETTLE_TIME) {
            (false, false) => false,
            (true, true) => true,
            _ => age >= SETTLE_TIME_MAX || is_idle().await,
        }
    }

    async fn ask<R: DeserializeOwned>(&self, request: impl Serialize) -> Option<R> {
        let request = request::Ask::new(self.job.id.to_string(), host::json::to_value(request).ok()?);
        serde_json::from_value(self.client.call(&request).await.ok()?.answer).ok()
    }

    fn still_runs(&self, status: u8, mut reason: String) -> Failure {
        if let Some(health) = self.health.as_ref().filter(|health| !health.output.is_empty()) {
            reason += &format!("; its last health check: {}", output::sanitize(&health.output.replace('\n', " ")));
        }
        if self.awaits_notification {
            reason += "; it has not sent READY=1";
        }
        let JobView { name, node, .. } = &self.job;
        let hint = Some(format!("the job was not stopped; to stop it: migd stop {name}"));
        Failure { status, reason: format!("on node {node} {reason}"), hint }
    }
}

/// Reads the last lines of a job's output. Retries, because the job may be between two runs.
async fn read_last_output(client: &Client, id: &str, bytes: &mut Vec<u8>) {
    let request = request::Logs::new(id.to_owned(), false, Some(LAST_LINES));
    loop {
        match client.stream(&request).await {
            Ok((_, mut connection)) => loop {
                match connection.receive().await {
                    Ok(Some(AttachEvent::Output(output))) => bytes.extend(output.bytes),
                    Ok(Some(AttachEvent::Accepted { .. } | AttachEvent::Moved { .. })) => {}
                    Ok(Some(AttachEvent::CaughtUp | AttachEvent::Exited(_))) => return,
                    _ => break,
                }
            },
            Err(ClientError::Api(error)) if error.kind == api::ErrorKind::NotFound => return,
            Err(_) => {}
        }
        if !bytes.is_empty() {
            return;
        }
        tokio::time::sleep(POLL_MAX).await;
    }
}
