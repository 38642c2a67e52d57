//! Failures of jobs, nodes and the store, and their repair. Those of single effects are in `effects`.

use super::job::{Exit, JobId, NodeId, Phase, Shim};
use super::store::{NODES, Owner, Store, Transaction};
use super::world::{Node, World};

#[derive(Debug, Clone, Copy)]
pub enum Mishap {
    JobExit,
    DaemonCrash,
    PowerCut,
    FullDisk,
    Partition,
    StoreOutage,
    /// A power cut, and `migd node forget`.
    NodeLoss,
    /// A power cut, a partition or a daemon's crash that outlasts the leases of the node's jobs.
    LongOutage,
    /// `migd cluster backup` or `restore`.
    StoreLoss,
}

impl World {
    pub fn choose_failures(&mut self) -> Vec<Mishap> {
        use Mishap::*;
        let all = [DaemonCrash, PowerCut, FullDisk, Partition, StoreOutage, NodeLoss, LongOutage, StoreLoss];
        all.into_iter().filter(|_| self.chance(45)).chain([JobExit]).collect()
    }

    pub fn inject_one_of(&mut self, mishaps: &[Mishap]) {
        let (mishap, node) = (self.pick(mishaps), self.rng.usize(..NODES));
        trace!(self, "node {node}: {mishap:?}");
        match mishap {
            Mishap::JobExit => {
                let place = self.rng.choice(self.jobs()).map(|job| (job, node));
                let exit = self.pick(&[Exit::Success, Exit::Failure, Exit::Lost]);
                if let Some(place) = place.filter(|place| self[*place].shim.is_some_and(Shim::runs)) {
                    self.end_run(place, exit);
                }
            }
            Mishap::DaemonCrash => self.kill_daemon(node),
            Mishap::PowerCut => self.cut_power(node),
            Mishap::FullDisk => self.nodes[node].is_disk_full = true,
            Mishap::Partition => self.nodes[node].is_disconnected = true,
            Mishap::StoreOutage => self.nodes.iter_mut().for_each(|node| node.is_disconnected = true),
            Mishap::NodeLoss => {
                if let Some(other) = (0..NODES).find(|other| *other != node && self.is_online(*other)) {
                    self.cut_power(node);
                    // No request is under way for as long as it takes to declare a node lost.
                    self.delayed.clear();
                    self.forget(node);
                    if self.volume.is_some() && self.chance(40) {
                        trace!(self, "node {node} has lost its copies");
                        (self.volume().copies[node], self.volume().kept[node]) = Default::default();
                    }
                    self.fail_over(other);
                }
            }
            Mishap::LongOutage => self.outlast_leases(node),
            Mishap::StoreLoss if self.chance(50) => self.backup = self.store.clone(),
            Mishap::StoreLoss => self.restore(),
        }
        if self.nodes[node].is_daemon_down && self.chance(40) {
            self.start_daemon(node);
        }
    }

    pub fn repair_one(&mut self) {
        let node = self.rng.usize(..NODES);
        if self.chance(30) {
            (0..NODES).for_each(|node| self.repair(node))
        } else {
            self.repair(node)
        }
        self.fail_over(node);
    }

    /// Repairs everything, except that a forgotten node may stay away.
    pub fn end_failures(&mut self) {
        trace!(self, "the failures end");
        self.flakiness = 0;
        for node in 0..NODES {
            if self.store.members[node].is_some() || self.chance(50) {
                self.repair(node);
            }
        }
    }

    pub fn cut_power(&mut self, node: NodeId) {
        trace!(self, "node {node} is off");
        self.kill_daemon(node);
        for slot in self.slots.iter_mut().map(|slots| &mut slots[node]) {
            (slot.shim, slot.directory) = (None, slot.synced);
        }
    }

    /// The witnesses' declarations may arrive after the node has returned. `lease.rs` simulates what precedes them.
    fn outlast_leases(&mut self, node: NodeId) {
        let is_leased = |job: &JobId| {
            let (records, shim) = (self.store.jobs[*job], self[(*job, node)].shim);
            let has_begun = |shim: &Shim| shim.runs() || shim.phase == Phase::Paused;
            records.manifest.is_some_and(|manifest| manifest.definition.fails_over)
                && shim.filter(has_begun).is_some_and(|shim| records.claim == Some(Owner { node, epoch: shim.epoch }))
        };
        let leased = Vec::from_iter(self.jobs().filter(is_leased));
        match self.rng.u8(..3) {
            0 => self.cut_power(node),
            1 => self.kill_daemon(node),
            _ => self.nodes[node].is_disconnected = true,
        }
        for job in leased {
            if self[(job, node)].shim.is_some() {
                self.end_run((job, node), Exit::Lost);
            }
            self.excuse_for_loss((job, node));
            let (restore, before) = (self.store.restore, self.store.jobs[job]);
            let loss = Transaction {
                job,
                restore,
                before,
                after: before.given_up(true, self.now_ms),
                guard: None,
                volume: None,
            };
            let at_ms = self.now_ms + self.pick(&[0, 0, 200, 5000]);
            self.delayed.push((at_ms, loss));
        }
    }

    fn kill_daemon(&mut self, node: NodeId) {
        self.nodes[node].is_daemon_down = true;
        self.has_stray_write |= !self.delayed.is_empty();
        self.close_transfers(node);
        self.handovers.retain(|((_, source), _)| *source != node);
        self.slots.iter_mut().for_each(|slots| slots[node].driver = None);
        self.transfers.iter_mut().for_each(|transfer| transfer.is_reserved &= transfer.source.1 != node);
    }

    fn start_daemon(&mut self, node: NodeId) {
        trace!(self, "node {node} starts its daemon");
        self.nodes[node].is_daemon_down = false;
        if self.store.members[node].is_none() {
            // No request is under way for as long as it takes to admit the node again.
            self.delayed.clear();
            self.store.members[node] = Some(0);
        }
        self.jobs().for_each(|job| self.adopt((job, node)));
        self.request_sweep(node);
    }

    fn repair(&mut self, node: NodeId) {
        let Node { is_daemon_down, is_disconnected, sweep_at_ms, .. } = self.nodes[node];
        self.nodes[node] = Node { sweep_at_ms, ..Node::default() };
        if is_daemon_down {
            self.start_daemon(node);
        } else if is_disconnected {
            trace!(self, "node {node} reconnects");
            self.request_sweep(node);
        }
    }

    fn restore(&mut self) {
        self.now_ms += 1;
        trace!(self, "the store is restored: {:?}", &self.backup.jobs[self.jobs()]);
        self.excuse_for_restore();
        let former = self.store.members;
        self.store = Store { restore: self.now_ms, ..self.backup.clone() };
        self.store.jobs.iter_mut().for_each(|records| records.restarts &= !records.is_lost());
        for node in (0..NODES).filter(|node| former[*node].is_some()) {
            self.store.members[node].get_or_insert(0);
            self.request_sweep(node);
        }
    }
}
