//! Observes whether a new version is ready for connections.
//!
//! It must have run for the minimum time, accepted a connection on each required port, passed the job's health check
//! if there is one, and sent `READY=1` if the job was run with `--notify`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::HealthCheck;
use api::exec::ExecCommand;
use api::readiness::{NotReady, Signs};
use netplane::{NEW_VERSION_VARIABLE, TakeoverStep};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::commands::CommandSender;
use crate::health::probe;
use crate::job::Job;

/// The delay between a failed health check and the next.
const PROBE_DELAY: Duration = Duration::from_millis(100);

/// The observation of one start of a version.
#[derive(Debug)]
pub(super) struct Readiness {
    pub since: Instant,
    min_uptime: Duration,
    /// The result of the latest health check. The checks stop when this is dropped.
    health: Option<watch::Receiver<Result<(), String>>>,
}

impl Readiness {
    /// Begins to observe a version that was just started. `base` has the settings of a command that checks it.
    pub fn new(
        job: &Job,
        min_uptime: Duration,
        base: ExecCommand,
        check: Option<(HealthCheck, &Handle, CommandSender)>,
    ) -> Readiness {
        let health = check.map(|(check, runtime, commands)| {
            let (results, health) = watch::channel(Err("no result yet".to_owned()));
            let (shared, forwarder) = (Arc::clone(&job.shared), job.plane.port_forwarder().to_new_version());
            runtime.spawn(async move {
                let run = |argv, timeout| {
                    let mut command = base.clone();
                    command.argv = argv;
                    command.env.push((NEW_VERSION_VARIABLE.to_owned(), "1".to_owned()));
                    crate::exec::run_captured(&shared, &commands, command, timeout)
                };
                let checks = async {
                    while let Err(error) = probe::run(&check, Some(forwarder.clone()), &run).await {
                        results.send_modify(|result| *result = Err(error.to_string()));
                        tokio::time::sleep(PROBE_DELAY).await;
                    }
                    results.send_modify(|result| *result = Ok(()));
                };
                tokio::select! {
                    () = checks => {}
                    () = results.closed() => {}
                }
            });
            health
        });
        Readiness { since: Instant::now(), min_uptime, health }
    }

    /// The first condition that the version doesn't meet, if there is one.
    pub fn lack(&self, job: &Job) -> Option<NotReady> {
        let status = job.plane.take_over(TakeoverStep::Probe);
        let signs = Signs {
            closed_port: status.closed_ports.first().copied(),
            silent_port: status.silent_ports.first().copied(),
            has_notified: job.notifications.as_ref().map(|notifications| notifications.is_ready),
            health: self.health.as_ref().map(|health| health.borrow().clone()),
            is_settled: self.since.elapsed() >= self.min_uptime,
        };
        signs.check().err()
    }
}
