//! Runs the job's probes while it runs undisturbed on this node, and terminates it if it is unhealthy.

use std::sync::Arc;
use std::time::Duration;

use api::{HealthCheck, ShimEvent};
use nix::libc::{SIGCONT, SIGKILL};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::probe::{self, ProbeError};
use crate::commands::{Command, CommandSender};
use crate::{Shared, exec};

/// Interval between checks whether post-copy has finished, and between attempts of an interrupted probe.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Monitors the job. Never returns.
pub async fn run(shared: Arc<Shared>, commands: CommandSender) {
    let (mut event, mut suspensions) = (shared.event.subscribe(), shared.health.suspensions.subscribe());
    loop {
        let is_running = matches!(*event.borrow_and_update(), Some(ShimEvent::Running { .. }));
        let is_suspended = *suspensions.borrow_and_update() > 0;
        let check = shared.health.reload(&shared.paths).filter(|_| is_running && !is_suspended);
        let round = async {
            let Some(check) = &check else { return std::future::pending().await };
            (check, round(&shared, &commands, check).await)
        };
        let (check, (result, elapsed)) = tokio::select! {
            biased;
            _ = event.changed() => continue,
            _ = suspensions.changed() => continue,
            done = round => done,
        };
        // A migration is published before it has any effect on the job.
        if event.has_changed().unwrap_or(true) || suspensions.has_changed().unwrap_or(true) {
            continue;
        }
        let record = &mut shared.health.lock().record;
        let before = record.report.state;
        record.add(check, result, elapsed);
        record.report.checked_ms = Some(api::unix_ms());
        if record.report.state != before {
            tracing::info!(output = record.report.output, "the job is {}", record.report.state);
        }
    }
}

/// Waits until a probe is due, and runs it. Returns its result, and the time that both took.
async fn round(shared: &Shared, commands: &CommandSender, check: &HealthCheck) -> (Result<String, String>, Duration) {
    while shared.pages_at().is_some() {
        sleep(RETRY_INTERVAL).await;
    }
    let record = shared.health.lock().record.clone();
    if shared.health.lock().needs_restart() {
        terminate(shared, commands, &record.report.output).await;
        return std::future::pending().await;
    }
    let began = Instant::now();
    sleep(record.delay(check)).await;
    loop {
        let spawn = |argv, timeout| exec::run_captured(shared, commands, api::exec::ExecCommand::new(argv), timeout);
        match probe::run(check, shared.services.forwarder(), spawn).await {
            Ok(output) => return (Ok(output), began.elapsed()),
            Err(ProbeError::Failed(reason)) => return (Err(reason), began.elapsed()),
            Err(ProbeError::Interrupted) => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Sends the job its stop signal, and SIGKILL after its stop timeout.
async fn terminate(shared: &Shared, commands: &CommandSender, reason: &str) {
    let lifecycle = shared.health.lock().lifecycle.clone();
    shared.health.lock().record.terminated_with = Some(lifecycle.stop_signal);
    let stdio = shared.stdio.borrow().clone();
    if let Some(stdio) = stdio {
        stdio.append_notice(&format!("terminating the job, because it is unhealthy: {reason}"));
    }
    // The results are ignored: the job may have just exited.
    let send = |signal| commands.send(Command::Signal { signal, reply: oneshot::channel().0 });
    send(lifecycle.stop_signal);
    // A stopped process handles no signal.
    send(SIGCONT);
    sleep(lifecycle.stop_timeout()).await;
    send(SIGKILL);
}
