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
//! | [`pod_network`] | the routes to other pods, and the nodes that translate outgoing connections |
//! | [`trial`], [`own_node`] | tests the node, and reports the result |
//! | [`mod@uninstall`] | Helm's hook |

mod containerd;
mod daemon;
mod installation;
mod joining;
mod machine;
mod own_node;
mod pod_network;
mod policies;
mod roster;
mod services;
mod stewardship;
#[cfg(test)]
mod tests;
mod trial;
mod uninstall;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use api::{Client, ClientError, request};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use crate::paths::{NodeSettings, STATE};
use crate::{NODE_LABEL, RUNTIME_CLASS, csi};
use joining::Candidate;
use own_node::OwnNode;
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
    let (is_installed, locations) = (AtomicBool::new(false), tokio::sync::watch::Sender::default());
    let locate = |pods: &[_]| drop(locations.send_replace(pod_network::locate(pods, options.prefix)));
    let mut agent = Agent {
        options: &options,
        client: client.clone(),
        nodes,
        daemon: &daemon,
        is_installed: &is_installed,
        has_passed: false,
        stewardship,
    };
    let maintain = async {
        let mut last_problem = None;
        loop {
            let problem = agent.reconcile().await.err().map(|error| format!("{error:#}"));
            match &problem {
                _ if problem == last_problem => {}
                Some(problem) => tracing::warn!("node {}: {problem}", options.node),
                None => tracing::info!("node {} is up to date", options.node),
            }
            let pause =
                if problem.is_some() && is_installed.load(Ordering::Relaxed) { SHORT_INTERVAL } else { INTERVAL };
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
        result = pod_network::run(client.clone(), options.prefix, locations.subscribe(), &is_installed) => result,
        result = policies::run(client, &options.node, &daemon, locate) => result,
    }
}

/// The startup probe of the agent's container.
///
/// # Errors
/// If the node is not prepared yet.
pub fn probe() -> anyhow::Result<()> {
    ensure!(Path::new(PREPARED_FILE).exists(), "the node is not prepared yet; its condition MigdReady has the reason");
    Ok(())
}

struct Agent<'a> {
    options: &'a Options,
    client: kube::Client,
    nodes: Api<Node>,
    daemon: &'a Client,
    /// Whether this process has installed its files.
    is_installed: &'a AtomicBool,
    /// Whether it has run its trial job.
    has_passed: bool,
    stewardship: Stewardship,
}

impl Agent<'_> {
    async fn reconcile(&mut self) -> anyhow::Result<()> {
        let node = OwnNode::read(&self.nodes, &self.options.node).await?;
        if Api::<RuntimeClass>::all(self.client.clone()).get_metadata_opt(RUNTIME_CLASS).await?.is_none() {
            return if node.label().is_some() { self.remove(&node).await } else { Ok(()) };
        }
        if node.label().is_none() {
            node.set_label(Some("false")).await?;
        }
        let prepared = self.prepare(&node.object).await;
        let opened = if prepared.is_ok() { node.open().await } else { Ok(()) };
        let reported = node.report(prepared.as_ref().err()).await;
        prepared.and(opened).and(reported)?;
        Ok(std::fs::write(PREPARED_FILE, "")?)
    }

    async fn prepare(&mut self, node: &Node) -> anyhow::Result<()> {
        let Options { node: name, prefix, store_label, .. } = self.options;
        let holds_store = store_label.as_ref().is_none_or(|label| node.labels().contains_key(label));
        let pod_ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
        let pod_ranges = Vec::from_iter(pod_ranges.filter_map(|range| range.parse().ok()));
        if !self.is_installed.load(Ordering::Relaxed) {
            // A cluster that is founded keeps its prefix. A node that has had pods needs its daemon in any case.
            if node.labels().get(NODE_LABEL).is_none_or(|label| label != "true") {
                trial::check_network(*prefix, &pod_ranges)?;
            }
            self.install(holds_store, &pod_ranges).await?;
            self.is_installed.store(true, Ordering::Relaxed);
        }

        let candidate =
            Candidate { name, uid: &node.uid().unwrap_or_default(), may_found: holds_store, prefix: *prefix };
        let mut roster = StoredRoster::read(&self.client).await?;
        let status = match joining::advance(&candidate, &mut roster, &self.nodes, self.daemon).await {
            Ok(status) => status,
            Err(error) => return trial::check_machine().await.and(Err(error)),
        };
        if let Err(error) = self.stewardship.attend(&status, &mut roster, &self.nodes, self.daemon).await {
            tracing::warn!("node {name}: {error:#}");
        }
        let prefixes = status.prefix.unwrap_or_default();
        ensure!(
            prefixes.split(',').any(|present| present.trim().parse() == Ok(*prefix)),
            "network.prefix can't be changed to {prefix}; the cluster has {prefixes}"
        );
        trial::check_network(*prefix, &pod_ranges)?;
        if !self.has_passed {
            trial::check_machine().await?;
            trial::run_job(name).await?;
            self.has_passed = true;
        }
        Ok(())
    }

    async fn install(&self, holds_store: bool, pod_ranges: &[IpNet]) -> anyhow::Result<()> {
        let mut options = self.options.daemon.clone();
        // Otherwise the node's own pods would reach jobs with the node's address.
        if let Some(Value::Array(direct)) = options.get_mut("direct-network").filter(|it| **it == json!([])) {
            direct.extend(pod_ranges.iter().map(|range| json!(range)));
        }
        options.insert("name".into(), json!(self.options.node));
        options.entry("listen".into()).or_insert(json!(self.options.address));
        if !holds_store {
            options.insert("no-store-backup".into(), json!(true));
        }
        let kubelet_root = self.options.kubelet_root.clone();
        let settings = NodeSettings { kubelet_root, has_policies: true, ..NodeSettings::default() };
        installation::install(&options, settings, holds_store).await
    }

    async fn remove(&mut self, node: &OwnNode) -> anyhow::Result<()> {
        // The jobs of all nodes count, because they need this node's routes and its part of the store.
        let jobs = match self.daemon.call(&request::Jobs::new(false)).await {
            Err(ClientError::NotRunning { .. }) => Vec::new(),
            listing => listing?.jobs.into_iter().map(|job| job.name).collect(),
        };
        ensure!(jobs.is_empty(), "the RuntimeClass is gone, but migd stays while these jobs run: {}", jobs.join(", "));
        self.is_installed.store(false, Ordering::Relaxed);
        self.has_passed = false;
        pod_network::route(self.options.prefix, None)?;
        installation::remove().await?;
        tracing::info!("migd was removed; its volumes remain in {}", STATE);
        node.restore().await
    }
}
