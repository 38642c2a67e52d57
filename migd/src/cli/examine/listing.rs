//! `migd ps` and `migd nodes`.

use std::io;
use std::process::ExitCode;

use host::stdout::{print, print_json};

use super::filter::{self, Filter};
use crate::cli::Target;
use crate::cli::run::placement::{self, LabelledNode};
use crate::cli::shared::duration::age;
use crate::cli::shared::failure;
use crate::cli::shared::output::{command_line, warn};
use crate::cli::shared::table::print_table;
use crate::cli::shared::target::node_name;
use api::added_containers::ContainerState;
use api::{
    ApiError, Client, ErrorKind, Exit, JobState, JobView, NodeList, NodeRoute, NodeView, PartId, ShimRequest,
    ShimStatus, StorageHealth, request, unix_ms,
};

/// Maximum width of the COMMAND column, in characters.
const COMMAND_MAX: usize = 60;

/// Arguments of `migd ps`.
#[derive(Debug, clap::Args)]
pub struct PsArgs {
    /// Include exited jobs
    #[arg(short, long)]
    pub all: bool,
    /// Print only job IDs
    #[arg(short, long, conflicts_with = "json")]
    pub quiet: bool,
    /// List only jobs that match: name=TEXT, id=PREFIX, node=NODE, state=STATE, health=HEALTH or label=KEY[=VALUE]. A
    /// job must match one filter of each key, and all labels (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
    /// Don't truncate IDs and commands
    #[arg(long)]
    no_trunc: bool,
    /// Print as JSON
    #[arg(long)]
    pub json: bool,
    /// List only these jobs, by name or ID prefix, even if they have exited
    #[arg(value_name = "JOB")]
    jobs: Vec<String>,
}

/// Arguments of `migd nodes`.
#[derive(Debug, clap::Args)]
pub struct NodesArgs {
    /// Print as JSON
    #[arg(long)]
    pub json: bool,
}

/// `migd ps`.
pub async fn ps(target: &Target, args: PsArgs) -> anyhow::Result<ExitCode> {
    let (client, node) = target.client_for_run();
    let mut filters = args.filter;
    filters.extend(node.map(Filter::Node));
    check_nodes(&client, &mut filters).await?;
    let all = args.all || !args.jobs.is_empty() || filters.iter().any(|filter| matches!(filter, Filter::State(_)));
    let mut list = client.call(&request::Jobs::new(all)).await?;
    warn(&list.warnings);
    if !all && !args.quiet && !args.json {
        warn(lost_warning(&list.lost).as_slice());
    }
    let mut code = ExitCode::SUCCESS;
    if !args.jobs.is_empty() {
        let mut ids = Vec::new();
        for selector in &args.jobs {
            let found = select(&list.jobs, selector, args.all);
            if found.is_empty() {
                let error = ApiError::new(ErrorKind::NotFound, format!("there is no job {selector:?}"));
                failure::show(&error.hint("`migd ps -a` lists the jobs").into());
                code = ExitCode::from(failure::GENERAL);
            }
            ids.extend(found);
        }
        list.jobs.retain(|job| ids.contains(&job.id));
    }
    list.jobs.retain(|job| filter::passes(&filters, job, state_name(job)));
    if args.json {
        print_json(&list.jobs)?;
    } else if args.quiet {
        print_lines(list.jobs.iter().map(|job| job.id.to_string()))?;
    } else {
        warn(waiting_warning(&list.jobs).as_slice());
        let now = unix_ms();
        let header = ["NAME", "ID", "NODE", "ADDRESS", "STATE", "STARTED", "COMMAND"].map(str::to_owned);
        let mut rows = Vec::new();
        for job in &list.jobs {
            rows.push(row(job, pages_at(&client, job).await.as_deref(), now, args.no_trunc));
        }
        let ports = client.call(&request::Ports::new()).await?;
        if ports.is_empty() {
            print_table(header, rows.into_iter())?;
        } else {
            let of_job = |job: &JobView| {
                let own = ports.iter().filter(|(id, _)| id == job.id.job.as_str());
                own.map(|(_, port)| port.to_string()).collect::<Vec<_>>().join(",")
            };
            let rows = rows.into_iter().zip(&list.jobs).map(|(row, job)| with_column(row, of_job(job)));
            print_table(with_column(header, "PORTS".into()), rows)?;
        }
    }
    Ok(code)
}

/// The warning about lost jobs, which only `-a` lists.
fn lost_warning(names: &[String]) -> Option<String> {
    match names {
        [] => None,
        [name] => Some(format!("job {name} was lost; to start it again: migd start {name}")),
        _ => Some(format!("{} jobs were lost; to list them: migd ps -f state=lost", names.len())),
    }
}

