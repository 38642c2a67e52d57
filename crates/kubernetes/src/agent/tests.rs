//! The files of the agents of earlier releases keep their meaning.

use api::Transport::Tcp;
use api::{NetworkPolicy, PolicyRule, ServicePort, ServiceTable};

use super::roster::{NameState, Roster};
use crate::fixtures::{directories, stored};
use crate::paths::NodeSettings;

#[test]
fn the_roster_is_read() {
    for roster in stored::<Roster>("roster") {
        assert_eq!(roster.cluster.unwrap(), "0123456789abcdef");
        assert_eq!(roster.nodes, [("a".to_owned(), NameState::Member), ("b".to_owned(), NameState::Leaving)].into());
        let invitation = roster.invitation.unwrap();
        assert_eq!(
            [invitation.peer.to_string(), invitation.token, invitation.token_id],
            ["10.99.0.1:7700", "migd1-example", "abcdef"]
        );
    }
}

#[test]
fn the_node_files_are_read() {
    for node in stored::<NodeSettings>("node") {
        assert_eq!(
            [node.socket.to_str(), node.kubelet_root.to_str()],
            ["/run/migd/control.sock", "/srv/kubelet"].map(Some)
        );
        assert!(node.has_policies);
    }

    let mut port = ServicePort::new(Tcp, 80, [std::net::SocketAddr::from(([10, 77, 9, 9], 7))]);
    port.affinity_seconds = Some(10_800);
    for directory in directories() {
        let table = ServiceTable::new(directory.join("services"));
        assert_eq!(table.read([10, 96, 0, 5].into()).unwrap(), [port.clone()]);
    }

    let mut rule = PolicyRule::new(vec!["192.0.2.0/24".parse().unwrap()], Some(vec![(Tcp, 80..=81)]));
    rule.except.push("192.0.2.128/25".parse().unwrap());
    for policy in stored::<NetworkPolicy>("policy") {
        assert_eq!(policy, NetworkPolicy::new(Some(vec![rule.clone()]), Some(Vec::new())));
    }
}
