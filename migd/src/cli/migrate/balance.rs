//! `migd balance`, `migd node lend` and `migd node unlend`.

use std::process::ExitCode;
use std::time::Duration;

use api::{
    BalanceDecision, BalanceMode, BalanceReport, BalanceSetting, Cpus, DecisionState, Loan, NodeBalance, PolicyName,
    request, unix_ms,
};
use clap::Subcommand;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use host::stdout::{print, print_json};

use super::limits::LimitOverrides;
use crate::cli::Target;
use crate::cli::shared::output::{self, sanitize, size};
use crate::cli::shared::resources::parse_memory;
use crate::cli::shared::table::print_table;
use crate::cli::shared::target::node_name;
use crate::cli::shared::{duration, failure};

/// The number of decisions that `migd balance status` prints.
const DECISIONS_SHOWN: usize = 20;

/// The help of `migd node lend`.
pub const LEND_HELP: &str = "Guests are the jobs that were started on another node. They leave when processes other \
    than jobs have needed the CPU or the memory for three seconds, or when the node runs short of memory, even if \
    balancing is off. `migd balance status` shows the lent nodes.";

/// Arguments of `migd balance`.
#[derive(Debug, clap::Args)]
pub struct BalanceArgs {
    #[command(subcommand)]
    command: BalanceCommand,
}

#[derive(Debug, Subcommand)]
enum BalanceCommand {
    /// Let every node migrate jobs when it is overloaded or short of memory
    #[command(after_help = "The options replace those of an earlier `migd balance on`.")]
    On(Box<PolicyArgs>),
    /// Stop balancing; migrations in progress continue
    Off,
    /// Balance the cluster now, and wait until nothing is left to move
    #[command(after_help = "While balancing is on, its options are the defaults. The exit status is 4 if a migration \
        has failed or a node has not taken part.")]
    Once(Box<PolicyArgs>),
    /// Show the setting, the recent decisions, and why jobs stay
    Status,
}

#[derive(Debug, clap::Args)]
struct PolicyArgs {
    /// How jobs are spread [default: mosix]
    #[arg(long, value_name = "POLICY", value_parser = policy_parser())]
    policy: Option<PolicyName>,
    /// Only show the decisions, without migrating a job
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    limits: BalanceLimits,
}

/// The limits of `migd move`, with the balancer's defaults in their help.
#[derive(Debug, clap::Args)]
#[command(
    mut_arg("max_downtime", |option| option.help(
        "Leave a job where it is rather than pause it for longer than this, such as 200ms, 2s or none [default: the \
         source node's limit; otherwise 1s, and none for a job that must leave]"
    )),
    mut_arg("throttle", |option| option.help("Slow down a job that dirties memory faster than it can be copied")),
    mut_arg("no_throttle", |option| option.hide(true)),
    mut_arg("no_post_copy", |option| option.hide(true))
)]
struct BalanceLimits {
    #[command(flatten)]
    overrides: LimitOverrides,
}

/// Arguments of `migd node lend`.
#[derive(Debug, clap::Args)]
pub struct LendArgs {
    /// Node to lend
    // The ID `node` is taken by the global option.
    #[arg(value_name = "NODE", id = "to_lend")]
    to_lend: String,
    /// Evict the guests when other processes than jobs need this many CPUs [default: 0.5]
    #[arg(long, value_name = "N", value_parser = parse_host_cpus)]
    host_cpus: Option<Cpus>,
    /// Evict the guests when other processes than jobs use this much memory, such as 4g [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    host_memory: Option<u64>,
    /// Take guests again after the node has been idle for this duration [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    idle: Option<Duration>,
}

/// Arguments of `migd node unlend`.
#[derive(Debug, clap::Args)]
pub struct UnlendArgs {
    /// Lent node
    #[arg(value_name = "NODE", id = "lent")]
    lent: String,
}

