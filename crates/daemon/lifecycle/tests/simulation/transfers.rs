//! Live migration and relocation, from the moment at which the source has reserved the job.
//!
//! The shims' protocol has its own simulation in `handoff`. Here it is reduced to its transactions and its events.

use lifecycle::{Event, Machine, Transit};

use super::job::{Directory, JobId, NodeId, Phase, Shim};
use super::store::{Owner, Records};
use super::world::{Place, World};

pub struct Transfer {
    pub id: u64,
    pub source: Place,
    pub target: Place,
    pub due_ms: u64,
    /// Whether the daemon that has reserved the job still waits.
    pub is_reserved: bool,
    offer: Directory,
    restore: u64,
    stage: Stage,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    Offered,
    Accepted,
    Copying,
    /// The target asks for the claim, and the source may fence it.
    Paused,
    Committed,
    /// The job runs on the target.
    Resumed,
    /// The job stays on the source, under this epoch.
    Aborted(u64),
    Over,
}

impl World {
    pub fn begin_transfer(&mut self, source: Place, transit: Transit) {
        let target = (source.0, (source.1 + self.rng.usize(1..self.nodes.len())) % self.nodes.len());
        let machine = &self.driver(source).machine;
        let (state, definition) = (machine.state().offered(transit), *machine.definition());
        let offer = Directory { state, definition, exit: machine.exit().copied() };
        let (restore, stage) = (self.store.restore, Stage::Offered);
        self.transfer_count += 1;
        let id = self.transfer_count;
        self.transfers.push(Transfer { id, source, target, due_ms: 0, is_reserved: true, offer, restore, stage });
    }

    pub fn step_transfer(&mut self, index: usize) {
        let mut transfer = self.transfers.swap_remove(index);
        trace!(self, "{:?} to {:?}: {:?}", transfer.source, transfer.target, transfer.stage);
        let next = self.advance(&transfer);
        match transfer.stage {
            Stage::Offered | Stage::Over => {}
            Stage::Resumed => self.end_migration(&transfer, Some(true)),
            _ if matches!(next, Some(Stage::Over)) => self.end_migration(&transfer, Some(false)),
            _ if next.is_none() => self.end_migration(&transfer, None),
            _ => {}
        }
        // The source stops waiting when its shim dies, or the target doesn't respond.
        let is_abandoned = self[transfer.source].shim.is_none() && self.chance(30);
        if (next.is_none() || is_abandoned) && std::mem::take(&mut transfer.is_reserved) {
            self.notify(transfer.source, Event::Finished);
        }
        let due_ms = self.now_ms + self.pick(&[0, 0, 0, 0, 300]);
        self.transfers.extend(next.map(|stage| Transfer { stage, due_ms, ..transfer }));
    }

    fn advance(&mut self, transfer: &Transfer) -> Option<Stage> {
        let Transfer { source, target, offer, .. } = *transfer;
        let (job, epoch) = (source.0, offer.state.version.epoch);
        let [from, to] = [source, target].map(|it| self[it].shim.filter(|it| it.epoch == epoch).map(|it| it.phase));
        let has_claim = self.store.jobs[job].claim == Some(Owner { node: source.1, epoch });
        let is_receiving = to == Some(Phase::Receiving);
        Some(match transfer.stage {
            Stage::Offered if offer.state.transit == Some(Transit::Arriving) => {
                self.receive(transfer).then(|| self.adopt(target))?;
                Stage::Over
            }
            Stage::Offered => {
                (transfer.is_reserved && has_claim && self.receive(transfer)).then_some(())?;
                self.spawn_driver(target, Machine::resume(offer.state, offer.definition));
                self[target].shim = Some(Shim::new(Phase::Receiving, epoch));
                self.emit(target, Event::Migrating);
                Stage::Accepted
            }
            Stage::Accepted
                if transfer.is_reserved && from == Some(Phase::Running) && self.plan_migration(transfer) =>
            {
                self[source].shim.as_mut()?.phase = Phase::Sending;
                self.notify(source, Event::Migrating);
                Stage::Copying
            }
            Stage::Accepted => {
                self.dismiss(target, is_receiving);
                Stage::Over
            }
            Stage::Copying
                if from == Some(Phase::Sending)
                    && is_receiving
                    && !self[source].shim?.is_dying
                    && self.finish_migration(transfer) =>
            {
                self[source].shim.as_mut()?.phase = Phase::Paused;
                Stage::Paused
            }
            Stage::Copying => Stage::Aborted(epoch),
            Stage::Paused if !has_claim || transfer.restore != self.store.restore => Stage::Aborted(epoch),
            Stage::Paused if is_receiving && self.is_online(target.1) && self.chance(80) => {
                self.move_claim(job, target.1, epoch + 1);
                if self.volume.is_some() {
                    self.store.volume = Some(self.record_for(target));
                }
                Stage::Committed
            }
            Stage::Paused if from == Some(Phase::Paused) && self.is_online(source.1) => {
                self.move_claim(job, source.1, epoch + 1);
                Stage::Aborted(epoch + 1)
            }
            Stage::Paused => (is_receiving || from == Some(Phase::Paused)).then_some(Stage::Paused)?,
            Stage::Committed => {
                if is_receiving {
                    self.let_run(target, epoch + 1);
                }
                Stage::Resumed
            }
            Stage::Resumed => {
                self.dismiss(source, from == Some(Phase::Paused));
                Stage::Over
            }
            Stage::Aborted(epoch) => {
                self.dismiss(target, is_receiving);
                if matches!(from, Some(Phase::Sending | Phase::Paused)) {
                    self.let_run(source, epoch);
                }
                Stage::Over
            }
            Stage::Over => return None,
        })
    }

    /// Writes the job's directory on the target, unless that refuses.
    fn receive(&mut self, &Transfer { source, target, offer, .. }: &Transfer) -> bool {
        self.notify(target, Event::StoreChanged);
        let accepts = self.is_online(target.1) && !self.nodes[target.1].is_disk_full && self[target].driver.is_none();
        if accepts {
            // An earlier offer has lost its shim.
            let earlier =
                self.transfers.iter_mut().filter(|it| it.target == target && matches!(it.stage, Stage::Accepted));
            earlier.for_each(|it| it.stage = Stage::Over);
            (self[target].directory, self[target].synced) = (Some(offer), Some(offer));
            (self[target].started_ms, self[target].lineage) = (self[source].started_ms, self[source].lineage.clone());
        }
        accepts
    }

    fn move_claim(&mut self, job: JobId, node: NodeId, epoch: u64) {
        self.set_records(job, Records { claim: Some(Owner { node, epoch }), ..self.store.jobs[job] });
    }

    /// Ends the shim of the side that doesn't get the job.
    fn dismiss(&mut self, place: Place, is_alive: bool) {
        if is_alive {
            self[place].shim = None;
            self.emit(place, Event::Left);
        }
    }
}
