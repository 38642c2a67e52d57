//! Hands each request of the control socket to the subsystem that serves it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, Connection, DaemonRequest, DaemonStatus, HeldFile, JobId, Obstacle, request};
use cluster_addr::Owner;
use cluster_addr::records::IN_FILE;
use daemon_cluster::load::stats;
use daemon_cluster::network::gateway;
use daemon_cluster::pki::{secure, tokens};
use daemon_cluster::placement::{labels, returns, search};
use daemon_cluster::replication::migrate;
use daemon_jobs::commands::{query, selectors, upgrade};
use daemon_jobs::recovery::resolve;
use daemon_jobs::run::{launch, signals};
use daemon_jobs::streams::{exec, log_times, port_forward};
use daemon_migration::balancer;
use daemon_migration::migration::drain::{self, idle};
use daemon_migration::migration::links::channels;
use daemon_migration::migration::source::cancel;
use daemon_migration::migration::{self, checkpoints, ownership};
use daemon_migration::monitor::{cluster_events, cluster_history};
use daemon_node::node::{Node, locate};
use daemon_storage::containers::image_store;
use daemon_storage::transfer::send;
use daemon_storage::{archives, commands, results};

use super::{reply, streams};
use crate::doctor::{cluster, single_points};
use crate::membership::{addresses, backup, expel, forget, heartbeat, takeover};
use crate::server::context::Daemon;
use crate::server::control_access::Access;

/// A `match` in which each arm before `..` yields the response that its request declares, or an error. The arms after it
/// respond themselves.
macro_rules! respond {
    ($request:ident on $connection:ident {
        $($name:ident $({ $($fields:tt)* })? $(($($items:tt)*))? => $response:expr,)*
        .. $($others:tt)*
    }) => {
        match $request {
            $(DaemonRequest::$name $({ $($fields)* })? $(($($items)*))? => {
                let response = $response;
                reply::<request::$name>(&mut $connection, response).await
            })*
            $($others)*
        }
    };
}

