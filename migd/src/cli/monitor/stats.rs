//! `migd stats`, and the formatting of load that it shares with `migd top`.

use std::process::ExitCode;

use api::stats::{JobStats, NodeStats};
use api::{ApiError, Cpus, ErrorKind, NodeLoad, request};
use host::stdout::print_json;

use crate::cli::Target;
use crate::cli::shared::output::{self, sanitize, size, warn};
use crate::cli::shared::table::print_table;

pub const STATS_HELP: &str = "\
The figures are those of the last second. 100% is one CPU. LOAD is the number of runnable tasks. DIRTY is an estimate of \
how fast a job changes its memory, and PRESSURE is the share of the time in which tasks wait for a CPU, for memory and \
for I/O. SOCKMEM is the memory of a job's TCP buffers.";

/// Arguments of `migd stats`.
#[derive(Debug, clap::Args)]
pub struct StatsArgs {
    /// Show only these jobs
    #[arg(value_name = "JOB")]
    jobs: Vec<String>,
    /// Show the nodes instead of the jobs; --json has both
    #[arg(long, conflicts_with = "jobs")]
    nodes: bool,
    /// Has no effect, and is accepted as by Docker
    #[arg(long, hide = true)]
    no_stream: bool,
}

/// `migd stats`.
pub async fn stats(target: &Target, args: StatsArgs) -> anyhow::Result<ExitCode> {
    let mut stats = target.client()?.call(&request::Stats::new()).await?;
    warn(&stats.warnings);
    if !args.jobs.is_empty() {
        let found = args.jobs.iter().map(|selector| select(&stats.jobs, selector).cloned());
        stats.jobs = found.collect::<Result<_, _>>()?;
    }
    if output::is_json() {
        print_json(&stats)?;
    } else if args.nodes {
        let header = ["NAME", "STATE", "CPUS", "CPU", "LOAD", "MEMORY", "TOTAL", "PRESSURE", "JOBS", "RX/S", "TX/S"];
        print_table(header.map(str::to_owned), stats.nodes.iter().map(node_row))?;
    } else {
        let row = |job| appended(job_row(job), or_dash(job.socket_memory_bytes.map(size)));
        print_table(appended(JOB_HEADER.map(str::to_owned), "SOCKMEM".to_owned()), stats.jobs.iter().map(row))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The job with this name, or the only one whose ID has this prefix.
fn select<'a>(jobs: &'a [JobStats], selector: &str) -> Result<&'a JobStats, ApiError> {
    let by_id: Vec<_> = jobs.iter().filter(|job| selector.len() > 1 && job.id.starts_with(selector)).collect();
    let error = |kind, message| Err(ApiError::new(kind, message).hint("`migd ps -a` lists the jobs"));
    match (jobs.iter().find(|job| job.name == selector), &by_id[..]) {
        (Some(job), _) | (None, &[job]) => Ok(job),
        (None, []) => error(ErrorKind::NotFound, format!("there is no running job {selector:?}")),
        (None, _) => error(ErrorKind::Ambiguous, format!("the IDs of several jobs begin with {selector:?}")),
    }
}

pub const JOB_HEADER: [&str; 9] = ["NAME", "NODE", "CPU", "LOAD", "MEMORY", "DIRTY/S", "CONNS", "RX/S", "TX/S"];

pub fn job_row(job: &JobStats) -> [String; 9] {
    let load = job.load.as_ref();
    [
        sanitize(&job.name),
        sanitize(&job.node),
        or_dash(load.map(|load| percent(load.cpu_used))),
        or_dash(load.map(|load| load.runnable)),
        or_dash(load.map(|load| size(load.memory_bytes))),
        or_dash(load.and_then(|load| load.dirty_bytes_per_second).map(size)),
        or_dash(job.connections),
        or_dash(load.map(|load| size(load.receive_bytes_per_second))),
        or_dash(load.map(|load| size(load.transmit_bytes_per_second))),
    ]
}

/// Adds a column to those that `migd top` also has.
fn appended(shared: [String; 9], last: String) -> [String; 10] {
    let mut cells = shared.into_iter().chain([last]);
    std::array::from_fn(|_| cells.next().unwrap_or_default())
}

fn node_row(node: &NodeStats) -> [String; 11] {
    let load = node.load.as_ref();
    let pressure = load.and_then(|load| load.pressure);
    [
        sanitize(&node.name),
        node_state(node).to_owned(),
        or_dash(load.map(|load| load.cpus.as_f64())),
        or_dash(load.map(|load| percent(load.cpu_used))),
        or_dash(load.map(|load| load.runnable)),
        or_dash(load.map(|load| size(memory_used(load)))),
        or_dash(load.map(|load| size(load.memory_total_bytes))),
        or_dash(pressure.map(|it| format!("{}/{}/{}%", it.cpu_percent, it.memory_percent, it.io_percent))),
        or_dash(load.map(|load| load.jobs)),
        or_dash(load.map(|load| size(load.receive_bytes_per_second))),
        or_dash(load.map(|load| size(load.transmit_bytes_per_second))),
    ]
}

pub fn node_state(node: &NodeStats) -> &'static str {
    match (node.alive, node.drained) {
        (false, _) => "down",
        (true, true) => "drained",
        (true, false) => "up",
    }
}

pub fn memory_used(load: &NodeLoad) -> u64 {
    load.memory_total_bytes.saturating_sub(load.memory_available_bytes)
}

pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn percent(cpus: Cpus) -> String {
    format!("{:.1}%", cpus.as_f64() * 100.0)
}
