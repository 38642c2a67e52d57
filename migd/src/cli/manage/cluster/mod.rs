//! `migd cluster`: creates, joins and manages a cluster.

mod backup;
mod membership;
mod service;
mod setup;
mod takeover;

use std::process::ExitCode;

use clap::Subcommand;
use cluster_addr::store::etcd::EtcdLocation;

use self::backup::{BackupArgs, RestoreArgs};
use self::membership::{ExpelArgs, SecureArgs, TokenArgs};
use self::setup::{InitArgs, JoinArgs, RetireArgs};
use self::takeover::TakeoverArgs;
use super::status;
use crate::cli::Target;
use crate::cli::shared::output;
use api::{StoreMigrationReport, request};
use host::stdout::{print, print_json};

/// Arguments of `migd cluster`.
#[derive(Debug, clap::Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Create a cluster with this machine as its first node, and start the migd service
    Init(InitArgs),
    /// Join an existing cluster, and start the migd service
    Join(JoinArgs),
    /// Show the cluster at a glance (same as `migd status`)
    Status,
    /// Create a join token and print the join command for new nodes
    #[command(
        args_conflicts_with_subcommands = true,
        after_help = "Any number of machines can join with the token until it expires. Run this command on a node that \
        has the CA key, such as the node that created the cluster."
    )]
    Token(TokenArgs),
    /// Revoke a node's certificate and disconnect it from the cluster
    #[command(
        after_help = "Jobs on the node keep running, but the cluster can no longer manage them. To migrate them first, \
        run `migd drain NODE`."
    )]
    Expel(ExpelArgs),
    /// Issue certificates to all nodes of an unsecured cluster and require them from then on; jobs keep running
    Secure(SecureArgs),
    /// Back up the cluster store and the CA key to a file
    #[command(
        after_help = "The CA key can admit machines to the cluster, so the file is created with mode 0600. A backup can \
        be taken at any time, on any node that `migd nodes` lists with the role `directory`."
    )]
    Backup(BackupArgs),
    /// Restore the cluster store on this node from a backup, after the store nodes were lost
    #[command(
        after_help = "Jobs keep running. The other nodes find the restored store and register their jobs again, so the \
        backup need not be recent. For those few seconds, no job can be started or migrated. The former store nodes \
        must be down; if they return, they discard their store."
    )]
    Restore(RestoreArgs),
    /// Serve the embedded cluster store from this node's automatic backup, after the store's node was lost
    #[command(
        after_help = "Run it on the node that `migd status` names. Jobs and their connections are not affected. It is \
        refused while the store's node responds. Without --forget, that node stays in the cluster, and discards its \
        store when it returns."
    )]
    Takeover(TakeoverArgs),
    /// Show or set whether jobs' outgoing connections are translated to their node's address
    #[command(
        after_help = "Turn translation off if the network routes the cluster's prefixes; connections then don't depend on \
        the node on which they began. Established connections are not affected, and traffic between jobs and nodes is \
        never translated."
    )]
    Nat {
        /// The new setting
        #[arg(value_name = "STATE", value_parser = ["on", "off"])]
        state: Option<String>,
    },
    /// Remove the routes left by a stopped daemon (run before the package is removed)
    #[command(hide = true)]
    Retire(RetireArgs),
    /// Terminate all jobs on this machine and wait for them (run at system shutdown)
    #[command(hide = true)]
    StopJobs,
    /// Migrate the embedded cluster store to an external etcd cluster
    #[command(
        after_help = "Running jobs are not affected, but for a moment no job can be started or migrated. All nodes \
        switch to etcd automatically. If the command fails, the embedded store remains in use."
    )]
    MigrateStore {
        /// Endpoints of the etcd cluster: `etcd:http://HOST:PORT[,http://HOST:PORT...][/KEY-PREFIX]`
        #[arg(value_name = "URL")]
        to: EtcdLocation,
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
        ClusterCommand::Status => status::status(target, status::StatusArgs::default()).await,
        ClusterCommand::Token(args) => membership::token(target, args).await,
        ClusterCommand::Expel(args) => membership::expel(target, args).await,
        ClusterCommand::Secure(args) => membership::secure(target, args).await,
        ClusterCommand::Backup(args) => backup::backup(target, args).await,
        ClusterCommand::Restore(args) => backup::restore(args).await,
        ClusterCommand::Takeover(args) => takeover::takeover(target, args).await,
        ClusterCommand::Nat { state } => nat(target, state.map(|state| state == "on")).await,
        ClusterCommand::Retire(args) => setup::retire(args),
        ClusterCommand::StopJobs => {
            print(&format!("jobs stopped: {}\n", daemon::stop_jobs()?))?;
            Ok(ExitCode::SUCCESS)
        }
        ClusterCommand::MigrateStore { to, json } => migrate_store(target, &to, json).await,
    }
}

async fn nat(target: &Target, enabled: Option<bool>) -> anyhow::Result<ExitCode> {
    let enabled = target.client()?.call(&request::Nat::new(enabled)).await?;
    output::result(&serde_json::json!({ "nat": enabled }), if enabled { "on\n" } else { "off\n" })?;
    Ok(ExitCode::SUCCESS)
}

async fn migrate_store(target: &Target, to: &EtcdLocation, json: bool) -> anyhow::Result<ExitCode> {
    let request = request::MigrateStore::new(to.to_string());
    let migrated = target.client()?.call(&request).await?;
    if json {
        print_json(&migrated)?;
    } else {
        let StoreMigrationReport { to, records, held_ms } = migrated;
        print(&format!("migrated the cluster store to {to}: {records} records, writes blocked for {held_ms} ms\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}
