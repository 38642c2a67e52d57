//! `migd cluster`: its commands.

mod backup;
mod membership;
mod service;
mod setup;

use std::process::ExitCode;

use clap::Subcommand;

use self::backup::{BackupArgs, RestoreArgs};
use self::membership::{ExpelArgs, SecureArgs, TokenArgs};
use self::setup::{InitArgs, JoinArgs, RetireArgs};
use crate::cli::Target;
use api::stdout::{print, print_json};
use api::{DaemonRequest, Migrated};

/// Arguments of `migd cluster`.
#[derive(Debug, clap::Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Make a cluster whose first node is this machine, and start its service
    Init(InitArgs),
    /// Make this machine a node of an existing cluster, and start its service
    Join(JoinArgs),
    /// Print the command that lets another machine join
    #[command(
        args_conflicts_with_subcommands = true,
        after_help = "The command works on several machines, until its time is over. Run this on the node that made the \
        cluster: it has the key of the cluster's authority."
    )]
    Token(TokenArgs),
    /// Send a node away: from now on the others have nothing to do with it
    #[command(after_help = "Its jobs go on running on it, out of reach: `migd drain NODE` moves them away before.")]
    Expel(ExpelArgs),
    /// Give each node of a cluster that takes anybody a certificate, and then refuse all others, while all jobs run
    Secure(SecureArgs),
    /// Write a copy of the cluster's directory, and of the key that lets machines in, to a file
    #[command(
        after_help = "Whoever has the file can let machines into the cluster: only its owner can read it. It may be made at any time, and \
        on any node that `migd nodes` shows with the directory."
    )]
    Backup(BackupArgs),
    /// Make this node serve the cluster's directory, from a copy, when the nodes that had it are gone
    #[command(
        after_help = "All jobs go on running. The other nodes find the directory here, and record what they run, so the copy need not be \
        new. Until then, for some seconds, no job can be started or moved. The nodes that had the directory before must be off, or give it up \
        when they come back."
    )]
    Restore(RestoreArgs),
    /// Remove the routes that a stopped daemon has left (run before the package is removed)
    #[command(hide = true)]
    Retire(RetireArgs),
    /// Move the cluster's directory from the node that serves it to an etcd, while all jobs run
    #[command(
        after_help = "For a moment no job can be started or moved; running jobs are not affected. All nodes switch to \
        the etcd by themselves. If anything fails, the directory stays where it is."
    )]
    MigrateDirectory {
        /// The etcd to move to: `etcd:http://HOST:PORT[,http://HOST:PORT...][/KEYS]`
        #[arg(value_name = "PLACE")]
        to: cluster_addr::etcd::Place,
        /// Print as JSON
        #[arg(long)]
        json: bool,
    },
}

/// `migd cluster`.
pub async fn cluster(target: &Target, args: ClusterArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        ClusterCommand::Init(args) => setup::init(args).await,
        ClusterCommand::Join(args) => setup::join(args).await,
        ClusterCommand::Token(args) => membership::token(target, args).await,
        ClusterCommand::Expel(args) => membership::expel(target, args).await,
        ClusterCommand::Secure(args) => membership::secure(target, args).await,
        ClusterCommand::Backup(args) => backup::backup(target, args).await,
        ClusterCommand::Restore(args) => backup::restore(args).await,
        ClusterCommand::Retire(args) => setup::retire(args),
        ClusterCommand::MigrateDirectory { to, json } => migrate_directory(target, &to, json).await,
    }
}

async fn migrate_directory(target: &Target, to: &cluster_addr::etcd::Place, json: bool) -> anyhow::Result<ExitCode> {
    let request = DaemonRequest::MigrateDirectory { to: to.to_string() };
    let migrated: Migrated = target.client()?.ask(&request).await?;
    if json {
        print_json(&migrated)?;
    } else {
        let Migrated { to, records, held_ms } = migrated;
        print(&format!("the directory is now in {to}: {records} records, changes blocked for {held_ms} ms\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}
