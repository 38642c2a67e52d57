//! `migd bench downtime --scenario`: named workloads with real links, writers and servers.
//!
//! Each engine gets a new lab and one server, which migrates back and forth. The cluster store is on a third node, so
//! both directions are alike. CRIU gets a new server for each migration.

mod show;

use std::collections::HashMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use api::TcpEngine;
use lab::Disks;
use lab::demo::Interrupt;
use serde::{Deserialize, Serialize};

use super::figures::{Costs, Sample, phases_ms, spread};
use super::session::Session;
use super::workload::{Application, Workload, link_scenarios, scenarios};
use super::{Args, Engine};
use crate::machine::Machine;
use crate::output::Results;
use crate::report;
use crate::stack::Stack;
use crate::statistics::{Spread, rounded};
use crate::testbed::{Setup, Testbed};

/// The name that selects every scenario.
pub(super) const ALL: &str = "all";
/// The name that selects the [`link_scenarios`].
pub(super) const LINKS: &str = "links";
/// About as long as their transfers take, so that slow start has the same weight.
const PLAIN_TCP_INTERVAL: Duration = Duration::from_secs(7);

/// The output of `--json`, and the content of the file of `--save`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Scenarios {
    scenarios: Vec<Row>,
    /// The machine of the latest measurement.
    machine: Machine,
}

/// The results of one scenario with one engine.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Row {
    scenario: String,
    engine: Engine,
    workload: String,
    /// How this engine's conditions differ from the workload's description.
    conditions: Vec<String>,
    /// The client stall of each completed migration, in order.
    stalls_ms: Vec<f64>,
    stall_ms: Option<Spread>,
    total_ms: Option<Spread>,
    #[serde(flatten)]
    costs: Costs,
    phases_ms: Vec<(String, f64)>,
    /// The error that ended the measurement early.
    failure: Option<String>,
    date: String,
    #[serde(default)]
    tcp: TcpEngine,
    /// The rate of plain TCP on the same link in the same run. Only the [`link_scenarios`] have it.
    #[serde(default)]
    plain_tcp_mb_s: Option<f64>,
}

pub(super) fn main(args: &Args) -> anyhow::Result<ExitCode> {
    let interrupt = Interrupt::watch()?;
    let mut results = args.save.as_deref().map(Scenarios::load).transpose()?.flatten();
    let mut status = ExitCode::SUCCESS;
    let selected = |name: &str| {
        args.scenarios
            .iter()
            .any(|wanted| wanted == name || wanted == ALL || (wanted == LINKS && is_link_scenario(name)))
    };
    let mut plain_tcp = HashMap::new();
    for (scenario, mut workload) in scenarios().into_iter().filter(|(name, _)| selected(name)) {
        workload.resize(args.memory_mb, args.volume_mb);
        let workload = args.adjust(workload);
        for (engine, tcp) in variants(args, scenario, workload) {
            let (testbed, conditions) = testbed(args, engine, tcp, workload)?;
            let tcp = tcp.unwrap_or_default();
            let stack = if tcp == TcpEngine::Kernel { Stack::MigdKernel } else { engine.stack() };
            if let Some(reason) = testbed.unavailable(stack) {
                eprintln!("not available: {}: {reason}", engine.name());
                continue;
            }
            if is_link_scenario(scenario) && !plain_tcp.contains_key(&workload.link) {
                let mb_s = testbed.plain_tcp_mb_s(PLAIN_TCP_INTERVAL).context("can't measure plain TCP")?;
                plain_tcp.insert(workload.link, rounded(mb_s));
            }
            let mut samples = Vec::new();
            let failure = measure(args, &testbed, engine, (scenario, workload), &mut samples).err();
            interrupt.check()?;
            let failure = failure.map(|error| format!("{error:#}"));
            if let Some(failure) = &failure {
                eprintln!("{scenario}, {}: {failure}", engine.name());
                // The failure of a baseline is a result.
                status = if engine.is_baseline() { status } else { ExitCode::FAILURE };
            }
            let machine = Machine::detect(&testbed);
            let row = Row {
                scenario: scenario.to_owned(),
                engine,
                workload: workload.to_string(),
                conditions,
                stalls_ms: samples.iter().map(|one| rounded(one.stall_ms)).collect(),
                stall_ms: spread(&samples, |one| Some(one.stall_ms)),
                total_ms: spread(&samples, |one| Some(one.total_ms)),
                costs: Costs::of(&samples),
                phases_ms: phases_ms(&samples),
                failure,
                date: machine.date.clone(),
                tcp,
                plain_tcp_mb_s: is_link_scenario(scenario).then(|| plain_tcp[&workload.link]),
            };
            let results = results.get_or_insert_with(|| Scenarios { scenarios: Vec::new(), machine: machine.clone() });
            let versions = std::mem::take(&mut results.machine.versions).into_iter().chain(machine.versions).collect();
            results.machine = Machine { versions, ..machine };
            results.insert(row);
            args.save.as_deref().map_or(Ok(()), |path| results.save(path))?;
        }
    }
    args.output.emit(&results.context("no engine can run these scenarios")?)?;
    Ok(status)
}

