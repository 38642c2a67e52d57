//! Chooses the nodes that a heartbeat pings.
//!
//! A small cluster pings all of its nodes. In a large one that would cost the square of its size, so gossip vouches for
//! most nodes, and a heartbeat pings only those for which there is a reason. Gossip can only postpone a ping: it never
//! makes a node alive that this node can't reach.

use std::time::Duration;

use daemon_node::node::members::{Member, PINGS_MAX};

/// Why a node of a large cluster is pinged; the most urgent reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// This daemon has never pinged the node, so the topology lacks its links. These pings exceed the budget.
    New,
    /// Packets of jobs depend on the node.
    Watched,
    /// The node has missed a ping, and still counts as alive.
    Unanswered,
    /// Gossip reports that the node's links have changed, or that it is back.
    Changed,
    /// Neither gossip nor a response has come from the node for too long.
    Overdue,
    /// The node is down. One such node is pinged per heartbeat.
    Down,
}

/// The time without a sign of life after which a node is pinged. Gossip is rarely that old.
pub fn overdue_after(nodes: usize) -> Duration {
    balance::gossip::typical_age(nodes) * 3
}

/// The reason to ping another node, if there is one.
pub fn reason(member: &Member, is_watched: bool, overdue_after: Duration) -> Option<Reason> {
    let is_alive = member.is_alive();
    Some(match member.pings.last {
        None => Reason::New,
        _ if is_watched => Reason::Watched,
        _ if is_alive && member.pings.unanswered_since.is_some() => Reason::Unanswered,
        _ if member.pings.has_news => Reason::Changed,
        _ if !is_alive => Reason::Down,
        _ if member.last_seen.is_some_and(|seen| seen.elapsed() > overdue_after) => Reason::Overdue,
        _ => return None,
    })
}

/// Limits the pings to the budget. For each reason, the nodes take turns.
pub fn within_budget(mut due: Vec<(Reason, Member)>) -> Vec<Member> {
    due.sort_by_key(|(reason, member)| (*reason, member.pings.last));
    let count = |wanted: Reason| due.iter().filter(|(reason, _)| *reason == wanted).count();
    let (new, down) = (count(Reason::New), count(Reason::Down));
    let first_down = due.len() - down;
    let mut chosen: Vec<_> = due.into_iter().map(|(_, member)| member).collect();
    let down = chosen.drain(first_down..).next();
    chosen.truncate(new + PINGS_MAX);
    chosen.extend(down);
    chosen
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use cluster_addr::NodeRecord;

    use super::*;

    const OVERDUE: Duration = Duration::from_secs(14);

    fn ago(seconds: u64) -> Instant {
        Instant::now() - Duration::from_secs(seconds)
    }

    fn new(name: &str) -> Member {
        let record = NodeRecord { name: name.into(), peer: ([10, 0, 0, 1], 7070).into(), hops: Vec::new() };
        let mut member = Member::new(record);
        member.pings.is_sampled = true;
        member
    }

    /// A node that responded this many seconds ago.
    fn seen(name: &str, seconds: u64) -> Member {
        let mut member = new(name);
        member.note_response(ago(seconds), 1);
        member
    }

    #[test]
    fn gossip_postpones_pings_until_it_reports_a_change() {
        let mut member = seen("a", 20);
        assert_eq!((reason(&member, false, OVERDUE), member.is_alive()), (Some(Reason::Overdue), true));
        member.note_gossip(ago(19), 2);
        assert!(!member.pings.has_news, "the digest may be older than the response");
        member.note_gossip(ago(5), 1);
        assert_eq!((reason(&member, false, OVERDUE), reason(&member, true, OVERDUE)), (None, Some(Reason::Watched)));
        member.note_gossip(ago(4), 2);
        assert_eq!(reason(&member, false, OVERDUE), Some(Reason::Changed));
    }

    #[test]
    fn a_node_is_down_after_missed_pings_and_only_a_response_revives_it() {
        let mut member = seen("a", 20);
        member.note_failure(ago(0));
        assert_eq!((reason(&member, false, OVERDUE), member.is_alive()), (Some(Reason::Unanswered), true));
        let mut member = seen("a", 20);
        member.note_failure(ago(6));
        member.note_failure(ago(4));
        assert_eq!((reason(&member, false, OVERDUE), member.is_alive()), (Some(Reason::Down), false));
        member.note_gossip(ago(1), 1);
        assert_eq!((reason(&member, false, OVERDUE), member.is_alive()), (Some(Reason::Changed), false));
        member.note_response(ago(0), 1);
        assert_eq!((reason(&member, false, OVERDUE), member.is_alive()), (None, true));
    }

    #[test]
    fn only_new_nodes_exceed_the_budget() {
        let mut due: Vec<_> = (0..30).map(|age| (Reason::Overdue, seen(&format!("overdue{age}"), age))).collect();
        due.extend((0..30).map(|age| (Reason::Down, seen(&format!("down{age}"), age))));
        due.extend((0..30).map(|_| (Reason::New, new("new"))));
        due.push((Reason::Watched, seen("watched", 0)));
        let names: Vec<_> = within_budget(due).into_iter().map(|member| member.record.name).collect();
        assert_eq!(names.len(), 30 + PINGS_MAX + 1);
        assert_eq!(
            [&names[29], &names[30], &names[31], &names[30 + PINGS_MAX]],
            ["new", "watched", "overdue29", "down29"]
        );
    }
}