fn policy_parser() -> impl TypedValueParser<Value = PolicyName> {
    PossibleValuesParser::new(PolicyName::ALL.map(|policy| PossibleValue::new(policy.as_str())))
        .try_map(|name| name.parse::<PolicyName>())
}

fn parse_host_cpus(text: &str) -> Result<Cpus, String> {
    let cpus = text.parse().ok().filter(|cpus| (0.01..=100_000.0).contains(cpus));
    cpus.map(Cpus::from_f64).ok_or_else(|| "expected a number of CPUs of at least 0.01, such as 0.5 or 2".to_owned())
}

/// `migd balance`.
pub async fn balance(target: &Target, args: BalanceArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let mut setting = BalanceSetting::default();
    match args.command {
        BalanceCommand::On(args) => {
            setting.mode = if args.dry_run { BalanceMode::DryRun } else { BalanceMode::On };
            (setting.policy, setting.limits) = (args.policy.unwrap_or_default(), args.limits.overrides.to_limits());
        }
        BalanceCommand::Off => {}
        BalanceCommand::Once(args) => {
            let PolicyArgs { policy, dry_run, limits } = *args;
            let request = request::BalanceOnce::new(policy, limits.overrides.to_limits(), dry_run);
            return print_pass(&client.call(&request).await?, dry_run);
        }
        BalanceCommand::Status => {
            return print_status(&client.call(&request::BalanceStatus::new()).await?);
        }
    }
    client.call(&request::SetBalance::new(Box::new(setting))).await?;
    output::result(&setting, &format!("{}\n", describe_setting(&setting)))?;
    Ok(ExitCode::SUCCESS)
}

/// `migd node lend`.
pub async fn lend(target: &Target, args: LendArgs) -> anyhow::Result<ExitCode> {
    let mut loan = Loan::default();
    (loan.host_cpus, loan.host_memory_bytes) = (args.host_cpus.unwrap_or(loan.host_cpus), args.host_memory);
    loan.idle_seconds = args.idle.map_or(loan.idle_seconds, |idle| idle.as_secs());
    set_loan(target, args.to_lend, Some(loan)).await
}

/// `migd node unlend`.
pub async fn unlend(target: &Target, args: UnlendArgs) -> anyhow::Result<ExitCode> {
    set_loan(target, args.lent, None).await
}

async fn set_loan(target: &Target, name: String, loan: Option<Loan>) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let node = node_name(&client, name);
    let request = request::Lend::new(node.clone(), loan);
    let was_lent = client.call(&request).await?;
    let text = match (&loan, was_lent) {
        (Some(loan), _) => format!("node {node} is lent: {}\n", describe_loan(loan)),
        (None, true) => format!("node {node} is no longer lent, and keeps its guests\n"),
        (None, false) => format!("node {node} was not lent\n"),
    };
    output::result(&serde_json::json!({ "node": node, "loan": loan, "was_lent": was_lent }), &text)?;
    Ok(ExitCode::SUCCESS)
}

fn describe_setting(BalanceSetting { mode, policy, limits, .. }: &BalanceSetting) -> String {
    let mut text = match mode {
        BalanceMode::On => format!("balancing is on, with policy {policy}"),
        BalanceMode::DryRun => format!("balancing is on as a dry run, with policy {policy}"),
        _ => return "balancing is off".to_owned(),
    };
    let time = |limit: Duration| if limit.is_zero() { "none".to_owned() } else { format!("{limit:?}") };
    let options = [
        limits.max_downtime.map(|limit| format!("max downtime {}", time(limit))),
        limits.bandwidth.filter(|rate| *rate > 0).map(|rate| format!("bandwidth {}/s", size(rate))),
        limits.timeout.map(|limit| format!("migration timeout {}", time(limit))),
        (limits.throttle == Some(true)).then(|| "throttling".to_owned()),
        (limits.post_copy == Some(true)).then(|| "post-copy".to_owned()),
    ];
    text.extend(options.into_iter().flatten().map(|option| format!(", {option}")));
    text
}