pub(super) async fn serve(
    node: &Arc<Daemon>,
    mut connection: Connection,
    access: Access,
    request: DaemonRequest,
) -> io::Result<()> {
    respond!(request on connection {
        Status => Ok(status(node)),
        Nodes => Ok(heartbeat::list(&node.membership).await),
        Jobs { all } => Ok(locate::list(node, all).await),
        Stats => Ok(stats::of_cluster(&node.load).await),
        Doctor { node: name } => cluster::report(&node.lifecycle, name).await,
        History(query) => cluster_history::list(&node.monitor, query).await,

        Run(definition) => launch::run(&node.lifecycle, *definition).await,
        Inspect { job } => migration::commands::inspect(&node.migrations, &job).await,
        Ask { job, question } => query::forward(node, &job, question).await,
        Kill { job, signal } => kill(node, &job, signal).await,
        Remove { job } => selectors::remove(&node.lifecycle, &job).await,
        Lifecycle { job, request } => selectors::handle(&node.lifecycle, &job, request).await,
        Upgrade { job, options } => upgrade::begin(&node.lifecycle, &job, *options).await,
        LogTimes { job, from } => log_times::find(node, &job, from).await,

        CheckMigration { job, node: to, options } => match locate::find(node, &job).await {
            Ok(found) => migration::commands::dry_run(&node.migrations, &found, &to, &options).await,
            Err(error) => Err(error),
        },
        CancelMigration { job } => cancel::cancel(node, &job).await,
        ResolveMove { job, gone } => resolve::find_and_resolve(node, &job, gone).await,
        Idle(request) => idle::handle(&node.migrations, request).await,
        Undrain { node: name } => drain::undo(node, name).await,
        Displaced { node: name } => returns::displaced(&node.store, &name).await,
        CheckKernelTcp { node: name } => {
            search::check_kernel_tcp(&node.placement, name.as_ref().unwrap_or(&node.name)).await
        },
        FetchFiles { job, started_on } => results::fetch(&node.storage, &job, started_on).await,
        CheckpointStorage { job } => checkpoints::snapshot_of(node, job).await,
        ReleaseCheckpoint { job } => checkpoints::release(&node.store, &node.job_cache, job).await,

        ListLabels => Ok(node.placement.all_labels()),
        ChangeLabels { node: name, add, remove } => labels::change(&node.placement, &name, &add, &remove).await,
        SetBalance(setting) => balancer::commands::set(node, &setting).await,
        BalanceOnce { policy, limits, dry_run } => {
            balancer::commands::balance_once(&node.balancer, policy, limits, dry_run).await
        },
        BalanceStatus => balancer::commands::report(&node.balancer).await,
        Lend { node: name, loan } => balancer::commands::lend(node, &name, loan).await,

        Volumes(request) => commands::handle(&node.storage, request).await,
        ListImages => image_store::list(&node.storage).await,
        FindImage(name) => image_store::find(&node.storage, name).await,
        BorrowImage { id, layers } => image_store::borrow(&node.storage, id, layers).await,
        RemoveImages(removal) => image_store::remove(&node.storage, removal).await,

        Nat(enabled) => gateway::commands::nat(&node.network, enabled).await,
        Ports => Ok(gateway::commands::ports(&node.network)),
        Connections { node: name } => Ok(gateway::commands::connections(&node.network, &name).await),
        Addresses => addresses::list(&node.store).await,
        Blocks => addresses::list_blocks(node).await,
        Reserve { name, addresses } => addresses::reserve(&node.store, &name, &addresses).await,
        ReleaseReservation { name } => addresses::release_reservation(&node.store, &name).await,
        ReleaseBlock { block } => addresses::release_block(node, block).await,
        AddPrefix { net } => addresses::add_prefix(&node.membership, net).await,
        RemovePrefix { net } => addresses::remove_prefix(&node.store, net).await,

        ForgetNode { node: name, gone } => forget::forget(&node.membership, &name, gone).await,
        CreateToken { valid_s, replaces } => tokens::create(node, Duration::from_secs(valid_s), replaces).await,
        Tokens => tokens::list(node).await,
        RevokeToken { id } => tokens::revoke(node, &id).await,
        Expel { node: name } => expel::expel(node, &name).await,
        Secure { without_absent } => secure::secure(node, without_absent).await,

        CheckStore { repair } => addresses::check(&node.store, repair).await,
        MigrateStore { to } => migrate::migrate(node, &to).await,
        BackUp => backup::create(&node.store, &node.peers).await,
        TakeOverStore { from } => takeover::take_over(node, from).await,
        SinglePoints => Ok(single_points::list(node, node.membership.backup_source.is_disabled()).await),

        Owner { job } => ownership::owner(&node.store, job).await,
        Transfer { job, from_epoch, from_node, to_node, home } => {
            let from = Owner { node: from_node, epoch: from_epoch };
            ownership::transfer(node, job, from, &to_node, home.as_deref()).await
        },
        Reclaim { job, from_epoch, home } => ownership::reclaim(node, job, from_epoch, home.as_deref()).await,
        MoreFiles { job } => send::catch_up(&node.storage.transfers, job).await.map(Some),
        FilesProgress { job } => send::carried_bytes(&node.storage.transfers, job),
        LastFiles { job } => last_files(node, job).await,
        LateFiles { job, files } => late_files(node, job, files).await,
        Upgraded { job, change } => upgrade::record(&node.lifecycle, job, change).await,
        JobExited { job, exit } => {
            tracing::debug!(%job, %exit, "a shim reports that its job exited");
            Ok(())
        },
        ..
        DaemonRequest::Events(query) => cluster_events::serve(node, connection, query, access == Access::Full).await,
        DaemonRequest::Attach { job, from_offset, input } => {
            streams::attach(node, connection, access, &job, from_offset, input).await
        }
        DaemonRequest::Logs { job, follow, tail } => streams::logs(node, connection, access, &job, follow, tail).await,
        DaemonRequest::Capture { job, number, snap_length } => {
            streams::capture(node, connection, &job, number, snap_length).await
        }
        DaemonRequest::Exec { job, request } => exec::serve_client(&node.lifecycle, connection, &job, request).await,
        DaemonRequest::PortForward { job, port } => port_forward::serve_client(node, connection, &job, port).await,
        DaemonRequest::Migrate { job, node: to, options } => streams::migrate(node, connection, &job, &to, options).await,
        DaemonRequest::Drain(request, options) => streams::drain(node, connection, request, options).await,
        DaemonRequest::Checkpoint { job, ignore_file_identity } => {
            streams::checkpoint(node, connection, &job, ignore_file_identity).await
        }
        DaemonRequest::Restore { request, snapshot, allow_stale_ms } => {
            let begun = checkpoints::restore(&node.migrations, *request, snapshot, allow_stale_ms).await;
            streams::restore(connection, begun).await
        }
        DaemonRequest::Archive(request) => archives::serve_client(&node.storage, connection, *request).await,
        DaemonRequest::ReceiveImage => image_store::receive_from_client(&node.storage, connection).await,
        DaemonRequest::OpenChannel { job, node: to, channel } => {
            channels::open(node, connection, job, &to, channel).await
        }
        // It may only precede another request.
        DaemonRequest::Hold => Err(io::ErrorKind::InvalidData.into()),
    })
}

fn status(node: &Node) -> DaemonStatus {
    let prefix = node.store.cluster().map(|cluster| cluster.record().format_prefixes());
    DaemonStatus {
        node: node.name.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
        cluster: node.store.cluster_id(),
        prefix: prefix.ok(),
        peer: node.peer,
        pid: std::process::id(),
        directory: node.store.health(),
    }
}

async fn kill(node: &Arc<Daemon>, selector: &str, signal: i32) -> Result<(), ApiError> {
    let (_, id) = locate::find_part(node, selector).await?;
    selectors::require(&node.lifecycle, &id).await?;
    signals::kill(node, &id, signal).await
}

async fn last_files(node: &Daemon, id: JobId) -> Result<(), ApiError> {
    if let Some(job) = node.jobs.get(id) {
        job.departure_state().send_modify(|state| state.is_paused = true);
    }
    send::last_round(&node.storage.transfers, id).await
}

async fn late_files(node: &Daemon, id: JobId, files: Vec<HeldFile>) -> Result<Vec<Obstacle>, ApiError> {
    match node.jobs.get(id).filter(|job| job.destination().as_deref() == Some(IN_FILE)) {
        Some(job) => checkpoints::take_snapshot(&node.migrations, &job, files).await.map(|()| Vec::new()),
        None => send::finish(&node.storage.transfers, id, files).await,
    }
}
