//! `migd bench results`: runs `timeline`, `compare` and `downtime` in one lab, and writes the results as Markdown, HTML
//! and JSON. `docs/benchmarks/update` copies them into the manual.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::chart::PngConverter;
use crate::compare::{self, Compare};
use crate::downtime::{self, Downtime, Engine};
use crate::output::Results;
use crate::report;
use crate::testbed::Testbed;
use crate::timeline::{self, Timeline};

const TITLE: &str = "Results";
/// Fraction of the time budget for `compare`; `downtime` gets the remainder.
const COMPARE_SHARE: f64 = 0.55;
const ROUNDS: u32 = 9;
/// Minimum number of migrations per workload, regardless of the time budget, so that each result has a range.
const MIN_MIGRATIONS: u32 = 3;
/// How long a timeline is recorded before and after its move, and the memory of its server.
const MARGIN: Duration = Duration::from_millis(700);
const TIMELINE_MB: u32 = 64;

/// Arguments of `migd bench results`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory for results.md, results.html, results.json and pictures/
    #[arg(long, value_name = "DIR", default_value = "docs")]
    out: PathBuf,
    /// Time budget in minutes; no round starts that would exceed it
    #[arg(long, value_name = "N", default_value_t = 20.0)]
    minutes: f64,
    /// Run one short round of a few workloads, as a smoke test
    #[arg(long)]
    quick: bool,
}

/// The content of `results.json`.
#[derive(Debug, Serialize)]
struct All<'a> {
    compare: &'a Compare,
    downtime: &'a Downtime,
}

pub(crate) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    // A missing program should stop the run before the measurements, not after them.
    PngConverter::new()?;
    std::fs::create_dir_all(&args.out)?;
    let testbed = Testbed::create()?;
    let time = Duration::from_secs_f64(args.minutes.max(0.0) * 60.0);
    let rounds = if args.quick { 1 } else { ROUNDS };
    let began = Instant::now();
    let timeline = timeline::run(&testbed, &Engine::ALL, MARGIN, TIMELINE_MB)?;
    let compare = compare::run(&testbed, None, compare::Plan::new(rounds, time.mul_f64(COMPARE_SHARE), args.quick))?;
    let points = downtime::points(args.quick);
    let least = if args.quick { 1 } else { MIN_MIGRATIONS };
    let downtime = downtime::run(&testbed, points, least..=rounds, time.saturating_sub(began.elapsed()))?;
    drop(testbed);
    host::stdout::print(&format!("{}\n{}\n{}\n", compare.text(), downtime.text(), timeline.text()))?;
    write(&args.out, &compare, &downtime, &timeline)?;
    eprintln!("wrote {}", args.out.join("results.md").display());
    let failed = [&timeline.failed, &compare.failed, &downtime.failed];
    let failed: Vec<&String> = failed.into_iter().flatten().collect();
    if failed.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    eprintln!("these measurements failed and are missing from the report:");
    failed.iter().for_each(|failure| eprintln!("  {failure}"));
    Ok(ExitCode::FAILURE)
}

fn write(out: &Path, compare: &Compare, downtime: &Downtime, timeline: &Timeline) -> anyhow::Result<()> {
    let sections: Vec<_> =
        [timeline.sections(), downtime.sections(), compare.sections()].into_iter().flatten().collect();
    let machine = compare.machine.line();
    let head = format!(
        "Measured in one run on {machine}.\n\n\
         [results.html](results.html) has more charts, and [results.json](results.json) has the detailed timings."
    );
    report::write_markdown(&out.join("results.md"), "pictures", TITLE, &head, &sections)?;
    report::save(&out.join("results.html"), report::page(TITLE, &machine, &sections).as_bytes())?;
    let json = host::json::to_string_pretty(&All { compare, downtime })? + "\n";
    report::save(&out.join("results.json"), json.as_bytes())
}
