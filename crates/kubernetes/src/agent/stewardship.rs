//! Keeps a join token in the roster, and forgets the nodes that are gone.
//!
//! The *steward* does that: the first responding node that holds the store. Forgetting a node loses its jobs and
//! volumes, so its Node must have been deleted and its daemon must be silent too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::{Client, ClientError, DaemonStatus, ErrorKind, NodeView, StoreHealth, request, unix_ms};
use k8s_openapi::api::core::v1::Node;
use kube::Api;

use super::roster::{Invitation, NameState, StoredRoster};

/// The lifetime of a join token. It is replaced after half of that.
const TOKEN_LIFETIME_S: u64 = 3600;
/// Longer than a restart of a daemon.
const SILENCE: Duration = Duration::from_secs(20);

/// Since when this node has found others silent.
#[derive(Default)]
pub struct Stewardship {
    silent_since: BTreeMap<String, Instant>,
}

impl Stewardship {
    /// Does what is due, if that is this node's task.
    pub async fn attend(
        &mut self,
        status: &DaemonStatus,
        stored: &mut StoredRoster,
        nodes: &Api<Node>,
        daemon: &Client,
    ) -> anyhow::Result<()> {
        let listed = daemon.call(&request::Nodes::new()).await?.nodes;
        let steward = listed.iter().filter(|node| node.alive && node.directory).map(|node| &node.name).min();
        let is_steward = steward == Some(&status.node);
        // Without its node, an embedded store has no steward until the node with its backup has taken it over.
        let lost_store = match &status.directory {
            StoreHealth::Unreachable { peer, .. } => listed.iter().find(|node| node.peer == *peer),
            _ => None,
        };
        let known = listed.iter().map(|node| &node.name).chain(stored.roster.nodes.keys());
        let silent = known.filter(|name| !listed.iter().any(|node| node.name == **name && node.alive));
        for name in self.long_silent(silent.cloned().collect(), Instant::now()) {
            if !is_steward && lost_store.is_none_or(|node| node.name != name) {
                continue;
            }
            if stored.roster.nodes.get(&name) != Some(&NameState::Leaving)
                && nodes.get_metadata_opt(&name).await?.is_some()
            {
                continue;
            }
            stored.set(&name, Some(NameState::Leaving)).await?;
            if !is_steward {
                daemon.call(&request::TakeOverStore::new(Some(name.clone()))).await?;
            }
            forget(daemon, &name).await?;
            stored.set(&name, None).await?;
        }
        if is_steward { invite(stored, &listed, daemon).await } else { Ok(()) }
    }

    fn long_silent(&mut self, silent: BTreeSet<String>, now: Instant) -> Vec<String> {
        let since = |name: String| (name.clone(), self.silent_since.get(&name).copied().unwrap_or(now));
        self.silent_since = silent.into_iter().map(since).collect();
        self.silent_since.iter().filter(|(_, since)| now - **since >= SILENCE).map(|(name, _)| name.clone()).collect()
    }
}

async fn forget(daemon: &Client, name: &str) -> anyhow::Result<()> {
    match daemon.call(&request::ForgetNode::new(name.to_owned(), true)).await {
        Ok(result) => tracing::warn!(node = name, lost_jobs = ?result.forgotten.jobs, "forgot a node that is gone"),
        Err(ClientError::Api(error)) if error.kind == ErrorKind::NotFound => {}
        Err(error) => return Err(anyhow::Error::from(error).context(format!("can't forget node {name}"))),
    }
    Ok(())
}

/// Replaces the invitation, unless it will work for a while.
async fn invite(stored: &mut StoredRoster, listed: &[NodeView], daemon: &Client) -> anyhow::Result<()> {
    let mut tokens = daemon.call(&request::Tokens::new()).await?;
    tokens.retain(|token| token.expires_ms > unix_ms() + TOKEN_LIFETIME_S * 1000 / 2);
    if let Some(invitation) = &stored.roster.invitation
        && tokens.iter().any(|token| token.id == invitation.token_id)
        && listed.iter().any(|node| node.peer == invitation.peer && node.alive)
    {
        return Ok(());
    }
    let new = daemon.call(&request::CreateToken::new(TOKEN_LIFETIME_S, None)).await?;
    let invitation = Invitation { peer: new.peer, token: new.token, token_id: new.view.id };
    stored.change(|roster| roster.invitation = Some(invitation)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_ends_the_silence() {
        let (mut stewardship, start) = (Stewardship::default(), Instant::now());
        let mut observe = |silent: &[&str], after| {
            stewardship.long_silent(silent.iter().map(|name| name.to_string()).collect(), start + after)
        };
        assert!(observe(&["a", "b"], Duration::ZERO).is_empty());
        assert!(observe(&["a"], SILENCE / 2).is_empty());
        assert_eq!(observe(&["a", "b"], SILENCE), ["a"]);
    }
}
