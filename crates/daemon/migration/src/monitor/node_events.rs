//! Derives from this node's view of the cluster when nodes join, leave, go down and come up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::Event;
use daemon_node::node::Node;
use daemon_node::task::boxed;

/// Interval between two looks at the nodes.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of looks after which a node that has never responded is down.
const FIRST_RESPONSE_LOOKS: u8 = 15;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// It has not responded in this many looks.
    New(u8),
    Up,
    Down,
}

/// Reports the changes.
#[boxed]
pub async fn watch(node: Arc<Node>) -> ! {
    let look = || {
        let others = node.members.all().into_iter().filter(|member| member.record.name != node.name);
        others.map(|member| (member.is_alive(), member.record.name)).map(|(is_up, name)| (name, is_up)).collect()
    };
    let mut states = BTreeMap::new();
    // The nodes that were there before this one have not joined now.
    update(&mut states, look());
    loop {
        tokio::time::sleep(INTERVAL).await;
        for (action, name) in update(&mut states, look()) {
            node.events.observe(Event::of_node(action, &name));
        }
    }
}

/// Applies a look at which nodes are up, and returns the actions with their nodes.
fn update(states: &mut BTreeMap<String, State>, seen: BTreeMap<String, bool>) -> Vec<(&'static str, String)> {
    let left = states.extract_if(.., |name, _| !seen.contains_key(name));
    let mut changes: Vec<_> = left.map(|(name, _)| ("leave", name)).collect();
    for (name, is_up) in seen {
        let (state, action) = match (states.get(&name), is_up) {
            (None, true) => (State::Up, Some("join")),
            (None, false) => (State::New(0), Some("join")),
            (Some(State::Down), true) => (State::Up, Some("up")),
            (Some(_), true) => (State::Up, None),
            (Some(State::Up | State::New(FIRST_RESPONSE_LOOKS..)), false) => (State::Down, Some("down")),
            (Some(State::New(looks)), false) => (State::New(looks + 1), None),
            (Some(State::Down), false) => (State::Down, None),
        };
        changes.extend(action.map(|action| (action, name.clone())));
        states.insert(name, state);
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_is_reported_once() {
        let actions = |looks: &[Option<bool>]| {
            let mut states = BTreeMap::new();
            let look =
                |is_up: &Option<bool>| update(&mut states, is_up.iter().map(|up| ("B".to_owned(), *up)).collect());
            looks.iter().flat_map(look).map(|(action, _)| action).collect::<Vec<_>>()
        };
        let (up, down) = (Some(true), Some(false));
        assert_eq!(actions(&[down, up, up, down, down, up, None, None]), ["join", "down", "up", "leave"]);
        assert_eq!(actions(&[down; 40]), ["join", "down"]);
    }
}
