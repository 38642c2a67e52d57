//! `migd node`: lists, labels and drains nodes, and removes lost ones.

use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::Target;
use crate::cli::examine::listing::{self, NodesArgs};
use crate::cli::migrate::balance::{self, LendArgs, UnlendArgs};
use crate::cli::migrate::drain::{self, DrainArgs};
use crate::cli::migrate::undrain::{self, UndrainArgs};
use crate::cli::run::placement::{self, LabelArgs};
use crate::cli::shared::duration::age;
use crate::cli::shared::output::{self, command_line, sanitize};
use crate::cli::shared::table::print_table;
use crate::cli::shared::target::node_name;
use api::{
    ApiError, ErrorKind, ForgottenNode, JobState, JobView, NodeList, VolumeRequest, VolumeView, request, unix_ms,
};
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
    /// Remove a permanently lost node from the cluster, and list its jobs and volumes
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
        /// Show the jobs and volumes that would be lost, without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
}

/// `migd node`.
pub async fn node(target: &Target, args: NodeArgs) -> anyhow::Result<ExitCode> {
    let (name, dry_run, json) = match args.command {
        NodeCommand::Ls(args) => return listing::nodes(target, args).await,
        NodeCommand::Drain(args) => return drain::drain(target, *args).await,
        NodeCommand::Undrain(args) => return undrain::undrain(target, args).await,
        NodeCommand::Label(args) => return placement::label(target, args).await,
        NodeCommand::Lend(args) => return balance::lend(target, args).await,
        NodeCommand::Unlend(args) => return balance::unlend(target, args).await,
        NodeCommand::Forget { to_forget, dry_run, json } => (to_forget, dry_run, json),
    };
    let client = target.client()?;
    let name = node_name(&client, name);
    forget(&client, name, dry_run, json).await
}

/// `migd node forget`.
pub async fn forget(client: &api::Client, name: String, dry_run: bool, json: bool) -> anyhow::Result<ExitCode> {
    let NodeList { nodes, .. } = client.call(&request::Nodes::new()).await?;
    if nodes.iter().any(|node| node.name == name && node.alive) {
        let remedy = format!("to migrate its jobs: migd drain {name}; to disconnect it: migd cluster expel {name}");
        return Err(ApiError::new(
            ErrorKind::Conflict,
            format!("node {name} still responds, so it can't be removed as lost"),
        )
        .hint(remedy)
        .into());
    }
    let Losses { mut jobs, idle, volumes } = Losses::of(client, &name).await?;
    if dry_run {
        if nodes.iter().all(|node| node.name != name) {
            let error = ApiError::new(ErrorKind::NotFound, format!("there is no node {name}"));
            return Err(error.hint("`migd nodes` lists the nodes").into());
        }
        let mut text = format!("would remove node {name}\n");
        text.extend(jobs.iter().chain(&idle).map(|job| format!("job {} would be lost\n", sanitize(&job.name))));
        text.extend(volumes.iter().map(|volume| describe_loss(volume, "would lose")));
        output::result(&serde_json::json!({ "node": name, "lost": jobs, "stopped": idle, "volumes": volumes }), &text)?;
        return Ok(ExitCode::SUCCESS);
    }
    let request = request::ForgetNode::new(name.clone(), true);
    let ForgottenNode { forgotten, restarted, waiting } = client.call(&request).await?;
    jobs.retain(|job| job.state == JobState::Exited || forgotten.jobs.contains(&job.name));
    if json {
        let blocks = forgotten.blocks;
        print_json(&serde_json::json!({
            "node": name, "blocks": blocks, "lost": jobs, "restarted": restarted, "waiting": waiting,
            "stopped": idle, "volumes": volumes
        }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let volumes: String = volumes.iter().map(|volume| describe_loss(volume, "has lost")).collect();
    if jobs.is_empty() && idle.is_empty() {
        print(&format!("removed node {name}; it had no jobs\n{volumes}"))?;
        return Ok(ExitCode::SUCCESS);
    }
    print(&format!("removed node {name}. Its jobs:\n"))?;
    let outcome = |job: &JobView| {
        let again = restarted.iter().find(|other| other.name == job.name);
        let waits = waiting.iter().any(|other| other.name == job.name);
        match (again, waits) {
            _ if idle.iter().any(|other| other.id == job.id) => "lost while stopped".to_owned(),
            (Some(again), _) => format!("restarted on {}", again.node),
            (None, true) => "restart pending".to_owned(),
            (None, false) => "lost".to_owned(),
        }
    };
    let row = |job: &JobView| [job.name.clone(), outcome(job), job.address.to_string(), command_line(&job.argv)];
    print_table(["NAME", "STATE", "ADDRESS", "COMMAND"].map(str::to_owned), jobs.iter().chain(&idle).map(row))?;
    print(&volumes)?;
    for job in waiting {
        output::inform(&format!("job {} can't be restarted yet and will be retried: {}", job.name, job.reason));
    }
    Ok(ExitCode::SUCCESS)
}

/// The jobs and data that are lost with a node.
struct Losses {
    jobs: Vec<JobView>,
    /// Its stopped jobs, and its exited jobs that have volumes.
    idle: Vec<JobView>,
    volumes: Vec<VolumeView>,
}

impl Losses {
    async fn of(client: &api::Client, node: &str) -> anyhow::Result<Losses> {
        let jobs = request::Jobs::new(true);
        let volumes = request::Volumes::new(VolumeRequest::List { volume: None });
        let (listing, volumes) = tokio::join!(client.call(&jobs), client.call(&volumes));
        let mut volumes = volumes.map(|list| list.volumes).unwrap_or_else(|error| {
            output::note(&format!("can't list the volumes of node {node}: {error}"));
            Vec::new()
        });
        let (mut jobs, mut idle) = (Vec::new(), Vec::new());
        for job in listing?.jobs.into_iter().filter(|job| job.node == node) {
            let has_volumes = volumes.iter().any(|volume| volume.jobs.contains(&job.name));
            // A witness may have declared the job lost already.
            let was_running = job.exit == Some(api::Exit::Lost) && !job.stopped;
            if job.state != JobState::Exited || was_running && (has_volumes || job.start_error.is_some()) {
                jobs.push(job);
            } else if job.stopped || has_volumes {
                idle.push(job);
            }
        }
        volumes.retain(|volume| volume.node == node && volume.shared_with.is_empty());
        Ok(Losses { jobs, idle, volumes })
    }
}

fn describe_loss(volume: &VolumeView, verb: &str) -> String {
    let job = volume.job.as_ref().or(volume.jobs.first()).map(|job| format!(" of job {job}")).unwrap_or_default();
    let rest = match volume.copies.iter().filter_map(|copy| Some((copy.since_ms?, &copy.node))).max() {
        Some((since_ms, node)) => {
            format!("node {node} has one that is {} old", age(unix_ms().saturating_sub(since_ms)))
        }
        None => "no node that responds has another".to_owned(),
    };
    format!("volume {}{job} {verb} its current copy; {rest}\n", sanitize(&volume.name))
}
