//! Blocking functions that start and migrate jobs in a lab.

use std::time::Instant;

use anyhow::{Context, bail};

use super::{Lab, call};
use api::{
    Client, Isolation, JobDefinition, JobView, MigrationEvent, MigrationOutcome, MigrationSummary, RunRequest,
    SocketPlacement, request,
};

/// A completed migration.
#[derive(Debug, Clone)]
pub struct Moved {
    /// The shims' measurements.
    pub summary: MigrationSummary,
    /// Just before the request.
    pub began: Instant,
    /// Just after the response.
    pub ended: Instant,
}

/// Checks that a program is installed.
///
/// # Errors
/// When it is not; the message names the package to install.
pub fn require(program: &str, package: &str) -> anyhow::Result<()> {
    let installed = std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|directory| directory.join(program).is_file()));
    if !installed {
        bail!("{program} is not installed; install it (Debian: apt-get install {package}) and try again");
    }
    Ok(())
}

impl Lab {
    /// Starts a job on a node; returns when its program was executed.
    ///
    /// # Errors
    /// The daemon's error.
    pub fn run(&self, node: &str, name: &str, argv: &[&str]) -> anyhow::Result<JobView> {
        self.run_defined(node, name, argv, |_| {})
    }

    /// [`Lab::run`] with the options that `define` sets.
    pub fn run_defined(
        &self,
        node: &str,
        name: &str,
        argv: &[&str],
        define: impl FnOnce(&mut JobDefinition),
    ) -> anyhow::Result<JobView> {
        let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/sbin:/usr/bin:/sbin:/bin".to_owned());
        let request = RunRequest {
            name: Some(name.to_owned()),
            argv: argv.iter().map(|&argument| argument.to_owned()).collect(),
            env: vec![("PATH".to_owned(), path), ("HOME".to_owned(), "/root".to_owned())],
            cwd: "/tmp".to_owned(),
            node: None,
            address: None,
            user: None,
            isolation: Isolation::default(),
            restart: false,
            in_place_of: None,
        };
        let mut definition = JobDefinition::new(request);
        define(&mut definition);
        call(&self.control(node), &request::Run::new(Box::new(definition)))
            .with_context(|| format!("can't run {} on node {node}", argv.first().unwrap_or(&"nothing")))
    }

    /// Why a node can't run jobs with `--tcp kernel`, if it can't.
    pub fn kernel_tcp_obstacle(&self, node: &str) -> Option<String> {
        match call(&self.control(node), &request::CheckKernelTcp::new(None)) {
            Ok(obstacle) => obstacle.map(|obstacle| obstacle.message),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Migrates a job through the daemon of `from`, and returns when the migration has completed, been refused or been
    /// aborted.
    ///
    /// # Errors
    /// When the daemon reports an error, or the outcome is unknown.
    pub fn migrate(
        &self,
        job: &str,
        from: &str,
        to: &str,
        sockets: SocketPlacement,
    ) -> anyhow::Result<MigrationOutcome> {
        self.outcome(job, from, to, api::MigrationOptions { sockets, ..Default::default() })
    }

    /// Requests a migration from the node `from`, and waits until it has ended.
    pub fn outcome(
        &self,
        job: &str,
        from: &str,
        to: &str,
        options: api::MigrationOptions,
    ) -> anyhow::Result<MigrationOutcome> {
        let request = request::Migrate::new(job.to_owned(), to.to_owned(), options);
        let client = Client::new(self.control(from));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let (_, mut events) = client.stream(&request).await?;
            loop {
                match events.receive::<MigrationEvent>().await? {
                    Some(MigrationEvent::Done(outcome)) => return Ok(outcome),
                    Some(MigrationEvent::Failed(error)) => return Err(error.into()),
                    Some(_) => {}
                    None => bail!("the daemon of node {from} disconnected during the migration of {job}"),
                }
            }
        })
    }

    /// Migrates a job. A refused or aborted migration is an error.
    ///
    /// # Errors
    /// As [`Lab::migrate`], and when the job did not move.
    pub fn move_job(&self, job: &str, from: &str, to: &str) -> anyhow::Result<Moved> {
        self.move_job_with(job, from, to, SocketPlacement::Along)
    }

    /// As [`Lab::move_job`], with a choice of migrated or home-routed sockets.
    ///
    /// # Errors
    /// As [`Lab::move_job`].
    pub fn move_job_with(&self, job: &str, from: &str, to: &str, sockets: SocketPlacement) -> anyhow::Result<Moved> {
        let began = Instant::now();
        let outcome = self.migrate(job, from, to, sockets);
        let ended = Instant::now();
        match outcome.with_context(|| format!("the migration of {job} from {from} to {to} failed"))? {
            MigrationOutcome::Moved(summary) => Ok(Moved { summary: *summary, began, ended }),
            MigrationOutcome::Refused { reasons, .. } => {
                bail!("the migration of {job} to {to} was refused: {}", reasons.join("; "))
            }
            MigrationOutcome::Aborted { phase, reason, .. } => {
                bail!("the migration of {job} to {to} was aborted in phase {phase}: {reason}")
            }
        }
    }

    /// Kills a job (SIGKILL) through the daemon of `node`.
    ///
    /// # Errors
    /// The daemon's error.
    pub fn kill(&self, node: &str, job: &str) -> anyhow::Result<()> {
        let request = request::Kill::new(job.to_owned(), nix::sys::signal::Signal::SIGKILL as i32);
        call(&self.control(node), &request).with_context(|| format!("can't kill {job}"))
    }

    /// The jobs that a node's daemon lists.
    ///
    /// # Errors
    /// The daemon's error.
    pub fn jobs(&self, node: &str) -> anyhow::Result<Vec<JobView>> {
        Ok(call(&self.control(node), &request::Jobs::new(true))?.jobs)
    }
}
