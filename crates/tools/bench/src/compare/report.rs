//! The results of `migd bench compare`, and their text and CSV formats.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::samples::{Case, Samples};
use super::test::{TESTS, Test};
use crate::machine::Machine;
use crate::output::{Results, csv_line};
use crate::report::Section;
use crate::stack::Stack;
use crate::statistics::{Estimate, Spread, rounded};
use crate::testbed::Testbed;

/// The output of `--json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Compare {
    pub(crate) runs: Vec<Run>,
    /// Bytes on the source node's uplink in both directions during the bulk measurements of all rounds.
    pub(crate) home_bytes: BTreeMap<String, u64>,
    /// Bytes that these streams delivered.
    pub(crate) delivered_bytes: BTreeMap<String, u64>,
    /// CPU time of the source node's processes during them, in seconds per gigabyte delivered.
    pub(crate) home_cpu_s_per_gb: BTreeMap<String, f64>,
    /// Measurements that are not possible, with the reason.
    pub(crate) unavailable: Vec<Unavailable>,
    /// Measurements that failed, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed: Vec<String>,
    pub(crate) seconds: f64,
    pub(crate) machine: Machine,
}

/// The results of a test on a stack, in `unit`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) stack: Stack,
    pub(crate) test: Test,
    pub(crate) streams: u32,
    pub(crate) unit: String,
    #[serde(flatten)]
    pub(crate) spread: Spread,
    /// Number of measurements: one or two per round.
    pub(crate) rounds: usize,
    /// For `rr`: the median of the rounds' 99th percentiles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) p99: Option<f64>,
    /// For streams: CPU time of the whole machine (both endpoints, the switch, softirqs) in seconds per gigabyte
    /// delivered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cpu_s_per_gb: Option<Spread>,
    /// Connections that failed, over all rounds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) errors: Option<u64>,
    /// For requests: the same CPU time in microseconds per request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cpu_us_per_request: Option<Spread>,
    /// The ratio to the kernel's result in the same round.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) to_kernel: Option<Estimate>,
    /// For the other stacks of migd and pasta: the ratio to the result of `migd` in the same round.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) to_migd: Option<Estimate>,
}

/// A stack, or one test on it, that could not be measured.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Unavailable {
    pub(crate) stack: Stack,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) test: Option<Test>,
    pub(crate) reason: String,
}

impl Compare {
    pub(super) fn new(testbed: &Testbed, mut samples: Samples, took: Duration) -> Compare {
        let (missing, failed) = (std::mem::take(&mut samples.missing), std::mem::take(&mut samples.failed));
        let runs = TESTS.into_iter().flat_map(|case| Stack::ALL.map(|stack| Run::of(&samples, case, stack)));
        let mut compare = Compare {
            runs: runs.flatten().collect(),
            home_bytes: BTreeMap::new(),
            delivered_bytes: BTreeMap::new(),
            home_cpu_s_per_gb: BTreeMap::new(),
            unavailable: missing.into_iter().map(|(stack, test, reason)| Unavailable { stack, test, reason }).collect(),
            failed,
            seconds: rounded(took.as_secs_f64()),
            machine: Machine::detect(testbed),
        };
        for stack in [Stack::MigdMoved, Stack::HomeRouted] {
            let figures = TESTS.into_iter().flat_map(|case| samples.figures(case, stack));
            let costs: Vec<_> = figures.filter_map(|figure| figure.home).collect();
            if costs.is_empty() {
                continue;
            }
            let name = || stack.name().to_owned();
            let delivered: f64 = costs.iter().map(|cost| cost.delivered).sum();
            compare.home_bytes.insert(name(), costs.iter().map(|cost| cost.link_bytes).sum());
            // Far below 2^63.
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
            compare.delivered_bytes.insert(name(), delivered as u64);
            let home_s: f64 = costs.iter().map(|cost| cost.cpu_s).sum();
            compare.home_cpu_s_per_gb.insert(name(), rounded(home_s / (delivered / 1e9)));
        }
        compare
    }

    /// The results of this test on this stack, if it was measured.
    pub(crate) fn run(&self, stack: Stack, test: Test, streams: u32) -> Option<&Run> {
        self.runs.iter().find(|run| (run.stack, run.test, run.streams) == (stack, test, streams))
    }
}

