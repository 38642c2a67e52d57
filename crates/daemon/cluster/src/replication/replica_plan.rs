//! The record of the nodes that hold a replica, and the rules for choosing them.
//!
//! etcd runs at the version of its oldest member and refuses any older one. The first member is therefore one with the
//! oldest version, and a node whose version doesn't fit is never listed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_addr::store::etcd::EtcdLocation;
use daemon_node::peer::protocol::etcd::{EtcdReport, Version};
use daemon_node::store::etcd_member::Daemons;
use serde::{Deserialize, Serialize};

/// Delay before a node that failed to join is tried again, unless its daemon or its etcd has changed.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// The nodes that hold a replica, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas {
    pub nodes: BTreeMap<String, Replica>,
    /// The nodes that lost their place in `nodes`, because they did not become voters.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) failed: BTreeMap<String, FailedJoin>,
}

/// A node that holds a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The node's peer address.
    pub daemon: SocketAddr,
    /// Whether the node's member has caught up and counts for the quorum.
    pub votes: bool,
}

/// A node's last attempt to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailedJoin {
    reason: String,
    at_ms: u64,
    /// The node's report at that time; `None` if there was none.
    report: Option<EtcdReport>,
}

/// A node's fitness for a replica, as of one heartbeat.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub name: String,
    pub daemon: SocketAddr,
    pub is_drained: bool,
    pub responds: bool,
    pub has_etcd: bool,
    /// `None` if the node doesn't respond.
    pub report: Option<EtcdReport>,
}

/// The reason why a node can't get a replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    #[error("does not respond")]
    Silent,
    #[error("has no etcd")]
    NoEtcd,
    #[error("is drained")]
    Drained,
    #[error("has etcd {has}, but needs version {needs} or the next")]
    Version { has: Version, needs: Version },
    #[error("failed to join: {0}")]
    Failed(String),
}

impl Candidate {
    pub fn version(&self) -> Option<Version> {
        self.report.as_ref()?.version
    }

    /// The node's own explanation of why its member doesn't work.
    pub fn complaint(&self) -> Option<String> {
        match &self.report {
            Some(report) => report.exit.clone().or_else(|| report.problem.clone()),
            None => (!self.responds).then(|| "the node does not respond".to_owned()),
        }
    }

    /// Checks that the node can join members of which the `oldest` has this version. Unknown versions are tried.
    ///
    /// # Errors
    /// See [`Unfit`].
    pub fn check(&self, oldest: Option<Version>) -> Result<(), Unfit> {
        match (self.has_etcd, self.version()) {
            _ if !self.responds => Err(Unfit::Silent),
            (false, _) => Err(Unfit::NoEtcd),
            (_, Some(has)) if !has.can_join(oldest.unwrap_or(has)) => {
                Err(Unfit::Version { has, needs: oldest.unwrap_or(has).max(Version::OLDEST) })
            }
            _ if self.is_drained => Err(Unfit::Drained),
            _ => Ok(()),
        }
    }
}

/// The node that runs the first member when node `own` replicates its embedded store; `None` if too few nodes fit.
pub(crate) fn founder<'a>(candidates: &'a [Candidate], own: &'a Candidate, wanted: usize) -> Option<&'a Candidate> {
    let fits = |founder: &&Candidate| {
        let fit = |node: &Candidate| node.check(founder.version()).is_ok();
        let others = candidates.iter().filter(|node| node.name != own.name && fit(node)).count();
        // The store's own node may be drained.
        fit(&Candidate { is_drained: false, ..own.clone() }) && others + 1 >= wanted
    };
    let is_older =
        |node: &&Candidate| node.check(None).is_ok() && node.version().is_some() && node.version() < own.version();
    candidates.iter().filter(is_older).chain([own]).find(fits)
}

impl Replicas {
    /// The record with one voter.
    pub(crate) fn of(name: &str, daemon: SocketAddr) -> Self {
        Self { nodes: BTreeMap::from([(name.to_owned(), Replica { daemon, votes: true })]), ..Self::default() }
    }

    pub(crate) fn daemons(&self) -> Daemons {
        self.nodes.iter().map(|(name, replica)| (name.clone(), replica.daemon)).collect()
    }

    /// The addresses of the voting replicas.
    pub(crate) fn location(&self) -> EtcdLocation {
        EtcdLocation::of_nodes(self.nodes.values().filter(|replica| replica.votes).map(|replica| replica.daemon))
    }

    pub fn voters(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().filter(|(_, replica)| replica.votes).map(|(name, _)| name.as_str())
    }

    /// Checks that a node can be added to the list.
    ///
    /// # Errors
    /// See [`Unfit`].
    pub fn check(&self, node: &Candidate, candidates: &[Candidate], now_ms: u64) -> Result<(), Unfit> {
        let version = |voter| candidates.iter().find(|node| node.name == voter).and_then(Candidate::version);
        // An unknown version sorts first, and so makes the result unknown.
        node.check(self.voters().map(version).min().flatten())?;
        let run =
            |report: &Option<EtcdReport>| report.as_ref().map(|report| (report.daemon_started_ms, report.version));
        let is_recent = |failed: &&FailedJoin| Duration::from_millis(now_ms.abs_diff(failed.at_ms)) < RETRY_DELAY;
        match self.failed.get(&node.name).filter(is_recent) {
            Some(failed) if run(&failed.report) == run(&node.report) => Err(Unfit::Failed(failed.reason.clone())),
            _ => Ok(()),
        }
    }

