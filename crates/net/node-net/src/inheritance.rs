//! The node's side of the [firewall probes](host::firewall), through which jobs inherit its firewall.
//!
//! No rule is interpreted here. The chains only tell in which directions the shims must probe, so a chain that drops
//! nothing costs time but changes no result. Forward chains don't count, because they don't concern the node's programs.

use std::io;
use std::os::fd::AsFd;

use host::firewall::{DEVICE, Filtering, MARKER_AT, PASSED, ProbeKey, TABLE, TICKET_AT};
use sys::bpf_loader;
use sys::namespaces::netns::NetNamespace;
use sys::net::iptables;
use sys::net::netlink::{Chain, Hook, Netfilter, Netlink, Rule, TcHook};

use crate::bypass::PRIORITY;
use crate::node_settings::set;

/// The unused peer of [`DEVICE`].
const PEER_DEVICE: &str = "migcheckpeer";

/// The kinds of rules that other software has installed on the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeRules {
    incoming: bool,
    outgoing: bool,
    translates_destinations: bool,
}

impl NodeRules {
    /// Looks at the chains of nftables, which include those of iptables-nft, and at the tables of iptables-legacy.
    ///
    /// # Errors
    /// The kernel rejects a request.
    pub fn read() -> io::Result<NodeRules> {
        let mut rules = NodeRules::default();
        for (_, table) in iptables::tables_in_effect()? {
            match table.as_str() {
                "nat" => rules.translates_destinations = true,
                _ => (rules.incoming, rules.outgoing) = (true, true),
            }
        }
        let is_own = |table: &str| table == "migd" || table.starts_with("migd-");
        for chain in Netfilter::open()?.active_chains()?.into_iter().filter(|chain| !is_own(&chain.table)) {
            rules.incoming |= !chain.is_nat && chain.is_incoming;
            rules.outgoing |= !chain.is_nat && !chain.is_incoming;
            rules.translates_destinations |= chain.is_nat && chain.precedes_routing;
        }
        Ok(rules)
    }

    /// These rules, as if they also filtered the directions that `other` does.
    #[must_use]
    pub fn with_directions_of(self, other: NodeRules) -> NodeRules {
        NodeRules { incoming: self.incoming || other.incoming, outgoing: self.outgoing || other.outgoing, ..self }
    }

    /// The description for the shims.
    pub fn filtering(self, key: ProbeKey) -> Filtering {
        Filtering { incoming: self.incoming, outgoing: self.outgoing, key }
    }

    fn chains(self, key: ProbeKey) -> Vec<Chain> {
        let probes =
            [true, false].map(|is_v4| Rule::default().ip_version(is_v4).transport_bytes(MARKER_AT, &key.marker()));
        // A full set ends the first rule, so a second one drops the probe.
        let end = probes.clone().map(|probes| [probes.clone().record(PASSED, TICKET_AT), probes.discard()]).concat();
        // A port that the node forwards to a container says nothing about the same port of a job. These chains are left
        // out where possible, because they turn conntrack on.
        let keep = probes.map(Rule::keep_destination).to_vec();
        let chains = [
            (self.incoming, "input", Hook::LastInput, &end),
            (self.outgoing, "postrouting", Hook::LastPostrouting, &end),
            (self.incoming && self.translates_destinations, "prerouting", Hook::FirstDestinationNat, &keep),
            (self.outgoing && self.translates_destinations, "output", Hook::FirstOutputNat, &keep),
        ];
        let needed = chains.into_iter().filter(|(is_needed, ..)| *is_needed);
        needed.map(|(_, name, hook, rules)| Chain::new(name, Some(hook), rules.clone())).collect()
    }
}

/// The table and the interface that the probes need.
#[derive(Debug, Default)]
pub struct ProbePath {
    /// The chains that this daemon has installed.
    chains: Option<Vec<Chain>>,
}

impl ProbePath {
    /// Creates what these rules need, removes the rest, and repairs what other programs have removed.
    ///
    /// # Errors
    /// The kernel rejects a step.
    pub fn apply(&mut self, rules: NodeRules, key: ProbeKey) -> io::Result<()> {
        let (wanted, mut netfilter) = (rules.chains(key), Netfilter::open()?);
        let installed = netfilter.count_rules(TABLE, [0; 4].into())? + netfilter.count_rules(TABLE, [0; 16].into())?;
        let is_outdated = installed > 0 && self.chains.as_ref() != Some(&wanted);
        if is_outdated || installed != wanted.iter().map(|chain| chain.rules.len()).sum::<usize>() {
            netfilter.set_tables(TABLE, &wanted)?;
        }
        self.chains = Some(wanted);
        let mut netlink = Netlink::open()?;
        if rules.incoming {
            return ensure_device(&mut netlink);
        }
        netlink.find_link(DEVICE)?.map_or(Ok(()), |link| netlink.delete_link(link.index))
    }
}

fn ensure_device(netlink: &mut Netlink) -> io::Result<()> {
    if netlink.find_link(DEVICE)?.is_none() {
        netlink.add_veth(DEVICE, PEER_DEVICE, NetNamespace::current()?.as_fd())?;
        set(&format!("ipv6/conf/{DEVICE}/disable_ipv6"), "1");
    }
    let link = netlink.link(DEVICE)?;
    if netlink.add_clsact(link.index)? || netlink.filters(TcHook::Egress, link.index)?.is_empty() {
        let program = bpf_loader!("inheritance").load()?.classifier("inject")?;
        netlink.attach_classifier_at(TcHook::Egress, link.index, PRIORITY, DEVICE, &program)?;
    }
    if link.up { Ok(()) } else { netlink.set_up(link.index, None, None) }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::samples::in_new_namespace;

    fn sh(script: &str) {
        assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
    }

    #[test]
    fn only_chains_for_the_nodes_own_packets_count() {
        in_new_namespace(|| {
            let add = |name: &str, body: &str| {
                sh(&format!("nft 'table inet site {{ chain {name} {{ type {body}; }}; }}'"));
                let rules = NodeRules::read().unwrap();
                ProbePath::default().apply(rules, ProbeKey(7)).unwrap();
                assert_eq!(NodeRules::read().unwrap(), rules);
                (rules.incoming, rules.outgoing, rules.translates_destinations)
            };
            assert_eq!(add("empty", "filter hook input priority 0"), (false, false, false));
            assert_eq!(add("docker", "filter hook forward priority 0; policy drop"), (false, false, false));
            assert_eq!(add("ports", "nat hook prerouting priority -100; tcp dport 1 redirect"), (false, false, true));
            assert_eq!(add("egress", "filter hook output priority 0; tcp dport 25 drop"), (false, true, true));
            assert_eq!(add("closed", "filter hook input priority 0; policy drop"), (true, true, true));
            // Administrators save the rule set like this.
            sh("rules=$(nft list ruleset); printf 'flush ruleset\n%s\n' \"$rules\" | nft -f -");
            ProbePath::default().apply(NodeRules::default(), ProbeKey(7)).unwrap();
            sh(&format!("! nft list ruleset | grep {TABLE} && ! ip link | grep {DEVICE}"));
        });
    }
}