/// The reason why the first job that waits to start does so.
fn waiting_warning(jobs: &[JobView]) -> Option<String> {
    jobs.iter().filter(|job| job.state == JobState::Starting).find_map(|job| {
        let error = job.start_error.as_ref()?;
        Some(format!("job {} waits to start: {error}; for a remedy: migd doctor {}", job.name, job.node))
    })
}

/// Checks that the filters name nodes of the cluster, so that a typo doesn't look like an empty node.
async fn check_nodes(client: &Client, filters: &mut [Filter]) -> anyhow::Result<()> {
    for filter in filters {
        let Filter::Node(name) = filter else { continue };
        *name = node_name(client, name.clone());
        let NodeList { nodes, .. } = client.call(&request::Nodes::new()).await?;
        if !nodes.iter().any(|node| node.name == *name) {
            let error = ApiError::new(ErrorKind::NotFound, format!("there is no node {name}"));
            return Err(error.hint("`migd nodes` lists the nodes").into());
        }
    }
    Ok(())
}

/// The IDs of the jobs that a name or ID prefix selects. Without `all`, a name selects only its latest job.
fn select(jobs: &[JobView], selector: &str, all: bool) -> Vec<PartId> {
    let mut found: Vec<_> = jobs.iter().filter(|job| job.name == selector).collect();
    if found.is_empty() {
        found.extend(jobs.iter().filter(|job| selector.len() > 1 && job.id.job.as_str().starts_with(selector)));
    } else if !all {
        found = Vec::from_iter(found.into_iter().max_by_key(|job| (job.state != JobState::Exited, job.created_ms)));
    }
    found.iter().map(|job| job.id.clone()).collect()
}

fn with_column([a, b, c, d, e, f, g]: [String; 7], last: String) -> [String; 8] {
    [a, b, c, d, e, f, g, last]
}

/// The node that still has pages of a job in post-copy.
async fn pages_at(client: &Client, job: &JobView) -> Option<String> {
    if !job.is_in_post_copy() {
        return None;
    }
    let question = host::json::to_value(ShimRequest::Status).ok()?;
    let response = client.call(&request::Ask::new(job.id.to_string(), question)).await.ok()?;
    serde_json::from_value::<ShimStatus>(response.answer).ok()?.pages_at
}

fn row(job: &JobView, pages_at: Option<&str>, now: u64, whole: bool) -> [String; 7] {
    [
        job.name.clone(),
        if whole { job.id.to_string() } else { job.id.job.short().to_owned() },
        location(job),
        job.address.to_string(),
        state(job, pages_at, now),
        format!("{} ago", age(now.saturating_sub(job.created_ms))),
        if whole { command_line(&job.argv) } else { command(&job.argv) },
    ]
}

/// The job's node, followed by its home node if its sockets are home-routed.
pub fn location(job: &JobView) -> String {
    match &job.home {
        None => job.node.clone(),
        Some(home) if home.lost.is_some() => format!("{} (home {} lost)", job.node, home.node),
        Some(home) => format!("{} (home {})", job.node, home.node),
    }
}

/// The job's state in one word, for filters and counts.
pub fn state_name(job: &JobView) -> &'static str {
    match job.state {
        JobState::Starting if job.restart_at_ms.is_some() => "restarting",
        JobState::Exited if job.stopped => "stopped",
        JobState::Starting => "starting",
        JobState::Running => "running",
        JobState::Moving => "moving",
        JobState::Unreachable => "unreachable",
        JobState::InFile => "checkpointed",
        JobState::Exited if job.exit == Some(Exit::Lost) => "lost",
        JobState::Exited => "exited",
    }
}

