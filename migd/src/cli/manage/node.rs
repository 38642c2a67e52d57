//! `migd node`: lists, labels and drains nodes, and removes lost ones.

use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::Target;
use crate::cli::examine::listing::{self, NodesArgs};
use crate::cli::migrate::balance::{self, LendArgs, UnlendArgs};
use crate::cli::migrate::drain::{self, DrainArgs};
use crate::cli::migrate::undrain::{self, UndrainArgs};
use crate::cli::run::placement::{self, LabelArgs};
use crate::cli::shared::output::{self, command_line};
use crate::cli::shared::table::print_table;
use crate::cli::shared::target::node_name;
use api::{AddressRequest, ApiError, DaemonRequest, ErrorKind, ForgottenNode, JobList, JobView, NodeList};
use host::stdout::{print, print_json};

/// Arguments of `migd node`.
#[derive(Debug, clap::Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(NodesArgs),
    /// Set or remove labels of a node
    Label(LabelArgs),
    /// Migrate all jobs off a node (same as `migd drain`)
    Drain(Box<DrainArgs>),
    /// Allow a drained node to accept jobs again (same as `migd undrain`)
    Undrain(UndrainArgs),
    /// Let a node run other nodes' jobs only while it has no load of its own
    #[command(after_help = balance::LEND_HELP)]
    Lend(LendArgs),
    /// Make a lent node an ordinary one again
    Unlend(UnlendArgs),
    /// Remove a permanently lost node from the cluster, and list its jobs
    #[command(
        after_help = "Releases the node's name and the addresses of its jobs. Jobs started with --restart are restarted \
        on other nodes; `migd ps -a` lists the others as lost. A node that still responds cannot be removed: migrate \
        its jobs with `migd drain NODE`, then run `migd cluster expel NODE`."
    )]
    Forget {
        /// Lost node
        // The ID `node` is taken by the global option.
        #[arg(value_name = "NODE", id = "to_forget")]
        to_forget: String,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
}

/// `migd node`.
pub async fn node(target: &Target, args: NodeArgs) -> anyhow::Result<ExitCode> {
    let (name, json) = match args.command {
        NodeCommand::Ls(args) => return listing::nodes(target, args).await,
        NodeCommand::Drain(args) => return drain::drain(target, *args).await,
        NodeCommand::Undrain(args) => return undrain::undrain(target, args).await,
        NodeCommand::Label(args) => return placement::label(target, args).await,
        NodeCommand::Lend(args) => return balance::lend(target, args).await,
        NodeCommand::Unlend(args) => return balance::unlend(target, args).await,
        NodeCommand::Forget { to_forget, json } => (to_forget, json),
    };
    let client = target.client()?;
    let name = node_name(&client, name);
    let NodeList { nodes, .. } = client.request(&DaemonRequest::Nodes).await?;
    if nodes.iter().any(|node| node.name == name && node.alive) {
        let remedy = format!("to migrate its jobs: migd drain {name}; to disconnect it: migd cluster expel {name}");
        return Err(ApiError::new(
            ErrorKind::Conflict,
            format!("node {name} still responds, so it can't be removed as lost"),
        )
        .hint(remedy)
        .into());
    }
    let JobList { mut jobs, .. } = client.request(&DaemonRequest::Jobs { all: false }).await?;
    jobs.retain(|job| job.node == name);
    let request = AddressRequest::ForgetNode { node: name.clone(), gone: true };
    let ForgottenNode { forgotten, restarted, waiting } = client.request(&DaemonRequest::Addresses(request)).await?;
    jobs.retain(|job| forgotten.jobs.contains(&job.name));
    if json {
        let blocks = forgotten.blocks;
        print_json(&serde_json::json!({
            "node": name, "blocks": blocks, "lost": jobs, "restarted": restarted, "waiting": waiting
        }))?;
        return Ok(ExitCode::SUCCESS);
    }
    if jobs.is_empty() {
        print(&format!("removed node {name}; it had no jobs\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    print(&format!("removed node {name}. Its jobs:\n"))?;
    let outcome = |job: &JobView| {
        let again = restarted.iter().find(|other| other.name == job.name);
        let waits = waiting.iter().any(|other| other.name == job.name);
        match (again, waits) {
            (Some(again), _) => format!("restarted on {}", again.node),
            (None, true) => "restart pending".to_owned(),
            (None, false) => "lost".to_owned(),
        }
    };
    let row = |job: &JobView| [job.name.clone(), outcome(job), job.address.to_string(), command_line(&job.argv)];
    print_table(["NAME", "STATE", "ADDRESS", "COMMAND"].map(str::to_owned), jobs.iter().map(row))?;
    for job in waiting {
        output::inform(&format!("job {} can't be restarted yet and will be retried: {}", job.name, job.reason));
    }
    Ok(ExitCode::SUCCESS)
}
