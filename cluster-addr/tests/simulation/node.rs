//! A simulated daemon. Its jobs exist only as entries in the [`World`](crate::simulation::world::World).

use std::sync::Arc;
use std::time::Duration;

use cluster_addr::cluster::Clock;
use cluster_addr::{AddressChoice, Cluster, JobId, JobRecord, NewJob, NodeRecord, Transfer};

use super::world::{Shared, StoreConnection, World, lock, sleep};

/// Above this number of jobs, a node releases one instead of creating one.
const JOBS_MAX: usize = 150;
const RETRY: Duration = Duration::from_millis(500);

/// Runs one incarnation of a daemon, until it crashes or the simulation finishes.
pub async fn run_daemon(world: Shared, node: usize) {
    let name = format!("n{node}");
    let (connection, cluster) = loop {
        let connection = Arc::new(StoreConnection { world: Arc::clone(&world), node });
        let record = NodeRecord { name: name.clone(), peer: ([10, 99, 0, 1], 7070).into(), hops: vec![] };
        // Each incarnation's clock has an arbitrary origin.
        let began = lock(&world).now;
        let offset = Duration::from_secs(lock(&world).rng.below(1 << 30));
        let clock: Clock = {
            let world = Arc::clone(&world);
            Arc::new(move || lock(&world).now.saturating_sub(began) + offset)
        };
        match Cluster::open_with_clock(connection.clone(), record, clock).await {
            Ok(cluster) => break (connection, cluster),
            Err(_) => sleep(&world, node, RETRY).await,
        }
    };
    let me = Node { world, node, name, connection, cluster };
    me.settle().await;
    while !lock(&me.world).is_over() {
        let pause = lock(&me.world).rng.millis(0, 8000);
        sleep(&me.world, node, pause).await;
        me.act().await;
    }
    // Keep running until all nodes have resolved their unconfirmed writes.
    for _ in 0..4 {
        sleep(&me.world, node, Duration::from_secs(60)).await;
        let _ = me.cluster.maintain().await;
        me.settle().await;
    }
}

struct Node {
    world: Shared,
    node: usize,
    name: String,
    connection: Arc<StoreConnection>,
    cluster: Cluster,
}

impl Node {
    async fn pause(&self) {
        sleep(&self.world, self.node, RETRY).await;
    }

    /// Reconciles the jobs that run on this node with those that the store assigns to it.
    async fn settle(&self) {
        let records = loop {
            match self.connection.owned(&self.name).await {
                Ok(records) => break records,
                Err(_) => self.pause().await,
            }
        };
        for record in records {
            let adopt = {
                let mut world = lock(&self.world);
                let known = world.running.get(&record.id).map(|(at, known)| (at, known.owner.epoch));
                match known {
                    Some((at, _)) if at == self.node => continue,
                    // The job was paused during its migration, and this node now owns it.
                    Some((_, epoch)) if epoch < record.owner.epoch => {
                        world.move_to(self.node, record.clone());
                        true
                    }
                    Some(_) => true,
                    None => false,
                }
            };
            if !adopt {
                self.release(&record).await;
            }
        }
    }

    async fn act(&self) {
        let (jobs, choice) = {
            let mut world = lock(&self.world);
            (world.running.count(self.node), world.rng.below(100))
        };
        match choice {
            0..4 => drop(self.cluster.maintain().await),
            4..12 => self.fetch().await,
            12..55 if jobs < JOBS_MAX => self.take().await,
            _ => {
                let chosen = {
                    let World { running, rng, .. } = &mut *lock(&self.world);
                    running.any_of(self.node, rng)
                };
                match chosen {
                    Some(record) => {
                        lock(&self.world).end(&record.id);
                        self.release(&record).await;
                    }
                    None => self.take().await,
                }
            }
        }
    }

    async fn take(&self) {
        let id = {
            let mut world = lock(&self.world);
            let mut entropy = [0; 12];
            entropy[..8].copy_from_slice(&world.rng.next().to_le_bytes());
            entropy[8..].copy_from_slice(&world.rng.next().to_le_bytes()[..4]);
            JobId::from_entropy(entropy)
        };
        let name = format!("j-{id}");
        let job = NewJob { id, name, command: vec![], started_ms: 0, wanted: AddressChoice::Any };
        if let Ok(record) = self.cluster.create_job(job).await {
            lock(&self.world).begin(self.node, record);
        }
    }

    /// Takes over a job from another node, like the commit of a migration.
    async fn fetch(&self) {
        let chosen = {
            let World { running, rng, .. } = &mut *lock(&self.world);
            running.any_of_others(self.node, rng)
        };
        let Some(record) = chosen else { return };
        loop {
            let response = self.cluster.transfer(&record.id, &record.owner, &self.name, None, Some(&*record)).await;
            let owner = match response {
                Ok(Transfer::Won(owner)) => owner,
                // An earlier attempt succeeded.
                Ok(Transfer::Lost(Some(owner))) if owner.node == self.name && owner.epoch == record.owner.epoch + 1 => {
                    owner
                }
                Ok(Transfer::Lost(_)) => return,
                Err(_) => {
                    self.pause().await;
                    continue;
                }
            };
            let mut world = lock(&self.world);
            let there = world.running.get(&record.id).map(|(_, there)| there.owner.epoch);
            match there {
                Some(epoch) if epoch < owner.epoch => {
                    world.move_to(self.node, JobRecord { owner, ..JobRecord::clone(&record) });
                }
                // The job exited on the source first, or was already reconciled.
                _ => {}
            }
            return;
        }
    }

    async fn release(&self, record: &JobRecord) {
        while self.cluster.release(record).await.is_err() {
            self.pause().await;
        }
    }
}