/// The job's state as shown in tables. `pages_at` is the source of its post-copy migration, if that is known.
pub fn state(job: &JobView, pages_at: Option<&str>, now: u64) -> String {
    match (job.state, &job.moving_to, job.exit) {
        (JobState::Starting, ..) if job.start_error.is_some() => "waiting to start".into(),
        (JobState::Starting, ..) => match (job.restart_at_ms, job.last_exit) {
            (Some(at), Some(exit)) if at >= now + 1000 => format!("restarting in {}, {exit}", age(at - now)),
            (Some(_), Some(exit)) => format!("restarting, {exit}"),
            _ => "starting".into(),
        },
        (JobState::Running, ..) if job.stopped => "stopping".into(),
        (JobState::Exited, ..) if job.stopped => {
            format!("stopped {} ago", age(now.saturating_sub(job.finished_ms.unwrap_or(now))))
        }
        (JobState::Running, ..) if job.cut_off => "running, cut off".into(),
        (JobState::Running, ..) => {
            let health = job.health.as_ref().map(|health| format!(" ({})", health.state));
            let shim = job.shim_release.as_ref().map(|release| format!(", shim {release}"));
            let storage = storage_problem(&job.storage_health);
            let down = job.containers.iter().filter(|it| it.state != ContainerState::Running).count();
            let containers = match (down, job.containers.len()) {
                (0, _) => String::new(),
                (down, all) => format!(", {} of {all} containers", all - down),
            };
            format!("running{}{containers}{storage}{}", health.unwrap_or_default(), shim.unwrap_or_default())
        }
        _ if job.is_in_post_copy() => format!("running, pages still on {}", pages_at.unwrap_or("its source")),
        (JobState::Moving, Some(to), _) => format!("moving to {to}"),
        (JobState::Moving, None, _) => "moving".into(),
        (JobState::Unreachable, ..) => "unreachable".into(),
        (JobState::InFile, ..) => "checkpointed".into(),
        (JobState::Exited, _, exit) => {
            let mut exit = exit.map_or_else(|| "exited".into(), |exit| exit.to_string());
            if job.out_of_memory {
                exit += ", out of memory,";
            }
            if job.replaced {
                exit = format!("replaced, {exit}");
            }
            match job.finished_ms {
                Some(finished) => format!("{exit} {} ago", age(now.saturating_sub(finished))),
                None => exit,
            }
        }
    }
}

/// The worst problem of a job's storage, as a suffix of its state.
fn storage_problem(health: &StorageHealth) -> &'static str {
    let problems = [
        (!health.failed_volumes.is_empty(), ", volume failed"),
        (health.disk_full, ", disk full"),
        (!health.full_volumes.is_empty(), ", volume full"),
        (health.disk_low, ", disk nearly full"),
    ];
    problems.into_iter().find_map(|(applies, text)| applies.then_some(text)).unwrap_or_default()
}

fn command(argv: &[String]) -> String {
    let text = command_line(argv);
    match text.char_indices().nth(COMMAND_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// `migd nodes`.
pub async fn nodes(target: &Target, args: NodesArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    let list = client.call(&request::Nodes::new()).await?;
    warn(&list.warnings);
    let nodes = placement::with_labels(&client, list.nodes).await?;
    if args.json {
        print_json(&nodes)?;
    } else {
        print_nodes(&nodes)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the table of nodes.
///
/// # Errors
/// When standard output can't be written.
pub fn print_nodes(nodes: &[LabelledNode]) -> io::Result<()> {
    let row = |LabelledNode { view: node, labels }: &LabelledNode| {
        let state = match (node.alive, node.last_seen_ms) {
            (true, _) => "up".to_owned(),
            (false, Some(ms)) => format!("down, last seen {} ago", age(ms)),
            (false, None) => "down, never seen".to_owned(),
        };
        let state = match (node.drained, node.jobs) {
            (false, _) => state,
            (true, 0) => format!("{state}, drained"),
            (true, _) => format!("{state}, drained with jobs left"),
        };
        [
            node.name.clone(),
            node.peer.to_string(),
            state,
            node.jobs.to_string(),
            route(node),
            // Scripts look for this name of the store's role.
            if node.directory { "directory".into() } else { "-".into() },
            node.version.clone().unwrap_or_else(|| "-".into()),
            if labels.is_empty() { "-".into() } else { labels.to_string() },
        ]
    };
    let header = ["NAME", "ADDRESS", "STATE", "JOBS", "ROUTE", "ROLE", "VERSION", "LABELS"].map(str::to_owned);
    print_table(header, nodes.iter().map(row))
}

/// The route to a node (direct link or tunnel), with its MTU.
fn route(node: &NodeView) -> String {
    let route = match node.way {
        None => return "-".into(),
        Some(NodeRoute::Link) => "link",
        Some(NodeRoute::Tunnel) => "tunnel",
    };
    node.mtu.map_or_else(|| route.to_owned(), |mtu| format!("{route}, MTU {mtu}"))
}

fn print_lines(lines: impl Iterator<Item = String>) -> io::Result<()> {
    print(&lines.map(|line| line + "\n").collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_truncated_and_sanitized() {
        assert_eq!(command(&["a\x1b[1m".into(), "b".into()]), r"$'a\033[1m' b");
        assert_eq!(command(&["é".repeat(100)]).chars().count(), COMMAND_MAX + 1);
    }
}
