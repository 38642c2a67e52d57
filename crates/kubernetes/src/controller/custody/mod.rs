//! Keeps claims and the store from being lost with their nodes.
//!
//! Each pass reads where they are, and takes the steps of the [`plan`] for the nodes and those of [`claim`] for the claims.

mod claim;
mod plan;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use api::{IdleRequest, NodeView, VolumeRequest, request};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::runtime::events::Recorder;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::task::JoinHandle;

use self::claim::{Claim, State};
use self::plan::{Guard, Site, Step};
use super::guards::{self, Guards};
use super::metrics::METRICS;
use super::objects::{self, Error, describe};
use super::{nodes, pods};
use crate::mirror::Mirror;
use crate::{CSI_DRIVER, NODE_LABEL};

pub(crate) use self::claim::NODE_ANNOTATION;

/// The shortest and the longest time between two passes.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(10);
/// An open node counts as being drained for this long after an attempt to evict its guard.
const EVICTION_VALIDITY: SignedDuration = SignedDuration::from_secs(30);
/// How many claims may leave one node at the same time.
const MOVES_PER_NODE: usize = 2;

struct Custodian {
    kube: kube::Client,
    daemon: api::Client,
    recorder: Recorder,
    guards: Guards,
    nodes: Store<Node>,
    volumes: Store<PersistentVolume>,
    claims: Store<PersistentVolumeClaim>,
    /// The running moves, by the volume's ID. A daemon completes one without its client.
    moves: HashMap<String, JoinHandle<()>>,
}

