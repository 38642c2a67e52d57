//! The record through which the agents form one migd cluster. It is in a Secret, because it contains a join token.
//!
//! Every change is a compare-and-swap, so only one node founds the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::Context;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use serde::{Deserialize, Serialize};

/// The chart creates it, so that the agents need no access to other Secrets.
pub const SECRET: &str = "migd-roster";
const KEY: &str = "roster.json";

/// The nodes of the migd cluster, and how to join it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// The cluster's ID, once its founder has created it.
    pub cluster: Option<String>,
    pub nodes: BTreeMap<String, NameState>,
    pub invitation: Option<Invitation>,
}

/// The state of a node's name in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NameState {
    /// The node has joined, or is founding the cluster.
    Member,
    /// The node will be forgotten. This is never revoked; the entry is removed once the name is free.
    Leaving,
}

/// What a new node needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The daemon that has issued the token.
    pub peer: SocketAddr,
    pub token: String,
    pub token_id: String,
}

/// A roster as it was read.
pub struct StoredRoster {
    pub roster: Roster,
    secret: Secret,
    secrets: Api<Secret>,
}

impl StoredRoster {
    pub async fn read(client: &kube::Client) -> anyhow::Result<StoredRoster> {
        let secrets = Api::<Secret>::default_namespaced(client.clone());
        let secret = secrets.get(SECRET).await.with_context(|| format!("can't read the Secret {SECRET}"))?;
        let json = secret.data.as_ref().and_then(|data| data.get(KEY));
        let roster = json.map(|json| serde_json::from_slice(&json.0)).transpose()?.unwrap_or_default();
        Ok(StoredRoster { roster, secret, secrets })
    }

    /// Stores a change. Fails if another agent has stored one since this roster was read.
    pub async fn change(&mut self, change: impl FnOnce(&mut Roster)) -> anyhow::Result<()> {
        let mut changed = self.roster.clone();
        change(&mut changed);
        if changed != self.roster {
            self.secret.data = Some([(KEY.to_owned(), ByteString(serde_json::to_vec(&changed)?))].into());
            let replaced = self.secrets.replace(SECRET, &Default::default(), &self.secret).await;
            (self.secret, self.roster) =
                (replaced.with_context(|| format!("can't update the Secret {SECRET}"))?, changed);
        }
        Ok(())
    }

    /// Sets or removes a node's entry.
    pub async fn set(&mut self, node: &str, standing: Option<NameState>) -> anyhow::Result<()> {
        self.change(|roster| {
            roster.nodes.remove(node);
            roster.nodes.extend(standing.map(|standing| (node.to_owned(), standing)));
        })
        .await
    }
}
