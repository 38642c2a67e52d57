//! Clusters in virtual time.

use std::collections::BTreeSet;

use super::partners::PARTNERS;
use super::*;

/// Nodes whose periods begin at evenly spread times. Each reports the time at which it published.
struct Cluster {
    nodes: Vec<Gossip<u32>>,
    now: Duration,
    /// Only nodes on the same side reach each other. Dead nodes have none.
    sides: Vec<Option<u8>>,
    /// The requests that were sent.
    pairs: Vec<(usize, usize)>,
}

impl Cluster {
    fn new(size: u32) -> Cluster {
        let node = |own| {
            let mut gossip = Gossip::new(NodeId(own), own.into());
            (0..size).for_each(|other| gossip.add_node(NodeId(other)));
            gossip
        };
        let nodes: Vec<_> = (0..size).map(node).collect();
        Cluster { sides: vec![Some(0); nodes.len()], nodes, now: Duration::ZERO, pairs: Vec::new() }
    }

    fn run(&mut self, periods: usize) {
        let size = self.nodes.len();
        for own in (0..size).cycle().take(periods * size) {
            self.now += PERIOD / size as u32;
            let now = self.now;
            if self.sides[own].is_none() {
                continue;
            }
            self.nodes[own].publish(now, now.as_millis() as u32);
            let Some(partner) = self.nodes[own].poll_partner(now) else { continue };
            self.pairs.push((own, partner.index()));
            if self.sides[partner.index()] == self.sides[own] {
                let request = self.nodes[own].request(now);
                let response = self.nodes[partner.index()].handle_request(now, request);
                self.nodes[own].handle_response(now, response, Duration::ZERO);
            } else {
                self.nodes[own].handle_failure(partner);
            }
        }
    }

    /// The number of entries that each live node has.
    fn counts(&self) -> BTreeSet<usize> {
        let live = self.nodes.iter().zip(&self.sides).filter(|(_, side)| side.is_some());
        live.map(|(node, _)| node.known(self.now).count()).collect()
    }

    /// The mean and the greatest age over some periods, in units of the typical age.
    fn ages(&mut self, periods: usize) -> (f64, f64) {
        let (mut sum, mut count, mut oldest) = (Duration::ZERO, 0, Duration::ZERO);
        for _ in 0..periods {
            self.run(1);
            for entry in self.nodes.iter().flat_map(|node| node.known(self.now)) {
                assert!(millis(entry.age) >= millis(self.now) - u64::from(*entry.report), "an entry became younger");
                (sum, count, oldest) = (sum + entry.age, count + 1, oldest.max(entry.age));
            }
        }
        let typical = typical_age(self.nodes.len());
        ((sum / count).div_duration_f64(typical), oldest.div_duration_f64(typical))
    }
}

#[test]
fn the_mean_age_is_near_ln_n_and_no_entry_is_far_older() {
    let mut cluster = Cluster::new(100);
    cluster.run(40);
    let (mean, oldest) = cluster.ages(40);
    assert_eq!(cluster.counts(), [100].into());
    assert!((0.8..1.2).contains(&mean) && oldest < 4.0, "{mean} {oldest}");
}

#[test]
fn a_node_talks_to_few_others() {
    let mut cluster = Cluster::new(50);
    cluster.run(30);
    cluster.pairs.clear();
    cluster.run(60);
    assert_eq!(cluster.pairs.len(), 50 * 60);
    let connections = cluster.pairs.iter().collect::<BTreeSet<_>>().len();
    assert!((50 * PARTNERS + 1..50 * (PARTNERS + 2)).contains(&connections), "{connections}");
}

#[test]
fn dead_nodes_expire_and_get_few_requests() {
    let mut cluster = Cluster::new(30);
    cluster.run(20);
    cluster.sides[..2].fill(None);
    cluster.run(EXPIRY.as_secs() as usize + 1);
    assert_eq!(cluster.counts(), [28].into());
    cluster.pairs.clear();
    cluster.run(20);
    let requests = cluster.pairs.iter().filter(|(_, to)| *to == 0).count();
    assert!((1..40).contains(&requests), "{requests}");
}

#[test]
fn a_partition_heals() {
    for size in [2, 3, 12, 40] {
        let mut cluster = Cluster::new(size);
        cluster.sides[..size as usize / 2].fill(Some(1));
        cluster.run(70);
        assert!(cluster.counts().iter().all(|count| *count <= size.div_ceil(2) as usize));
        cluster.sides.fill(Some(0));
        cluster.run(25);
        assert_eq!(cluster.counts(), [size as usize].into());
    }
}

#[test]
fn only_younger_entries_of_other_members_are_taken() {
    let (mut gossip, now) = (Gossip::new(NodeId(0), 0), Duration::from_secs(1));
    assert_eq!(gossip.poll_partner(now), None);
    [1, 3].into_iter().for_each(|node| gossip.add_node(NodeId(node)));
    gossip.publish(Duration::ZERO, "own");
    let entry = |node, age, report| AgedReport { node: NodeId(node), age, report };
    let entries = vec![
        entry(0, Duration::ZERO, "forged"),
        entry(1, PERIOD * 5, "younger"),
        entry(1, PERIOD * 6, "older"),
        entry(2, Duration::ZERO, "no member"),
        entry(3, Duration::MAX, "expired"),
        entry(u32::MAX, Duration::ZERO, "no member"),
    ];
    let response = gossip.handle_request(now, Message { entries, ages: vec![u8::MAX; 5000] });
    assert_eq!(response.entries, [entry(0, PERIOD, "own")]);
    let known = |gossip: &Gossip<&'static str>| gossip.known(now).map(AgedReport::cloned).collect::<Vec<_>>();
    assert_eq!(known(&gossip), [entry(0, PERIOD, "own"), entry(1, PERIOD * 5 + HOP, "younger")]);
    gossip.remove_node(NodeId(1));
    gossip.add_node(NodeId(1));
    assert_eq!(known(&gossip), [entry(0, PERIOD, "own")]);
}