fn describe_loan(loan: &Loan) -> String {
    let memory = loan.host_memory_bytes.map(|bytes| format!(" or {}", size(bytes))).unwrap_or_default();
    let (cpus, idle) = (loan.host_cpus.as_f64(), loan.idle_seconds);
    format!("guests leave when its own processes need {cpus} CPUs{memory}, and may return after {idle} s without that")
}

fn print_status(report: &BalanceReport) -> anyhow::Result<ExitCode> {
    output::warn(&report.warnings);
    if output::is_json() {
        print_json(report)?;
        return Ok(ExitCode::SUCCESS);
    }
    print(&format!("{}\n", describe_setting(&report.setting)))?;
    for node in &report.nodes {
        let states = [
            node.is_overloaded.then(|| "overloaded".to_owned()),
            node.is_short_of_memory.then(|| "short of memory".to_owned()),
            node.loan.as_ref().map(|loan| match &node.reclaimed {
                Some(reason) => format!("lent, and takes no guests: {reason}"),
                None => format!("lent: {}", describe_loan(loan)),
            }),
        ];
        for state in states.into_iter().flatten() {
            print(&format!("{}\n", sanitize(&format!("node {} is {state}", node.name))))?;
        }
    }
    let decisions = decisions(report);
    if !decisions.is_empty() {
        print("\n")?;
        print_decisions(&decisions[decisions.len().saturating_sub(DECISIONS_SHOWN)..])?;
    }
    print_staying(&report.nodes)?;
    Ok(ExitCode::SUCCESS)
}

fn print_pass(report: &BalanceReport, is_dry_run: bool) -> anyhow::Result<ExitCode> {
    output::warn(&report.warnings);
    let decisions = decisions(report);
    if output::is_json() {
        print_json(report)?;
    } else {
        match decisions.is_empty() {
            true => print(&format!("policy {} has nothing to move\n", report.setting.policy))?,
            false => print_decisions(&decisions)?,
        }
        print_staying(&report.nodes)?;
    }
    let has_moved = |id: &str| decisions.iter().any(|other| other.id == id && other.state == DecisionState::Moved);
    let is_complete = report.warnings.is_empty() && decisions.iter().all(|decision| has_moved(&decision.id));
    Ok(if is_complete || is_dry_run { ExitCode::SUCCESS } else { ExitCode::from(failure::REMAINING) })
}

/// The decisions of all nodes, the oldest first.
fn decisions(report: &BalanceReport) -> Vec<&BalanceDecision> {
    let mut decisions: Vec<_> = report.nodes.iter().flat_map(|node| &node.decisions).collect();
    decisions.sort_by_key(|decision| decision.time_ms);
    decisions
}

fn print_decisions(decisions: &[&BalanceDecision]) -> std::io::Result<()> {
    let row = |decision: &&BalanceDecision| {
        let BalanceDecision { time_ms, job, from, to, reason, state, error, .. } = decision;
        let state = match state {
            DecisionState::Planned => "planned",
            DecisionState::Moving => "moving",
            DecisionState::Moved => "moved",
            _ => "failed",
        };
        let age = duration::age(unix_ms().saturating_sub(*time_ms));
        [&*age, job, from, to, state, error.as_ref().unwrap_or(reason)].map(sanitize)
    };
    print_table(["AGE", "JOB", "FROM", "TO", "STATE", "REASON"].map(str::to_owned), decisions.iter().map(row))
}

fn print_staying(nodes: &[NodeBalance]) -> std::io::Result<()> {
    let rows = nodes.iter().flat_map(|node| node.staying.iter().map(|job| [&*job.job, &node.name, &job.reason]));
    let mut rows = rows.map(|row| row.map(sanitize)).peekable();
    if rows.peek().is_none() {
        return Ok(());
    }
    print("\n")?;
    print_table(["JOB", "STAYS ON", "REASON"].map(str::to_owned), rows)
}
