//! The agent, which runs on every node. While the RuntimeClass exists, it keeps migd installed there; otherwise it
//! removes migd.
//!
//! It keeps no state of its own, and no job depends on its pod.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`installation`], [`containerd`], [`daemon`] | the node's files and services, reached through [`machine`] |
//! | [`joining`], [`stewardship`] | the membership of the migd cluster, agreed in the [`roster`] |
//! | [`services`], [`policies`] | the cluster's Services and NetworkPolicies, from their [mirror](crate::mirror) |
//! | [`mod@uninstall`] | Helm's hook |

mod containerd;
mod daemon;
mod installation;
mod joining;
mod machine;
mod policies;
mod roster;
mod services;
mod stewardship;
#[cfg(test)]
mod tests;
mod uninstall;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use api::{Client, ClientError, request};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::api::Patch;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use crate::paths::NodeSettings;
use crate::{NODE_LABEL, RUNTIME_CLASS, csi};
use joining::Candidate;
use roster::StoredRoster;
use stewardship::Stewardship;

pub use uninstall::uninstall;

/// The file in the agent's container that says that it has prepared the node.
const PREPARED_FILE: &str = "/prepared";
const INTERVAL: Duration = Duration::from_secs(10);
/// The interval while the node is joining.
const SHORT_INTERVAL: Duration = Duration::from_secs(2);

/// The agent's options.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Name of this node
    #[arg(long, env = "NODE_NAME")]
    node: String,
    /// Address at which the other nodes reach it
    #[arg(long, env = "NODE_ADDRESS")]
    address: IpAddr,
    /// Range of the pods' addresses
    #[arg(long)]
    prefix: IpNet,
    /// The kubelet's --root-dir
    #[arg(long)]
    kubelet_root: PathBuf,
    /// Keep the cluster store only on the nodes that have this label
    #[arg(long)]
    store_label: Option<String>,
    /// Keys of the daemon's configuration file, as a JSON object
    #[arg(long, default_value = "{}", value_parser = |json: &str| serde_json::from_str::<BTreeMap<String, Value>>(json))]
    daemon: BTreeMap<String, Value>,
}

/// Runs the agent until it is terminated.
///
/// # Errors
/// If it has no access to the API server.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let client = kube::Client::try_default().await?;
    let daemon = Client::new(NodeSettings::default().socket);
    let mut terminate = signal(SignalKind::terminate())?;
    let (nodes, stewardship) = (Api::all(client.clone()), Stewardship::default());
    let mut agent =
        Agent { options: &options, client: client.clone(), nodes, daemon: &daemon, is_installed: false, stewardship };
    let maintain = async {
        let mut last_problem = None;
        loop {
            let problem = agent.reconcile().await.err().map(|error| format!("{error:#}"));
            match &problem {
                _ if problem == last_problem => {}
                Some(problem) => tracing::warn!("node {}: {problem}", options.node),
                None => tracing::info!("node {} is up to date", options.node),
            }
            let pause = if problem.is_some() && agent.is_installed { SHORT_INTERVAL } else { INTERVAL };
            last_problem = problem;
            // Only between two rounds, so that a rollback of containerd's configuration isn't interrupted.
            if tokio::time::timeout(pause, terminate.recv()).await.is_ok() {
                return Ok(());
            }
        }
    };
    tokio::select! {
        result = maintain => result,
        result = csi::serve(client.clone(), daemon.clone(), &options.node, &options.kubelet_root) => result,
        result = services::run(client.clone(), &options.node) => result,
        result = policies::run(client, &options.node, &daemon) => result,
    }
}

/// The startup probe of the agent's container.
///
/// # Errors
/// If the node is not prepared yet.
pub fn probe() -> anyhow::Result<()> {
    ensure!(Path::new(PREPARED_FILE).exists(), "the node is not prepared yet; the agent's log has the reason");
    Ok(())
}

struct Agent<'a> {
    options: &'a Options,
    client: kube::Client,
    nodes: Api<Node>,
    daemon: &'a Client,
    /// Whether this process has installed its files.
    is_installed: bool,
    stewardship: Stewardship,
}

impl Agent<'_> {
    async fn reconcile(&mut self) -> anyhow::Result<()> {
        let Options { node: name, prefix, store_label, .. } = self.options;
        let node = self.nodes.get_metadata(name).await.context("can't read its Node")?;
        let label = node.labels().get(NODE_LABEL).map(String::as_str);
        if Api::<RuntimeClass>::all(self.client.clone()).get_metadata_opt(RUNTIME_CLASS).await?.is_none() {
            return if label.is_some() { self.remove().await } else { Ok(()) };
        }
        if label.is_none() {
            self.set_label(Some("false")).await?;
        }
        let holds_store = store_label.as_ref().is_none_or(|label| node.labels().contains_key(label));
        if !self.is_installed {
            self.install(holds_store).await?;
            self.is_installed = true;
        }

        let candidate =
            Candidate { name, uid: &node.uid().unwrap_or_default(), may_found: holds_store, prefix: *prefix };
        let mut roster = StoredRoster::read(&self.client).await?;
        let status = joining::advance(&candidate, &mut roster, &self.nodes, self.daemon).await?;
        let attended = self.stewardship.attend(&status, &mut roster, &self.nodes, self.daemon).await;
        let prefixes = status.prefix.unwrap_or_default();
        ensure!(
            prefixes.split(',').any(|present| present.trim().parse() == Ok(*prefix)),
            "network.prefix can't be changed to {prefix}; the cluster has {prefixes}"
        );
        if label != Some("true") {
            self.set_label(Some("true")).await?;
        }
        std::fs::write(PREPARED_FILE, "")?;
        attended
    }

    async fn install(&self, holds_store: bool) -> anyhow::Result<()> {
        let mut options = self.options.daemon.clone();
        options.insert("name".into(), json!(self.options.node));
        options.entry("listen".into()).or_insert(json!(self.options.address));
        if !holds_store {
            options.insert("no-store-backup".into(), json!(true));
        }
        let kubelet_root = self.options.kubelet_root.clone();
        let settings = NodeSettings { kubelet_root, has_policies: true, ..NodeSettings::default() };
        installation::install(&options, settings, holds_store).await
    }

    async fn remove(&mut self) -> anyhow::Result<()> {
        // The jobs of all nodes count, because they need this node's routes and its part of the store.
        let jobs = match self.daemon.call(&request::Jobs::new(false)).await {
            Err(ClientError::NotRunning { .. }) => Vec::new(),
            listing => listing?.jobs.into_iter().map(|job| job.base.name).collect(),
        };
        ensure!(jobs.is_empty(), "the RuntimeClass is gone, but migd stays while these jobs run: {}", jobs.join(", "));
        self.is_installed = false;
        installation::remove().await?;
        tracing::info!("migd was removed; its volumes remain in {}", daemon::STATE);
        self.set_label(None).await
    }

    async fn set_label(&self, value: Option<&str>) -> anyhow::Result<()> {
        let patch = Patch::Merge(json!({"metadata": {"labels": {NODE_LABEL: value}}}));
        self.nodes
            .patch_metadata(&self.options.node, &Default::default(), &patch)
            .await
            .context("can't label its Node")?;
        Ok(())
    }
}
