//! Counts the voters of the cluster store, and explains why a node doesn't become one.

use std::sync::Arc;

use api::{Finding, unix_ms};
use cluster_addr::records::decode;
use cluster_addr::store::ClusterStore;
use daemon_cluster::replication::founding;
use daemon_cluster::replication::replica_plan::{Candidate, Replicas, Unfit};
use daemon_node::node::Node;
use daemon_node::peer::TlsMode;
use daemon_node::store::client::Backend;
use daemon_node::store::keys::REPLICAS;

/// Reports a store that has fewer working voters than configured.
pub async fn examine(node: &Arc<Node>) -> Vec<Finding> {
    let wanted = node.store.wanted_replicas();
    match node.store.backend() {
        Some(Backend::Local(_)) if wanted > 1 => {
            let is_secured = node.peers.trust.tls_mode() == TlsMode::Secured;
            Vec::from_iter(embedded(&node.name, &founding::candidates(node).await, wanted, is_secured))
        }
        Some(Backend::Etcd(etcd)) if etcd.location().nodes().is_some() => {
            let store = node.store.client();
            let (found, candidates) = tokio::join!(store.get(REPLICAS), founding::candidates(node));
            // Another check reports an unreachable store.
            let replicas = found.ok().flatten().and_then(|found| decode(REPLICAS, &found.value).ok());
            let mut findings = Vec::from_iter(candidates.iter().filter_map(|node| stopped(node, replicas.as_ref())));
            findings.extend(replicas.and_then(|replicas| too_few(&replicas, &candidates, wanted, unix_ms())));
            findings
        }
        _ => Vec::new(),
    }
}

/// Reports a store that is only on node `own` although enough nodes are up to replicate it.
fn embedded(own: &str, nodes: &[Candidate], wanted: usize, is_secured: bool) -> Option<Finding> {
    if nodes.iter().filter(|node| node.responds).count() < wanted {
        return None;
    }
    let own = nodes.iter().find(|node| node.name == own)?;
    let versions = nodes.iter().filter_map(Candidate::version);
    let oldest = versions.filter(|other| own.version().is_some_and(|own| own.can_join(*other))).min();
    let unfit = nodes.iter().filter_map(|node| Some(explain(&node.name, &node.check(oldest).err()?)));
    let mut causes = Vec::from_iter(unfit);
    if !is_secured {
        causes.push(("the cluster is not secured".to_owned(), "migd cluster secure".to_owned()));
    }
    causes.extend(own.complaint().map(|problem| (problem, restart(&own.name))));
    let what = format!("the cluster store is only on node {}", own.name);
    let why = "if this machine fails, no job can be started or moved until another node takes over the store";
    Some(finding(&what, why, causes, "wait a minute; the store is about to be replicated"))
}

fn too_few(replicas: &Replicas, nodes: &[Candidate], wanted: usize, now_ms: u64) -> Option<Finding> {
    let voters: Vec<_> = replicas.voters().collect();
    // A node that is configured for one replica doesn't know how many the others want.
    let wanted = wanted.max(replicas.nodes.len()) | 1;
    if voters.len() >= wanted {
        return None;
    }
    let cause = |node: &Candidate| match replicas.nodes.get(&node.name) {
        Some(replica) if replica.votes => None,
        Some(_) => {
            Some((format!("node {} is stuck as a learner: {}", node.name, node.complaint()?), restart(&node.name)))
        }
        None => Some(explain(&node.name, &replicas.check(node, nodes, now_ms).err()?)),
    };
    let what = format!("the cluster store has {} of {wanted} voters ({})", voters.len(), voters.join(", "));
    let why = match voters.len() {
        ..=2 => "while any voter is down or rebooting, no job can be started or moved",
        _ => "the store tolerates the failure of only one of them",
    };
    let otherwise = match nodes.len() < wanted {
        true => "add a node that has etcd-server, with the command that this prints: migd cluster token",
        false => "wait a minute; more nodes are joining the store",
    };
    Some(finding(&what, why, nodes.iter().filter_map(cause).collect(), otherwise))
}