fn is_link_scenario(name: &str) -> bool {
    link_scenarios().iter().any(|(known, _)| *known == name)
}

/// The engine and the `--tcp` option of each row of a scenario.
fn variants(args: &Args, scenario: &str, workload: Workload) -> Vec<(Engine, Option<TcpEngine>)> {
    let engines = args.engines().into_iter().filter(|engine| applies(*engine, workload));
    if !is_link_scenario(scenario) {
        return engines.map(|engine| (engine, args.setup(engine, workload.link).tcp)).collect();
    }
    // Releases with one TCP engine lack the option.
    let both = engines.flat_map(|engine| [(engine, None), (engine, Some(TcpEngine::Kernel))]);
    both.filter(|(_, tcp)| args.tcp.is_none_or(|wanted| wanted == tcp.unwrap_or_default())).collect()
}

/// Whether an engine can run a workload.
fn applies(engine: Engine, workload: Workload) -> bool {
    match engine {
        Engine::Migd | Engine::MigdPlain => true,
        Engine::MigdOther => !workload.post_copy,
        Engine::Criu => {
            !workload.post_copy && workload.link.is_none() && matches!(workload.application, Application::Synthetic(_))
        }
    }
}

/// Creates the lab for an engine, and returns it with the engine's special conditions.
fn testbed(
    args: &Args,
    engine: Engine,
    tcp: Option<TcpEngine>,
    workload: Workload,
) -> anyhow::Result<(Testbed, Vec<String>)> {
    let mut setup = Setup { separate_store: true, tcp, ..args.setup(engine, workload.link) };
    if let Application::Volume { .. } = workload.application {
        setup.disks = Disks::Separate;
    }
    let mut conditions = Vec::new();
    let database_load = match workload.application {
        Application::Postgresql { .. } => {
            Some("pgbench runs 300 transactions/s; files that PostgreSQL never opens fill the rest of the volume")
        }
        Application::Mariadb { .. } => Some("sysbench runs 300 write transactions/s on a volume"),
        _ => None,
    };
    if let Some(load) = database_load {
        if setup.binary.as_deref().is_none_or(has_volumes) {
            setup.disks = Disks::Separate;
            conditions.push(format!("{load}; only the first migration finds no earlier copy of it on the target"));
        } else {
            conditions.push("this release has no volumes, so it runs on shared disks and copies no files".to_owned());
        }
    }
    let options = args.move_options(engine, Workload { post_copy: false, ..workload }).arguments;
    conditions.extend((!options.is_empty()).then(|| format!("migrated with `{}`", options.join(" "))));
    Ok((Testbed::create_with(&setup)?, conditions))
}

/// Whether a release has `migd run --volume`.
fn has_volumes(binary: &Path) -> bool {
    let help = std::process::Command::new(binary).args(["run", "--help"]).output();
    help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--volume"))
}

/// Adds a sample for each round, until the first failure.
fn measure(
    args: &Args,
    testbed: &Testbed,
    engine: Engine,
    (scenario, workload): (&str, Workload),
    samples: &mut Vec<Sample>,
) -> anyhow::Result<()> {
    let rounds = if engine.is_baseline() { args.baseline_rounds.unwrap_or(args.rounds()) } else { args.rounds() };
    let options = args.move_options(engine, workload);
    let start = || Session::start(testbed, engine.stack(), scenario, workload).context("can't start the server");
    let mut session = start()?;
    let began = Instant::now();
    for round in 1..=rounds {
        if engine == Engine::Criu && round > 1 {
            drop(session);
            session = start()?;
        }
        let sample = session.measure(&options, !engine.is_baseline() || is_link_scenario(scenario))?;
        let Sample { stall_ms, total_ms, .. } = sample;
        let costs = Costs::of(std::slice::from_ref(&sample)).line();
        eprintln!(
            "{scenario}, {}, round {round}: stall {stall_ms:.1} ms, total {total_ms:.0} ms, {costs}",
            engine.name()
        );
        samples.push(sample);
        // Another round of the same length must fit.
        let spent = began.elapsed();
        if engine.is_baseline() && spent + spent / round > options.time_limit {
            break;
        }
    }
    Ok(())
}

impl Scenarios {
    fn load(path: &Path) -> anyhow::Result<Option<Scenarios>> {
        match std::fs::read(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            read => read
                .and_then(|json| Ok(Some(serde_json::from_slice(&json)?)))
                .with_context(|| format!("can't read the results in {}", path.display())),
        }
    }

    /// Adds a row, in place of an earlier one of the same scenario and engines.
    fn insert(&mut self, row: Row) {
        // Rows of one scenario are only comparable at the same size.
        let kept = |old: &Row| {
            old.scenario != row.scenario
                || ((old.engine, old.tcp) != (row.engine, row.tcp) && old.workload == row.workload)
        };
        self.scenarios.retain(kept);
        self.scenarios.push(row);
        let order = scenarios();
        self.scenarios.sort_by_key(|row| {
            (order.iter().position(|(name, _)| *name == row.scenario), row.engine, row.tcp == TcpEngine::Kernel)
        });
    }

    fn save(&self, path: &Path) -> anyhow::Result<()> {
        report::save_results(path, self, &self.sections())
    }
}
