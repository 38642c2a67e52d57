//! The files of an agent of release 0.4.0 keep their meaning.

use api::Transport::Tcp;
use api::{NetworkPolicy, PolicyRule, ServicePort, ServiceTable};
use serde::de::DeserializeOwned;

use super::roster::{Roster, Standing};
use crate::paths::NodeSettings;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/0.4.0/kubernetes");

fn stored<T: DeserializeOwned>(name: &str) -> T {
    serde_json::from_slice(&std::fs::read(format!("{FIXTURES}/{name}.json")).unwrap()).unwrap()
}

#[test]
fn the_roster_of_release_0_4_is_read() {
    let roster: Roster = stored("roster");
    assert_eq!(roster.cluster.unwrap(), "0123456789abcdef");
    assert_eq!(roster.nodes, [("a".to_owned(), Standing::Member), ("b".to_owned(), Standing::Leaving)].into());
    let invitation = roster.invitation.unwrap();
    assert_eq!(
        [invitation.peer.to_string(), invitation.token, invitation.token_id],
        ["10.99.0.1:7700", "migd1-example", "abcdef"]
    );
}

#[test]
fn the_node_files_of_release_0_4_are_read() {
    let node: NodeSettings = stored("node");
    assert_eq!(
        [node.socket.to_str(), node.kubelet_root.to_str()],
        ["/run/migd/control.sock", "/srv/kubelet"].map(Some)
    );
    assert!(node.has_policies);

    let mut port = ServicePort::new(Tcp, 80, [std::net::SocketAddr::from(([10, 77, 9, 9], 7))]);
    port.affinity_seconds = Some(10_800);
    let table = ServiceTable::new(format!("{FIXTURES}/services").into());
    assert_eq!(table.read([10, 96, 0, 5].into()).unwrap(), [port]);

    let mut rule = PolicyRule::new(vec!["192.0.2.0/24".parse().unwrap()], Some(vec![(Tcp, 80..=81)]));
    rule.except.push("192.0.2.128/25".parse().unwrap());
    assert_eq!(stored::<NetworkPolicy>("policy"), NetworkPolicy::new(Some(vec![rule]), Some(Vec::new())));
}
