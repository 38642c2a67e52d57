//! Makes the node a member of the migd cluster, which the first node founds.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use api::{Client, DaemonStatus, request};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use serde_json::{Value, json};

use super::roster::{NameState, Roster, SECRET, StoredRoster};
use super::{daemon, installation, machine};
use crate::paths::STATE;

/// The daemon's files in its state directory: one that exists once it has joined, and the options of its first start.
const CLUSTER_FILE: &str = "cluster.json";
const BOOTSTRAP_FILE: &str = "start.toml";
/// The agent's file there, with the UID of the Node as which the machine was last in the roster.
const UID_FILE: &str = "kubernetes-node";

/// The node that joins.
pub struct Candidate<'a> {
    pub name: &'a str,
    pub uid: &'a str,
    /// Whether it may hold the store, and so found the cluster.
    pub may_found: bool,
    pub prefix: IpNet,
}

/// What the machine's state directory says.
#[derive(Debug, Clone, Copy)]
enum Past {
    NeverJoined,
    Joined,
    /// It has joined, and its Node has been deleted since.
    Recreated,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Found,
    Join,
    /// Have the cluster forget an earlier machine of this name.
    FreeName,
    /// Discard an identity that the cluster has revoked.
    Reset,
    Continue,
}

fn next_step(past: Past, standing: Option<NameState>, has_other_members: bool) -> Step {
    match (past, standing) {
        (Past::NeverJoined, _) if !has_other_members => Step::Found,
        (Past::NeverJoined, None) => Step::Join,
        (Past::NeverJoined, Some(_)) => Step::FreeName,
        (_, Some(NameState::Leaving)) | (Past::Recreated, None) => Step::Reset,
        (Past::Joined, None) | (_, Some(NameState::Member)) => Step::Continue,
    }
}

/// Takes the next step. Returns the daemon's status once the node is a member, and until then the reason why it isn't.
pub async fn advance(
    node: &Candidate<'_>,
    stored: &mut StoredRoster,
    nodes: &Api<Node>,
    client: &Client,
) -> anyhow::Result<DaemonStatus> {
    let read = || Ok((machine::read(Path::new(STATE).join(CLUSTER_FILE))?, machine::read(uid_file())?, daemon::log()));
    let (cluster_file, uid, log) = machine::enter(read).await?;
    let past = match (cluster_file, &uid) {
        (None, _) => Past::NeverJoined,
        (_, Some(uid)) if uid != node.uid.as_bytes() => Past::Recreated,
        _ => Past::Joined,
    };
    let other = match past {
        Past::NeverJoined => other_member(&stored.roster, node.name, nodes).await?,
        _ => None,
    };
    match next_step(past, stored.roster.nodes.get(node.name).copied(), other.is_some()) {
        Step::Found => {
            ensure!(node.may_found, "no node with the label of store.nodeLabel has founded the cluster");
            let nodes = [(node.name.to_owned(), NameState::Member)].into();
            stored.change(|roster| *roster = Roster { nodes, ..Roster::default() }).await?;
            bootstrap([
                ("create", json!(true)),
                ("secured", json!(true)),
                ("prefix", json!([node.prefix.to_string()])),
            ])
            .await?;
        }
        Step::Join => {
            let lack = || format!("node {} has not issued a join token yet", other.unwrap_or_default());
            let invitation = stored.roster.invitation.as_ref().with_context(lack)?;
            bootstrap([("join", json!(invitation.peer)), ("token", json!(invitation.token))]).await?;
        }
        Step::FreeName => {
            stored.set(node.name, Some(NameState::Leaving)).await?;
            bail!("the cluster has not yet forgotten the former machine of this name");
        }
        Step::Reset => {
            machine::enter(daemon::reset).await?;
            bail!("it has to join again");
        }
        Step::Continue => {}
    }
    machine::enter(daemon::start).await?;
    let status = client.call(&request::Status::new()).await;
    let status = status.with_context(|| format!("its daemon doesn't run yet; see {log} on the node"))?;
    let Some(cluster) = &status.cluster else { bail!("its daemon has not joined yet: {:?}", status.directory) };
    if let Some(expected) = stored.roster.cluster.as_ref().filter(|expected| *expected != cluster) {
        bail!(
            "{} belongs to the migd cluster {cluster}, but the Secret {SECRET} to {expected}; to join that, stop the \
             node's daemon and move the directory aside",
            STATE
        );
    }
    let enroll = |roster: &mut Roster| {
        roster.cluster = Some(cluster.clone());
        roster.nodes.insert(node.name.to_owned(), NameState::Member);
    };
    stored.change(enroll).await?;
    if uid.as_deref() != Some(node.uid.as_bytes()) {
        let uid = node.uid.to_owned();
        machine::enter(move || machine::write(uid_file(), uid.as_bytes(), 0o600)).await?;
    }
    Ok(status)
}

fn uid_file() -> std::path::PathBuf {
    Path::new(STATE).join(UID_FILE)
}

/// A member whose Node still exists. Without one, the cluster is gone.
async fn other_member(roster: &Roster, own: &str, nodes: &Api<Node>) -> anyhow::Result<Option<String>> {
    for (name, standing) in &roster.nodes {
        if name != own && *standing == NameState::Member && nodes.get_metadata_opt(name).await?.is_some() {
            return Ok(Some(name.clone()));
        }
    }
    Ok(None)
}

/// Tells the daemon which cluster to create or join. It deletes the file when it has.
async fn bootstrap<const N: usize>(options: [(&str, Value); N]) -> anyhow::Result<()> {
    let text = installation::toml(&BTreeMap::from(options.map(|(key, value)| (key.to_owned(), value))));
    machine::enter(move || {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(STATE)?;
        machine::write(Path::new(STATE).join(BOOTSTRAP_FILE), text.as_bytes(), 0o600)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::NameState::{Leaving, Member};
    use super::*;

    #[test]
    fn a_new_machine_founds_a_cluster_only_if_there_is_none() {
        assert_eq!(next_step(Past::NeverJoined, None, false), Step::Found);
        assert_eq!(next_step(Past::NeverJoined, Some(Member), false), Step::Found, "it was interrupted");
        assert_eq!(next_step(Past::NeverJoined, None, true), Step::Join);
        assert_eq!(next_step(Past::NeverJoined, Some(Member), true), Step::FreeName, "it was reinstalled");
    }

    #[test]
    fn state_is_set_aside_only_if_the_cluster_forgets_the_node() {
        assert_eq!(next_step(Past::Joined, None, false), Step::Continue, "the Secret was lost");
        assert_eq!(next_step(Past::Recreated, Some(Member), true), Step::Continue, "it returned in time");
        assert_eq!(next_step(Past::Recreated, Some(Leaving), true), Step::Reset);
        assert_eq!(next_step(Past::Recreated, None, true), Step::Reset);
    }
}