/// Reports a voter whose member keeps exiting. Without the record, any node may be a voter.
fn stopped(node: &Candidate, replicas: Option<&Replicas>) -> Option<Finding> {
    let is_voter = replicas.is_none_or(|replicas| replicas.voters().any(|voter| voter == node.name));
    let exit = node.report.as_ref()?.exit.as_ref().filter(|_| is_voter)?;
    let what = format!("the store replica on node {} is not working: {exit}", node.name);
    Some(Finding::new(what, "the store has one voter fewer for its quorum", restart(&node.name)))
}

/// Appends the causes to `what`, and joins their remedies. Without a cause, the remedy is `otherwise`.
fn finding(what: &str, why: &str, causes: Vec<(String, String)>, otherwise: &str) -> Finding {
    if causes.is_empty() {
        return Finding::new(what, why, otherwise);
    }
    let (causes, remedies): (Vec<_>, Vec<_>) = causes.into_iter().unzip();
    Finding::new(format!("{what}: {}", causes.join("; ")), why, remedies.join("; "))
}

/// A cause and its remedy.
fn explain(name: &str, unfit: &Unfit) -> (String, String) {
    let remedy = match unfit {
        Unfit::Silent => format!("start node {name}, or if it is permanently gone: migd node forget {name}"),
        Unfit::NoEtcd => format!("on node {name}: apt install etcd-server"),
        Unfit::Drained => format!("migd undrain {name}"),
        Unfit::Version { needs, .. } => format!("on node {name}, install etcd {needs} as /usr/local/bin/etcd"),
        Unfit::Failed(_) => restart(name),
    };
    (format!("node {name} {unfit}"), remedy)
}

fn restart(name: &str) -> String {
    format!("on node {name}, remove that cause, then: systemctl restart migd")
}

#[cfg(test)]
mod tests {
    use daemon_cluster::replication::replica_plan::Replica;
    use daemon_node::peer::protocol::etcd::{EtcdReport, Version};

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

    #[test]
    fn an_unreplicated_store_is_reported_once_enough_nodes_are_up() {
        let mut nodes = nodes(&[4, 4, 6]);
        nodes[1].has_etcd = false;
        assert_eq!(embedded("a", &nodes[..2], 3, true), None);
        let Finding { what, remedy, .. } = embedded("a", &nodes, 3, true).unwrap();
        assert!(what.contains("node b has no etcd; node c has etcd 3.6, but needs version 3.4"), "{what}");
        assert!(remedy.starts_with("on node b: apt install etcd-server; on node c, install etcd 3.4"), "{remedy}");
    }

    #[test]
    fn missing_voters_are_explained() {
        let mut nodes = nodes(&[5, 5, 5, 4]);
        let mut replicas = Replicas::default();
        let voter = |node: &Candidate| (node.name.clone(), Replica { daemon: node.daemon, votes: true });
        replicas.nodes.extend(nodes[..3].iter().map(voter));
        assert_eq!(too_few(&replicas, &nodes, 3, 0), None);
        nodes[2].report.as_mut().unwrap().exit = Some("disk full".into());
        assert!(stopped(&nodes[2], Some(&replicas)).is_some_and(|finding| finding.what.contains("disk full")));
        replicas.nodes.get_mut("c").unwrap().votes = false;
        let what = too_few(&replicas, &nodes, 3, 0).unwrap().what;
        assert!(
            what.contains("2 of 3 voters (a, b): node c is stuck as a learner: disk full; node d has etcd"),
            "{what}"
        );
        replicas.fail(&nodes[2], 0);
        assert!(too_few(&replicas, &nodes, 1, 0).unwrap().what.contains("node c failed to join: disk full"));
        assert!(too_few(&replicas, &nodes[..2], 3, 0).unwrap().remedy.contains("migd cluster token"));
    }
}