    /// Lists further nodes, in the order of `candidates`, until there are `wanted`. A single replica doesn't get just
    /// one companion, because the store would then need both.
    pub(crate) fn fill(&mut self, candidates: &[Candidate], wanted: usize, now_ms: u64) {
        let fits =
            |node: &&Candidate| !self.nodes.contains_key(&node.name) && self.check(node, candidates, now_ms).is_ok();
        let added: Vec<_> = candidates.iter().filter(fits).take(wanted.saturating_sub(self.nodes.len())).collect();
        if self.nodes.len() + added.len() == 2 {
            return;
        }
        for node in added {
            self.failed.remove(&node.name);
            self.nodes.insert(node.name.clone(), Replica { daemon: node.daemon, votes: false });
        }
    }

    /// The next record on the way to one without the node `leaving`, which stays listed until a further node votes.
    /// `None` if none of the `targets` fits, or the remaining voters that respond would be too few.
    pub(crate) fn without(
        &self,
        leaving: &str,
        targets: &[String],
        candidates: &[Candidate],
        wanted: usize,
        now_ms: u64,
    ) -> Option<Replicas> {
        let mut next = self.clone();
        if self.voters().count() > wanted {
            next.nodes.remove(leaving);
            // etcd still counts the leaving member when it agrees to remove it.
            let responding = next.voters().filter(|name| candidates.iter().any(|it| it.name == *name && it.responds));
            if 2 * responding.count() <= self.voters().count() {
                return None;
            }
        } else if self.nodes.contains_key(leaving) && self.nodes.len() <= wanted {
            let mut others =
                candidates.iter().filter(|it| targets.contains(&it.name) && !self.nodes.contains_key(&it.name));
            let heir = others.find(|it| self.check(it, candidates, now_ms).is_ok())?;
            next.nodes.insert(heir.name.clone(), Replica { daemon: heir.daemon, votes: false });
        }
        Some(next)
    }

    /// Removes a node that did not become a voter from the list, and records why.
    pub fn fail(&mut self, node: &Candidate, now_ms: u64) {
        let reason = node.complaint().unwrap_or_else(|| "its etcd member did not catch up".to_owned());
        self.nodes.remove(&node.name);
        self.failed.insert(node.name.clone(), FailedJoin { reason, at_ms: now_ms, report: node.report.clone() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes a, b, c and so on, with these minor versions of etcd 3.
    fn nodes(minors: &[u16]) -> Vec<Candidate> {
        let node = |(name, minor): (char, &u16)| Candidate {
            name: name.into(),
            daemon: ([127, 0, 0, 1], 7070).into(),
            is_drained: false,
            responds: true,
            has_etcd: true,
            report: Some(EtcdReport { version: Some(Version { major: 3, minor: *minor }), ..EtcdReport::default() }),
        };
        ('a'..).zip(minors).map(node).collect()
    }

    fn voters(nodes: &[Candidate]) -> Replicas {
        let voter = |node: &Candidate| (node.name.clone(), Replica { daemon: node.daemon, votes: true });
        Replicas { nodes: nodes.iter().map(voter).collect(), ..Replicas::default() }
    }

    fn filled(replicas: &Replicas, nodes: &[Candidate], now_ms: u64) -> String {
        let mut replicas = replicas.clone();
        replicas.fill(nodes, 3, now_ms);
        replicas.nodes.into_keys().collect()
    }

    #[test]
    fn a_replica_leaves_only_after_its_heir_votes() {
        let mut all = nodes(&[5; 5]);
        let step = |replicas: &Replicas, to: &str, all: &[Candidate]| replicas.without("a", &[to.into()], all, 3, 0);
        assert_eq!(step(&voters(&all[..3]), "b", &all), None);
        let mut joining = step(&voters(&all[..3]), "e", &all).unwrap();
        assert_eq!(step(&joining, "d", &all).as_ref(), Some(&joining));
        joining.nodes.get_mut("e").unwrap().votes = true;
        assert_eq!(String::from_iter(step(&joining, "e", &all).unwrap().voters()), "bce");
        all[1].responds = false;
        assert_eq!(step(&joining, "e", &all), None);
    }

    #[test]
    fn the_first_member_has_the_oldest_version() {
        let cases: [(&[u16], _); 7] = [
            (&[4, 5, 5], Some("a")),
            (&[5, 5, 4], Some("c")),
            (&[5, 5, 5, 4], Some("d")),
            (&[5, 6, 6, 3], Some("a")),
            (&[4, 5, 6], None),
            (&[3, 3, 3], None),
            (&[5, 4], None),
        ];
        for (minors, expected) in cases {
            let nodes = nodes(minors);
            assert_eq!(founder(&nodes, &nodes[0], 3).map(|node| &*node.name), expected, "{minors:?}");
        }
    }

    #[test]
    fn only_nodes_that_can_join_are_listed_and_never_just_a_second() {
        let mut nodes = nodes(&[5, 5, 4, 6]);
        assert_eq!(filled(&voters(&nodes[..1]), &nodes, 0), "abd");
        assert_eq!(filled(&voters(&nodes[..1]), &nodes[..3], 0), "a");
        nodes[1].report = None;
        assert_eq!(filled(&voters(&nodes[..2]), &nodes, 0), "abc", "the version of b is unknown");
    }

    #[test]
    fn a_failed_node_is_replaced_and_retried_after_a_restart_or_a_delay() {
        let mut nodes = nodes(&[4, 4, 4, 4]);
        let mut replicas = voters(&nodes[..3]);
        replicas.fail(&nodes[2], 0);
        assert_eq!(filled(&replicas, &nodes, 1000), "abd");
        assert_eq!(filled(&replicas, &nodes, 600_000), "abc");
        nodes[2].report.as_mut().unwrap().daemon_started_ms = 500;
        assert_eq!(filled(&replicas, &nodes, 1000), "abc");
    }
}
