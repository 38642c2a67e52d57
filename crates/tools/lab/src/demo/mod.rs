//! `migd demo`: migrates the distribution's redis-server between two lab nodes while ordinary clients keep using it,
//! and reports what they observed.

pub mod clients;
pub mod redis;
mod report;
mod script;
pub mod wire;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;

pub use report::Report;
pub use report::longest_operation;

/// Arguments of `migd demo`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Fill Redis with this many megabytes before migrating it
    #[arg(long, value_name = "N", default_value_t = 0)]
    dataset_mb: usize,
    /// Backend of the cluster store; with etcd, one member is killed and restarted during the demo
    #[arg(long, value_name = "BACKEND", default_value = "embedded")]
    store: crate::StoreBackend,
    /// Print only the result, as JSON
    #[arg(long)]
    json: bool,
    /// Also show the clients' timeline, and the duration and data of each phase
    #[arg(short, long)]
    verbose: bool,
}

/// Runs `migd demo`. The exit status is 0 only if no connection broke, the counter is exact, all hashes match, the idle
/// subscriber got its message, and no traffic passed through a former node.
///
/// # Errors
/// When the demo could not run.
pub fn main(args: Args) -> anyhow::Result<ExitCode> {
    if args.dataset_mb > 0 {
        refuse_too_large(args.dataset_mb)?;
    }
    let interrupt = Interrupt::watch()?;
    let settings =
        script::Settings { dataset_mb: args.dataset_mb, quiet: args.json, verbose: args.verbose, store: args.store };
    let report = script::run(&settings, &interrupt)?;
    if args.json {
        host::stdout::print_json(&report)?;
    } else {
        report.print(args.verbose);
    }
    Ok(if report.ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Rejects a data set that doesn't fit in memory twice, as it must during a migration.
fn refuse_too_large(dataset_mb: usize) -> anyhow::Result<()> {
    let text = std::fs::read_to_string("/proc/meminfo").context("can't read how much memory the machine has")?;
    let available =
        text.lines().find_map(|line| line.strip_prefix("MemAvailable:")?.split_whitespace().next()?.parse().ok());
    let available_mb = available.unwrap_or(0usize) >> 10;
    if dataset_mb.checked_mul(2).is_none_or(|twice| twice > available_mb) {
        anyhow::bail!(
            "{dataset_mb} MB is too large: a migration needs twice that, and this machine has {available_mb} MB \
             available; use a smaller --dataset-mb"
        );
    }
    Ok(())
}

/// Turns SIGINT, SIGTERM, SIGHUP and SIGQUIT into a flag, so that the lab is removed before the program exits.
pub struct Interrupt {
    flag: std::sync::Arc<AtomicBool>,
}

impl Interrupt {
    /// Starts to watch for signals.
    pub fn watch() -> anyhow::Result<Interrupt> {
        use tokio::signal::unix::{SignalKind, signal};
        let flag = std::sync::Arc::new(AtomicBool::new(false));
        let seen = std::sync::Arc::clone(&flag);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let context = runtime.enter();
        let mut interrupts = signal(SignalKind::interrupt()).context("can't watch for Ctrl-C")?;
        let mut terminations = signal(SignalKind::terminate()).context("can't watch for SIGTERM")?;
        let mut hang_ups = signal(SignalKind::hangup()).context("can't watch for SIGHUP")?;
        let mut quits = signal(SignalKind::quit()).context("can't watch for SIGQUIT")?;
        drop(context);
        std::thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupts.recv() => {}
                    _ = terminations.recv() => {}
                    _ = hang_ups.recv() => {}
                    _ = quits.recv() => {}
                }
            });
            seen.store(true, Ordering::Relaxed);
        });
        Ok(Interrupt { flag })
    }

    /// Fails if a signal has arrived.
    pub fn check(&self) -> anyhow::Result<()> {
        if self.flag.load(Ordering::Relaxed) {
            anyhow::bail!("interrupted");
        }
        Ok(())
    }

    /// Sleeps; a signal ends the sleep with an error.
    pub fn sleep(&self, duration: std::time::Duration) -> anyhow::Result<()> {
        let end = std::time::Instant::now() + duration;
        loop {
            self.check()?;
            let left = end.saturating_duration_since(std::time::Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(std::time::Duration::from_millis(50)));
        }
    }
}
