//! Decides whether jobs inherit the node's firewall, and keeps the path of their [probes](host::firewall) in place.

use std::hash::{BuildHasher, RandomState};
use std::str::FromStr;

use host::firewall::{Filtering, ProbeKey};
use node_net::inheritance::{NodeRules, ProbePath};
use node_net::node_settings::Firewall;

/// How a node's firewall applies to its jobs: the values of `--firewall`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirewallMode {
    Inherit,
    Bypass,
    Respect,
}

impl FirewallMode {
    /// How the node forwards jobs' packets in this mode, or with the cluster's default.
    pub fn forwarding(mode: Option<FirewallMode>) -> Firewall {
        if mode == Some(FirewallMode::Respect) { Firewall::Respect } else { Firewall::Bypass }
    }
}

impl FromStr for FirewallMode {
    type Err = String;

    fn from_str(text: &str) -> Result<FirewallMode, String> {
        match text {
            "inherit" => Ok(FirewallMode::Inherit),
            "bypass" => Ok(FirewallMode::Bypass),
            "respect" => Ok(FirewallMode::Respect),
            _ => Err(format!("{text:?} is not inherit, bypass or respect")),
        }
    }
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct InheritedFirewall {
    /// The node's own setting, which overrides the cluster's.
    mode: Option<FirewallMode>,
    /// The rules as last read, while jobs inherit them.
    rules: Option<NodeRules>,
    /// The rules that the path serves. It outlasts them, because a shim that still probes would take its absence for a drop.
    served: NodeRules,
    path: ProbePath,
}

impl InheritedFirewall {
    pub(super) fn new(mode: Option<FirewallMode>) -> InheritedFirewall {
        InheritedFirewall { mode, rules: None, served: NodeRules::default(), path: ProbePath::default() }
    }

    /// Follows the node's rules, and returns their description for the shims. `key` is set while jobs inherit them, and
    /// the caller saves it. So it stands in for `cluster_default` until the store has been read.
    pub(super) fn apply(&mut self, key: &mut Option<ProbeKey>, cluster_default: Option<bool>) -> Filtering {
        let inherits = self.mode.map(|mode| mode == FirewallMode::Inherit).or(cluster_default);
        if !inherits.unwrap_or(key.is_some()) {
            self.remove(key);
            return Filtering::default();
        }
        let key = *key.get_or_insert_with(|| ProbeKey(RandomState::new().hash_one(())));
        match NodeRules::read() {
            Ok(rules) => self.rules = Some(rules),
            Err(error) => tracing::warn!(%error, "can't read the node's firewall"),
        }
        let rules = *self.rules.get_or_insert_default();
        self.served = rules.with_directions_of(self.served);
        if let Err(error) = self.path.apply(self.served, key) {
            tracing::warn!(%error, "can't prepare the firewall probes; jobs admit only nodes, jobs and --allow clients");
        }
        rules.filtering(key)
    }

    /// Whether the node has other kinds of rules than at the last [`InheritedFirewall::apply`].
    pub(super) fn is_outdated(&self) -> bool {
        self.rules.is_some_and(|known| NodeRules::read().is_ok_and(|rules| rules != known))
    }

    /// Undoes [`InheritedFirewall::apply`].
    pub(super) fn remove(&mut self, key: &mut Option<ProbeKey>) {
        (self.rules, self.served) = (None, NodeRules::default());
        if let Some(Err(error)) = key.take().map(|key| self.path.apply(NodeRules::default(), key)) {
            tracing::warn!(%error, "can't remove the table and the interface of the firewall probes");
        }
    }
}