impl Run {
    fn of(samples: &Samples, case: Case, stack: Stack) -> Option<Run> {
        let ((test, streams), figures) = (case, samples.figures(case, stack));
        let cpu = |applies: bool, scale: f64| samples.spread(case, stack, |it| applies.then_some(it.cpu_s * scale));
        let is_rival = matches!(
            stack,
            Stack::MigdMoved | Stack::HomeRouted | Stack::MigdOther | Stack::Pasta | Stack::Bridge | Stack::MigdKernel
        );
        let errors: u64 = figures.iter().map(|figure| figure.errors).sum();
        Some(Run {
            stack,
            test,
            streams,
            unit: test.unit().to_owned(),
            spread: samples.spread(case, stack, |figure| Some(figure.value))?,
            rounds: figures.len(),
            p99: samples.spread(case, stack, |figure| figure.p99).map(|spread| spread.median),
            cpu_s_per_gb: cpu(test.is_bulk(), 1e9),
            errors: (errors > 0).then_some(errors),
            cpu_us_per_request: cpu(!test.is_bulk(), 1e6),
            to_kernel: samples.ratio(case, stack, Stack::Kernel),
            to_migd: samples.ratio(case, stack, Stack::Migd).filter(|_| is_rival),
        })
    }
}

impl Results for Compare {
    fn sections(&self) -> Vec<Section> {
        vec![self.section()]
    }

    fn machine(&self) -> &Machine {
        &self.machine
    }

    fn text(&self) -> String {
        let mut out = String::new();
        for (test, streams) in TESTS {
            let runs: Vec<&Run> = self.runs.iter().filter(|run| (run.test, run.streams) == (test, streams)).collect();
            if runs.is_empty() {
                continue;
            }
            let _ = writeln!(
                out,
                "\n{:<22} {:>10} {:>10} {:>10}  {}",
                format!("{} x{streams}", test.name()),
                "MEDIAN",
                "MIN",
                "MAX",
                test.unit()
            );
            for run in runs {
                let Spread { median, min, max } = run.spread;
                let _ = write!(out, "  {:<20} {median:>10.2} {min:>10.2} {max:>10.2}", run.stack.name());
                if let Some(p99) = run.p99 {
                    let _ = write!(out, "  p99 {p99:.1} us");
                }
                if let Some(cost) = run.cpu_s_per_gb {
                    let _ = write!(out, "  {:.2} CPU s/GB", cost.median);
                }
                if let Some(errors) = run.errors {
                    let _ = write!(out, "  {errors} connections FAILED");
                }
                if let Some(cost) = run.cpu_us_per_request {
                    let _ = write!(out, "  {:.1} CPU us/request", cost.median);
                }
                for (ratio, base) in [(run.to_kernel, "kernel"), (run.to_migd, "migd")] {
                    if let Some(ratio) = ratio {
                        let _ = write!(out, "  {ratio} of {base}");
                    }
                }
                let _ = writeln!(out);
            }
        }
        let _ = writeln!(out);
        for (stack, bytes) in &self.home_bytes {
            let delivered = self.delivered_bytes.get(stack).copied().unwrap_or_default();
            let cpu = self.home_cpu_s_per_gb.get(stack).copied().unwrap_or_default();
            let _ = writeln!(
                out,
                "{stack}: {bytes} bytes on the source node's link for {delivered} delivered; its processes used {cpu} CPU s/GB"
            );
        }
        for Unavailable { stack, test, reason } in &self.unavailable {
            let test = test.map_or(String::new(), |test| format!(", {}", test.name()));
            let _ = writeln!(out, "not available: {}{test}: {reason}", stack.name());
        }
        for failure in &self.failed {
            let _ = writeln!(out, "FAILED: {failure}");
        }
        if self.runs.iter().any(|run| run.to_kernel.is_some_and(|ratio| ratio.interval.is_some())) {
            let _ = writeln!(out, "ratios are medians over the rounds, with their 95% confidence intervals");
        }
        let most = self.runs.iter().map(|run| run.rounds).max().unwrap_or(0);
        let _ = writeln!(out, "up to {most} samples per test in {:.0} s on {}", self.seconds, self.machine.line());
        out
    }

    fn csv(&self) -> String {
        let header = "stack,test,streams,unit,median,min,max,rounds,p99,cpu_s_per_gb,cpu_us_per_request,to_kernel,\
                      to_kernel_low,to_kernel_high\n"
            .to_owned();
        let line = |run: &Run| {
            let optional = |value: Option<f64>| value.map_or(String::new(), |value| value.to_string());
            csv_line(&[
                run.stack.name().to_owned(),
                run.test.name().to_owned(),
                run.streams.to_string(),
                run.unit.clone(),
                run.spread.median.to_string(),
                run.spread.min.to_string(),
                run.spread.max.to_string(),
                run.rounds.to_string(),
                optional(run.p99),
                optional(run.cpu_s_per_gb.map(|spread| spread.median)),
                optional(run.cpu_us_per_request.map(|spread| spread.median)),
                optional(run.to_kernel.map(|ratio| ratio.median)),
                optional(run.to_kernel.and_then(|ratio| Some(ratio.interval?[0]))),
                optional(run.to_kernel.and_then(|ratio| Some(ratio.interval?[1]))),
            ])
        };
        header + &self.runs.iter().map(line).collect::<String>()
    }
}
