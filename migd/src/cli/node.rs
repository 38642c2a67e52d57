//! `migd node forget`.

use std::process::ExitCode;

use clap::Subcommand;

use super::Target;
use super::table::print_table;
use api::stdout::{print, print_json};
use api::{AddressRequest, ApiError, DaemonRequest, ErrorKind, ForgottenNode, JobList, JobView, NodeList};

/// Arguments of `migd node`.
#[derive(Debug, clap::Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Forget a node whose machine is gone for good, and name the jobs that are lost with it
    #[command(
        after_help = "Its name and the addresses of its jobs are free afterwards. Jobs that were run with --restart start anew on \
        other nodes; `migd ps -a` lists the others as lost. A node that still answers is refused: \
        `migd drain NODE` moves its jobs away, and `migd cluster expel NODE` sends it away."
    )]
    Forget {
        /// The node
        // Not `node`: that would be the global option.
        #[arg(value_name = "NODE", id = "to_forget")]
        to_forget: String,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
}

/// `migd node`.
pub async fn node(target: &Target, args: NodeArgs) -> anyhow::Result<ExitCode> {
    let NodeCommand::Forget { to_forget: name, json } = args.command;
    let client = target.client()?;
    let NodeList { nodes, .. } = client.ask(&DaemonRequest::Nodes).await?;
    if nodes.iter().any(|node| node.name == name && node.alive) {
        let remedy = format!("to empty it: migd drain {name}; to send it away: migd cluster expel {name}");
        return Err(ApiError::new(ErrorKind::Conflict, format!("node {name} answers, so it is not gone"))
            .hint(remedy)
            .into());
    }
    let JobList { mut jobs, .. } = client.ask(&DaemonRequest::Jobs { all: false }).await?;
    jobs.retain(|job| job.node == name);
    let request = AddressRequest::ForgetNode { node: name.clone(), gone: true };
    let ForgottenNode { forgotten, restarted, waiting } = client.ask(&DaemonRequest::Addresses(request)).await?;
    jobs.retain(|job| forgotten.jobs.contains(&job.name));
    if json {
        let blocks = forgotten.blocks;
        print_json(&serde_json::json!({
            "node": name, "blocks": blocks, "lost": jobs, "restarted": restarted, "waiting": waiting
        }))?;
        return Ok(ExitCode::SUCCESS);
    }
    if jobs.is_empty() {
        print(&format!("node {name} is forgotten; it had no jobs\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    print(&format!("node {name} is forgotten. Its jobs:\n"))?;
    let outcome = |job: &JobView| {
        let again = restarted.iter().find(|other| other.name == job.name);
        let waits = waiting.iter().any(|other| other.name == job.name);
        match (again, waits) {
            (Some(again), _) => format!("started anew on {}", again.node),
            (None, true) => "to start anew".to_owned(),
            (None, false) => "lost".to_owned(),
        }
    };
    let row = |job: &JobView| [job.name.clone(), outcome(job), job.address.to_string(), job.argv.join(" ")];
    print_table(["NAME", "STATE", "ADDRESS", "COMMAND"].map(str::to_owned), jobs.iter().map(row))?;
    for job in waiting {
        eprintln!("migd: job {} can't start anew yet, and is tried again: {}", job.name, job.reason);
    }
    Ok(ExitCode::SUCCESS)
}
