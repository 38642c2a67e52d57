//! The controller. Every replica serves the webhooks, and the one that holds a Lease does the rest.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`webhooks`] | admit pods, and turn their evictions into `PodMigration`s ([`resource`]) |
//! | [`observe`], [`plan`], [`reconcile`] | read the state of a migration, decide its next step, and take it |
//! | [`transfers`] | the daemons' part of a migration |
//! | [`garbage`] | removes what deleted pods leave in migd |
//! | [`ephemeral_storage`] | evicts the pods that exceed those limits |
//! | [`metadata`], [`dependents`] | the labels, annotations and owned objects that follow a pod |
//! | [`claims`] | provisions and expands volumes |
//! | [`custody`], [`guards`] | keep claims and the store from being lost with their [`nodes`] |
//! | [`metrics`] | the controller's Prometheus metrics |

mod claims;
mod custody;
mod dependents;
mod ephemeral_storage;
mod garbage;
mod guards;
mod metadata;
mod metrics;
mod nodes;
mod objects;
mod observe;
mod plan;
mod pods;
mod reconcile;
mod resource;
#[cfg(test)]
mod tests;
mod transfers;
mod webhooks;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use futures::future;
use kube_lease_manager::LeaseManagerBuilder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::paths::NodeSettings;

const LEASE: &str = "migd-controller";
/// How long the Lease lasts, and how long before its end it is renewed.
const LEASE_DURATION_S: u64 = 15;
const LEASE_GRACE_S: u64 = 10;

/// The controller's options.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// The control socket of this node's daemon
    #[arg(long, default_value_os_t = NodeSettings::default().socket)]
    socket: PathBuf,
    /// How many jobs may leave one node at the same time
    #[arg(long, default_value = "4")]
    migrations_per_node: NonZeroUsize,
    /// A resource whose objects a pod keeps owning, such as v1/configmaps or apps/v1/deployments
    #[arg(long, value_name = "[GROUP/]VERSION/PLURAL", value_parser = dependents::parse)]
    owned_resource: Vec<kube::api::ApiResource>,
    #[command(flatten)]
    timing: plan::Timing,
    #[command(flatten)]
    webhooks: webhooks::Options,
}

/// Runs the controller until SIGTERM.
///
/// # Errors
/// If it can't start, or loses the Lease.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kube = kube::Client::try_default().await.context("can't find the API server")?;
    resource::upgrade_definition(&kube).await.context("can't update the CRD of PodMigration")?;
    let mut terminate = signal(SignalKind::terminate())?;
    let lease = LeaseManagerBuilder::new(kube.clone(), LEASE).with_namespace(kube.default_namespace());
    let lease = lease.with_duration(LEASE_DURATION_S).with_grace(LEASE_GRACE_S).build().await;
    let (is_leader, renewal) = lease.with_context(|| format!("can't create the Lease {LEASE}"))?.watch().await;
    let traffic = Arc::new(webhooks::Traffic::default());
    let work = async {
        let result = tokio::select! {
            result = lead(kube.clone(), &options, is_leader) => result,
            _ = terminate.recv() => Ok(()),
        };
        // Dropping `is_leader` has released the Lease, so that another replica takes over at once.
        result?;
        traffic.drain().await;
        renewal.await??;
        Ok(())
    };
    tokio::select! {
        result = webhooks::serve(kube.clone(), &options.webhooks, &traffic) => result,
        result = work => result,
    }
}

async fn lead(kube: kube::Client, options: &Options, mut is_leader: watch::Receiver<bool>) -> anyhow::Result<()> {
    is_leader.wait_for(|is_leader| *is_leader).await?;
    tracing::info!("this replica is the leader");
    metrics::METRICS.is_leader.set(1);
    let daemon = api::Client::new(&options.socket);
    let work = future::join4(
        reconcile::run(
            kube.clone(),
            daemon.clone(),
            options.timing,
            options.migrations_per_node.get(),
            &options.owned_resource,
        ),
        custody::run(kube.clone(), daemon.clone()),
        garbage::run(kube.clone(), daemon.clone()),
        claims::run(kube, daemon),
    );
    tokio::select! {
        _ = work => anyhow::bail!("the reconcilers have ended"),
        _ = is_leader.wait_for(|is_leader| !is_leader) => anyhow::bail!("another replica has taken the Lease {LEASE}"),
    }
}
