//! `migd volume`.

use std::fmt::Write;
use std::process::ExitCode;

use api::{
    Client, CopyStatus, CopyView, LifecycleRequest, VolumeConversion, VolumeRequest, VolumeView, request, unix_ms,
};
use host::stdout::{print, print_json};

use super::volume_archives::{self, ExportArgs, ImportArgs};
use crate::cli::Target;
use crate::cli::shared::duration::age;
use crate::cli::shared::failure;
use crate::cli::shared::output::{self, sanitize, size, warn};
use crate::cli::shared::table::print_table;

/// Arguments of `migd volume`.
#[derive(Debug, clap::Args)]
pub struct VolumeArgs {
    #[command(subcommand)]
    command: VolumeCommand,
}

#[derive(Debug, clap::Subcommand)]
enum VolumeCommand {
    /// List volumes and the nodes that hold their current and stale copies
    #[command(visible_alias = "list")]
    Ls {
        /// Print only volume names
        #[arg(short, long, conflicts_with = "json")]
        quiet: bool,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
    /// Create a managed volume on the local node
    Create {
        /// Volume name, unique in the cluster
        name: String,
        /// File system size, such as 20g; disk space is allocated on demand [default: the size of the node's disk]
        #[arg(long, value_name = "SIZE", value_parser = host::units::parse_size)]
        size: Option<u64>,
        /// Allocate the whole size at once, on each node with a copy, so that a full disk can't affect the volume
        #[arg(long, requires = "size")]
        preallocate: bool,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
    /// Grow a managed volume, also while a job uses it
    #[command(after_help = "A volume can't shrink. Its copies on other nodes grow when they are next used.")]
    Resize {
        /// Volume name or ID prefix
        #[arg(value_name = "VOLUME")]
        volume: String,
        /// New file system size, such as 40g; it is rounded up to a multiple of 128m
        #[arg(long, value_name = "SIZE", value_parser = host::units::parse_size)]
        size: u64,
    },
    /// Turn a job's directory into a managed volume; a running job is restarted
    #[command(after_help = "The job is stopped while its files are copied. The directory is not deleted.")]
    Convert {
        /// Job name or ID prefix
        #[arg(value_name = "JOB")]
        job: String,
        /// Absolute path of the directory, as the job sees it
        #[arg(value_name = "DIR")]
        directory: String,
        /// Volume name, unique in the cluster [default: from the names of the job and the directory]
        #[arg(long)]
        name: Option<String>,
        /// File system size, such as 20g; disk space is allocated on demand [default: the size of the node's disk]
        #[arg(long, value_name = "SIZE", value_parser = host::units::parse_size)]
        size: Option<u64>,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
    /// Restart a job on the superseded copies that a failover has left
    #[command(
        after_help = "The job is stopped, and starts on the node that has those copies. Its present data is set \
        aside in turn, so running the command again returns to it."
    )]
    Revert {
        /// Job name or ID prefix
        #[arg(value_name = "JOB")]
        job: String,
        /// Name or path of a superseded copy; the others of the same run are included [default: the only run's]
        #[arg(value_name = "COPY")]
        copy: Option<String>,
    },
    /// Write a tar archive of volumes as of one point in time, while their job runs
    #[command(after_help = volume_archives::EXPORT_HELP)]
    Export(ExportArgs),
    /// Create a volume from a tar archive, or replace its content
    #[command(after_help = volume_archives::IMPORT_HELP)]
    Import(ImportArgs),
    /// Show detailed information about a volume and its copies
    Inspect {
        /// Volume name, path or ID prefix
        #[arg(value_name = "VOLUME")]
        volume: String,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove one or more volumes that no job has
    #[command(
        visible_alias = "remove",
        after_help = "A managed volume is deleted on all nodes. For a directory volume, the current copy remains as an \
        ordinary directory, and the stale copies are emptied if migd created their directories."
    )]
    Rm {
        /// Volume names, paths or ID prefixes
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
        /// Also remove the volume of a stopped, exited or lost job, and the last copy of a directory volume
        #[arg(short, long)]
        force: bool,
        /// Show what would be deleted, without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete stale and partial copies on all nodes, if the current copy is confirmed to exist
    #[command(after_help = "Also deletes the copies of volumes that were removed while their node was down, and the \
        unused writable layers of interrupted upgrades.")]
    Prune {
        /// Volume to prune, by name, path or ID prefix [default: all volumes]
        #[arg(value_name = "VOLUME")]
        volume: Option<String>,
        /// Also delete copies of managed volumes that contain changes missing from the current copy
        #[arg(long)]
        diverged: bool,
        /// Also empty the stale copies in directories that migd didn't create
        // No -f, which Docker's users type out of habit.
        #[arg(long)]
        force: bool,
        /// Show what would be deleted, without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Print the deleted copies as JSON
        #[arg(long)]
        json: bool,
    },
}

/// `migd volume`.
pub async fn volume(target: &Target, args: VolumeArgs) -> anyhow::Result<ExitCode> {
    let client = target.client()?;
    match args.command {
        VolumeCommand::Ls { quiet, json } => {
            let volumes = send(&client, VolumeRequest::List { volume: None }).await?;
            match (json, quiet) {
                (true, _) => print_json(&volumes)?,
                (_, true) => {
                    print(&volumes.iter().map(|volume| format!("{}\n", sanitize(&volume.name))).collect::<String>())?
                }
                _ => print_table(
                    ["NAME", "ID", "KIND", "NODE", "JOB", "OTHER COPIES"].map(str::to_owned),
                    volumes.iter().map(row),
                )?,
            }
        }
        VolumeCommand::Create { name, size, preallocate, json } => {
            let create = VolumeRequest::Create { name, size_bytes: size };
            let request = if preallocate { VolumeRequest::Preallocate(Box::new(create)) } else { create };
            for volume in send(&client, request).await? {
                if json { print_json(&volume)? } else { print(&format!("{}\n", volume.name))? }
            }
        }
        VolumeCommand::Resize { volume, size: size_bytes } => {
            for volume in send(&client, VolumeRequest::Resize { volume, size_bytes }).await? {
                let size = size(volume.size_bytes.unwrap_or(size_bytes));
                output::result(&volume, &format!("volume {} on node {} has {size}\n", volume.name, volume.node))?;
            }
        }
        VolumeCommand::Convert { job, directory, name, size, json } => {
            let wanted = VolumeConversion { directory, name, size_bytes: size };
            let report = client.call(&request::Lifecycle::new(job, LifecycleRequest::Convert(wanted))).await?;
            report.warnings.iter().for_each(|note| output::note(&sanitize(note)));
            for volume in send(&client, VolumeRequest::List { volume: report.volume }).await? {
                if json { print_json(&volume)? } else { print(&format!("{}\n", volume.name))? }
            }
        }
        VolumeCommand::Revert { job, copy } => {
            let report = client.call(&request::Lifecycle::new(job, LifecycleRequest::Revert { copy })).await?;
            report.warnings.iter().for_each(|note| output::note(&sanitize(note)));
            let (name, node) = (sanitize(&report.job.name), &report.job.node);
            output::result(&report.job, &format!("job {name} runs on node {node} with the superseded data\n"))?;
        }
        VolumeCommand::Export(args) => volume_archives::export(&client, args).await?,
        VolumeCommand::Import(args) => volume_archives::import(&client, args).await?,
        VolumeCommand::Inspect { volume, json } => {
            for volume in send(&client, VolumeRequest::List { volume: Some(volume) }).await? {
                if json { print_json(&volume)? } else { print(&describe(&volume))? }
            }
        }
        VolumeCommand::Rm { volumes, force, dry_run } => {
            let mut code = ExitCode::SUCCESS;
            for volume in volumes {
                match send(&client, qualify(VolumeRequest::Remove { volume }, force, dry_run)).await {
                    Ok(removed) if dry_run => removed.iter().try_for_each(|volume| {
                        output::result(
                            volume,
                            &format!("would remove volume {}\n{}", sanitize(&volume.name), deleted(volume, true)),
                        )
                    })?,
                    Ok(removed) => removed.iter().try_for_each(|volume| output::result(volume, ""))?,
                    Err(error) => {
                        failure::show(&error);
                        code = ExitCode::from(failure::GENERAL);
                    }
                }
            }
            return Ok(code);
        }
        VolumeCommand::Prune { volume, diverged, force, dry_run, json } => {
            let mut volumes = send(&client, qualify(VolumeRequest::Prune { volume, diverged }, force, dry_run)).await?;
            volumes.retain(|volume| !volume.copies.is_empty());
            let lines = volumes.iter().map(|volume| deleted(volume, dry_run));
            if json { print_json(&volumes)? } else { print(&lines.collect::<String>())? }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn qualify(request: VolumeRequest, force: bool, dry_run: bool) -> VolumeRequest {
    let request = if force { VolumeRequest::Force(Box::new(request)) } else { request };
    if dry_run { VolumeRequest::DryRun(Box::new(request)) } else { request }
}

/// One line for each deleted copy.
fn deleted(volume: &VolumeView, dry_run: bool) -> String {
    let (verb, name) = (if dry_run { "would delete" } else { "deleted" }, sanitize(&volume.name));
    volume
        .copies
        .iter()
        .map(|copy| format!("{verb} the {} copy of {name} on node {}\n", copy.state, copy.node))
        .collect()
}

async fn send(client: &Client, request: VolumeRequest) -> anyhow::Result<Vec<VolumeView>> {
    let list = client.call(&request::Volumes::new(request)).await?;
    warn(&list.warnings);
    Ok(list.volumes)
}

fn row(volume: &VolumeView) -> [String; 6] {
    let others = volume.copies.iter().filter(|copy| copy.state != CopyStatus::Current);
    let others: Vec<_> = others.map(|copy| format!("{} ({})", copy.node, state(copy))).collect();
    [
        sanitize(&volume.name),
        volume.id.chars().take(12).collect(),
        kind(volume).to_owned(),
        volume.node.clone(),
        job(volume).to_owned(),
        if others.is_empty() { "-".into() } else { others.join(", ") },
    ]
}

/// The job that uses the volume, or else the latest that has it.
fn job(volume: &VolumeView) -> &str {
    volume.job.as_ref().or(volume.jobs.first()).map_or("-", String::as_str)
}

fn describe(volume: &VolumeView) -> String {
    let mut text = String::new();
    let mut line = |key: &str, value: &str| {
        let _ = writeln!(text, "{key:<10} {}", sanitize(value));
    };
    line("name", &volume.name);
    line("id", &volume.id);
    line("kind", kind(volume));
    if let Some(bytes) = volume.size_bytes {
        line("size", &(size(bytes) + if volume.preallocated { ", preallocated" } else { "" }));
    }
    line("node", &volume.node);
    if !volume.shared_with.is_empty() {
        line("shared", &format!("with {}", volume.shared_with.join(", ")));
    }
    line("job", job(volume));
    if let [_, others @ ..] = &volume.jobs[..]
        && !others.is_empty()
    {
        line("other jobs", &others.join(", "));
    }
    line("created", &format!("{} ago", age(unix_ms().saturating_sub(volume.created_ms))));
    for copy in &volume.copies {
        line("copy", &format!("{}:{} ({})", copy.node, copy.path, state(copy)));
    }
    text
}

fn kind(volume: &VolumeView) -> &'static str {
    if volume.managed { "managed" } else { "directory" }
}

fn state(copy: &CopyView) -> String {
    match (copy.state, copy.since_ms) {
        (CopyStatus::Stale, Some(since_ms)) => {
            format!(
                "{}, {} old",
                if copy.standby { "standby" } else { "stale" },
                age(unix_ms().saturating_sub(since_ms))
            )
        }
        _ if copy.altered => format!("{}, changed by another program", copy.state),
        (state, _) => state.to_string(),
    }
}
