//! `migd ps` and `migd nodes`.

use std::io;
use std::process::ExitCode;

use host::stdout::{print, print_json};

use super::Target;
use super::duration::age;
use super::output::{sanitize, warn};
use super::table::print_table;
use api::{
    Client, DaemonRequest, GatewayRequest, JobList, JobResponse, JobState, JobView, NodeList, NodeRoute, NodeView,
    PublishedPort, ShimReport, ShimRequest, unix_ms,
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
    /// Print as JSON
    #[arg(long)]
    pub json: bool,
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
    let client = target.client()?;
    let list: JobList = client.request(&DaemonRequest::Jobs { all: args.all }).await?;
    warn(&list.warnings);
    if args.json {
        print_json(&list.jobs)?;
    } else if args.quiet {
        print_lines(list.jobs.iter().map(|job| job.id.clone()))?;
    } else {
        let now = unix_ms();
        let header = ["NAME", "ID", "NODE", "ADDRESS", "STATE", "STARTED", "COMMAND"].map(str::to_owned);
        let mut rows = Vec::new();
        for job in &list.jobs {
            rows.push(row(job, pages_at(&client, job).await.as_deref(), now));
        }
        // A daemon of an earlier release has no published ports.
        let ports: Vec<(String, PublishedPort)> =
            client.request(&DaemonRequest::Gateways(GatewayRequest::Ports)).await.unwrap_or_default();
        if ports.is_empty() {
            print_table(header, rows.into_iter())?;
        } else {
            let of_job = |job: &JobView| {
                let own = ports.iter().filter(|(id, _)| *id == job.id);
                own.map(|(_, port)| port.to_string()).collect::<Vec<_>>().join(",")
            };
            let rows = rows.into_iter().zip(&list.jobs).map(|(row, job)| with_column(row, of_job(job)));
            print_table(with_column(header, "PORTS".into()), rows)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn with_column([a, b, c, d, e, f, g]: [String; 7], last: String) -> [String; 8] {
    [a, b, c, d, e, f, g, last]
}

/// The node that still has pages of a job in post-copy.
async fn pages_at(client: &Client, job: &JobView) -> Option<String> {
    if !job.is_in_post_copy() {
        return None;
    }
    let question = serde_json::to_value(ShimRequest::Status).ok()?;
    let response: JobResponse = client.request(&DaemonRequest::Ask { job: job.id.clone(), question }).await.ok()?;
    serde_json::from_value::<ShimReport>(response.answer).ok()?.pages_at
}

fn row(job: &JobView, pages_at: Option<&str>, now: u64) -> [String; 7] {
    [
        job.name.clone(),
        job.id.chars().take(12).collect(),
        location(job),
        job.address.to_string(),
        state(job, pages_at, now),
        format!("{} ago", age(now.saturating_sub(job.created_ms))),
        command(&job.argv),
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

/// The job's state as shown in tables. `pages_at` is the source of its post-copy migration, if that is known.
pub fn state(job: &JobView, pages_at: Option<&str>, now: u64) -> String {
    match (job.state, &job.moving_to, job.exit) {
        (JobState::Starting, ..) => "starting".into(),
        (JobState::Running, ..) if job.cut_off => "running, cut off".into(),
        (JobState::Running, ..) => match &job.shim_release {
            Some(release) => format!("running, shim {release}"),
            None => "running".into(),
        },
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
            match job.finished_ms {
                Some(finished) => format!("{exit} {} ago", age(now.saturating_sub(finished))),
                None => exit,
            }
        }
    }
}

fn command(argv: &[String]) -> String {
    let text = sanitize(&argv.join(" "));
    match text.char_indices().nth(COMMAND_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// `migd nodes`.
pub async fn nodes(target: &Target, args: NodesArgs) -> anyhow::Result<ExitCode> {
    let list: NodeList = target.client()?.request(&DaemonRequest::Nodes).await?;
    warn(&list.warnings);
    if args.json {
        print_json(&list.nodes)?;
        return Ok(ExitCode::SUCCESS);
    }
    let row = |node: &NodeView| {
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
            if node.directory { "store".into() } else { "-".into() },
            node.version.clone().unwrap_or_else(|| "-".into()),
        ]
    };
    let header = ["NAME", "ADDRESS", "STATE", "JOBS", "ROUTE", "ROLE", "VERSION"].map(str::to_owned);
    print_table(header, list.nodes.iter().map(row))?;
    Ok(ExitCode::SUCCESS)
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
        assert_eq!(command(&["a\x1b[1m".into(), "b".into()]), "a?[1m b");
        assert_eq!(command(&["é".repeat(100)]).chars().count(), COMMAND_MAX + 1);
    }
}
