//! Decides which nodes need a [guard](crate::controller::guards), and when a drained one may lose it, without I/O.
//!
//! A closed node without a guard may be removed at any moment. Such nodes have no claim, and the store has a quorum
//! without all of them.

/// A node of both Kubernetes and migd.
#[derive(Debug, Clone)]
pub struct Site {
    pub name: String,
    /// See [`crate::controller::nodes::is_open`].
    pub is_open: bool,
    pub is_alive: bool,
    /// Whether it has the embedded store, or a replica that votes.
    pub has_store: bool,
    pub claims: usize,
    pub guard: Guard,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guard {
    Absent,
    Standing,
    Evicted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    CreateGuard,
    DeleteGuard,
    MoveClaims,
    MoveReplica,
}

impl Site {
    /// Whether it may get claims and replicas.
    pub fn is_target(&self) -> bool {
        self.is_open && self.is_alive && self.guard != Guard::Evicted
    }

    /// `all` includes this node, and the guards that earlier steps have deleted are absent there.
    pub fn next_step(&self, all: &[Site]) -> Option<Step> {
        let voters = || all.iter().filter(|site| site.has_store);
        // Another node takes an embedded store over from its backup.
        let votes = self.has_store && voters().count() > 1;
        let remaining = voters().filter(|it| it.name != self.name && it.is_alive && it.guard != Guard::Absent).count();
        match self.guard {
            Guard::Absent => (self.is_alive && (self.claims > 0 || votes && self.is_open)).then_some(Step::CreateGuard),
            Guard::Standing => (self.claims == 0 && !votes).then_some(Step::DeleteGuard),
            Guard::Evicted if self.claims > 0 => Some(Step::MoveClaims),
            Guard::Evicted if votes && 2 * remaining <= voters().count() => Some(Step::MoveReplica),
            Guard::Evicted => Some(Step::DeleteGuard),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes are drained and uncordoned at random, and the controller takes single steps in between.
    #[test]
    fn all_drained_nodes_can_be_removed_at_once() {
        for seed in 0..2000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let site = |(index, name): (usize, char)| {
                let (name, has_store, claims) = (name.into(), index < 3, rng.usize(..3));
                Site { name, is_open: true, is_alive: true, has_store, claims, guard: Guard::Standing }
            };
            let mut all = Vec::from_iter(('a'..='f').enumerate().map(site));
            for turn in 0..400 {
                let at = if turn < 200 { rng.usize(..all.len()) } else { turn % all.len() };
                let step = all[at].next_step(&all);
                if turn < 200 && step != Some(Step::CreateGuard) && rng.u8(..4) == 0 {
                    all[at].is_open ^= true;
                    if all[at].guard != Guard::Absent {
                        all[at].guard = if all[at].is_open { Guard::Standing } else { Guard::Evicted };
                    }
                } else {
                    take(step, &mut all, at);
                }
                let removable = all.iter().filter(|it| !it.is_open && it.guard == Guard::Absent);
                assert!(removable.clone().all(|it| it.claims == 0), "seed {seed}: {all:#?}");
                assert!(removable.filter(|it| it.has_store).count() <= 1, "seed {seed}: {all:#?}");
            }
            let has_room = all.iter().filter(|it| it.is_open).count() >= 2;
            assert!(!has_room || all.iter().all(|it| it.guard != Guard::Evicted), "seed {seed}: {all:#?}");
        }
    }

    fn take(step: Option<Step>, all: &mut [Site], at: usize) {
        let target = all.iter().position(|it| it.is_target() && (step == Some(Step::MoveClaims) || !it.has_store));
        match (step, target) {
            (Some(Step::CreateGuard), _) => all[at].guard = Guard::Standing,
            (Some(Step::DeleteGuard), _) => all[at].guard = Guard::Absent,
            (Some(Step::MoveClaims), Some(to)) => all[to].claims += std::mem::take(&mut all[at].claims),
            (Some(Step::MoveReplica), Some(to)) => all[to].has_store = std::mem::take(&mut all[at].has_store),
            _ => {}
        }
    }
}