/// Makes passes until it is dropped.
pub async fn run(kube: kube::Client, daemon: api::Client) -> anyhow::Result<()> {
    let mut mirror = Mirror::new(kube.clone());
    let mut custodian = Custodian {
        recorder: objects::recorder(&kube),
        guards: Guards::new(&kube),
        nodes: mirror.watch(NODE_LABEL, |node: &mut Node| node.status = None).await?,
        volumes: mirror.watch("", |_| {}).await?,
        claims: mirror.watch("", claim::trim).await?,
        moves: HashMap::new(),
        kube,
        daemon,
    };
    // A pod that starts or migrates may have moved a claim.
    for label in [pods::CLASS_LABEL, guards::LABEL] {
        mirror
            .watch(label, |pod: &mut Pod| (pod.spec, pod.status, pod.metadata.annotations) = (None, None, None))
            .await?;
    }
    loop {
        let begun = Instant::now();
        if let Err(error) = custodian.pass().await {
            METRICS.failures.with_label_values(&["Node"]).inc();
            tracing::warn!(%error, "can't guard the nodes' claims");
        }
        // A pass asks every node for its copies.
        tokio::time::sleep(begun.elapsed().clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
        let _ = tokio::time::timeout(INTERVAL_MAX - INTERVAL_MIN, mirror.changed()).await;
    }
}

impl Custodian {
    async fn pass(&mut self) -> Result<(), Error> {
        self.moves.retain(|_, task| !task.is_finished());
        let mut guards = BTreeMap::new();
        for guard in self.guards.list().await? {
            match pods::node(&guard).filter(|node| !pods::has_ended(&guard) && !guards.contains_key(*node)) {
                Some(node) => drop(guards.insert(node.to_owned(), guard)),
                None => objects::delete(&self.guards.pods, &guard).await?,
            }
        }
        let (members, claims) = (self.daemon.call(&request::Nodes::new()).await?.nodes, self.claims().await?);
        let mut sites = Vec::from_iter(members.iter().map(|it| self.site(it, guards.get(&it.name), &claims)));
        for at in 0..sites.len() {
            let (site, step) = (&sites[at], sites[at].next_step(&sites));
            if let Err(error) = self.take(step, site, guards.get(&site.name), &sites, &claims).await {
                tracing::warn!(node = site.name, %error, "can't update the node's guard");
            }
            if step == Some(Step::DeleteGuard) {
                sites[at].guard = Guard::Absent;
            }
        }
        for state in [State::Single, State::Protected, State::Lost] {
            let count = claims.iter().filter(|claim| claim.state(&members) == state).count();
            METRICS.claims.with_label_values(&[format!("{state:?}")]).set(count.try_into().unwrap_or(i64::MAX));
        }
        for claim in &claims {
            if let Err(error) = claim.attend(&self.kube, &self.daemon, &self.recorder, &members).await {
                tracing::warn!(volume = claim.volume.name, %error, "can't update the volume's claim");
            }
        }
        Ok(())
    }

    async fn claims(&self) -> Result<Vec<Claim>, Error> {
        let handle = |it: &PersistentVolume| {
            it.spec.as_ref()?.csi.as_ref().filter(|it| it.driver == CSI_DRIVER).map(|it| it.volume_handle.clone())
        };
        let mut stored =
            BTreeMap::from_iter(self.volumes.state().into_iter().filter_map(|it| Some((handle(&it)?, it))));
        if stored.is_empty() {
            return Ok(Vec::new());
        }
        let volumes = self.daemon.call(&request::Volumes::new(VolumeRequest::List { volume: None })).await?.volumes;
        Ok(volumes.into_iter().filter_map(|it| Some(Claim::new(stored.remove(&it.name)?, it, &self.claims))).collect())
    }

    fn site(&self, member: &NodeView, guard: Option<&Pod>, claims: &[Claim]) -> Site {
        let node = self.nodes.get(&ObjectRef::new(&member.name));
        let is_open = node.as_deref().is_some_and(nodes::is_open);
        let guard = match guard.map(guards::evicted_at) {
            None => Guard::Absent,
            Some(Some(at)) if !is_open || Timestamp::now().duration_since(at) < EVICTION_VALIDITY => Guard::Evicted,
            Some(_) => Guard::Standing,
        };
        let (name, claims) = (member.name.clone(), claims.iter().filter(|it| it.volume.node == member.name).count());
        Site { name, is_open, is_alive: member.alive && node.is_some(), has_store: member.directory, claims, guard }
    }

    async fn take(
        &mut self,
        step: Option<Step>,
        site: &Site,
        guard: Option<&Pod>,
        all: &[Site],
        claims: &[Claim],
    ) -> kube::Result<()> {
        let mut targets = Vec::from_iter(all.iter().filter(|it| it.is_target()));
        targets.sort_by_key(|it| it.claims);
        let targets = Vec::from_iter(targets.into_iter().map(|it| it.name.clone()));
        match (step, guard) {
            (Some(Step::CreateGuard), _) => self.guards.create(&site.name, !site.is_open).await,
            (_, None) => Ok(()),
            (None, Some(guard)) => self.guards.unmark(guard).await,
            (Some(Step::DeleteGuard), Some(guard)) => objects::delete(&self.guards.pods, guard).await,
            (Some(Step::MoveClaims), Some(guard)) => {
                let own = Vec::from_iter(claims.iter().filter(|claim| claim.volume.node == site.name));
                let cause = self.move_claims(&own, targets);
                self.guards.explain(guard, &cause).await
            }
            (Some(Step::MoveReplica), Some(guard)) => {
                let request = request::Idle::new(IdleRequest::MoveReplica { from: site.name.clone(), to: targets });
                let progress = match self.daemon.call(&request).await {
                    Ok(_) => "its replica is moving".to_owned(),
                    Err(error) => format!("{}; add or uncordon a node", describe(&error)),
                };
                self.guards.explain(guard, &format!("is needed for the quorum of migd's store: {progress}")).await
            }
        }
    }

    /// Begins to move those of a node's claims that no pod uses. Returns what the node's guard waits for.
    fn move_claims(&mut self, own: &[&Claim], targets: Vec<String>) -> String {
        let names = Vec::from_iter(own.iter().take(3).map(ToString::to_string)).join(", ");
        if targets.is_empty() {
            return format!("has {names}, and no node can take claims; add or uncordon one");
        }
        let (moving, waiting): (Vec<&Claim>, _) = own.iter().partition(|it| self.moves.contains_key(&it.volume.id));
        let idle = waiting.into_iter().filter(|claim| claim.volume.job.is_none());
        for claim in idle.take(MOVES_PER_NODE.saturating_sub(moving.len())) {
            let work = claim.clone().evacuate(self.daemon.clone(), self.recorder.clone(), targets.clone());
            self.moves.insert(claim.volume.id.clone(), tokio::spawn(work));
        }
        format!("still has the data of {} claims, such as {names}; their events show the progress", own.len())
    }
}
