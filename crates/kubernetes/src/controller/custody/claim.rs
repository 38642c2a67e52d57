//! One claim's data: reports where it is, moves it off a node, and replaces it by a copy when its node is lost.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use api::{CopyStatus, CopyView, IdleRequest, NodeView, VolumeView, request, unix_ms};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::jiff::Timestamp;
use kube::runtime::events::{EventType, Recorder};
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use crate::controller::claims::ALLOW_STALE;
use crate::controller::objects::{self, describe};

/// A claim's annotation with the node that has its data.
pub const NODE_ANNOTATION: &str = "migd.internal/node";
/// The node with its newest other copy, and the time of that copy's data.
const COPY_NODE_ANNOTATION: &str = "migd.internal/copy-node";
const COPY_TIME_ANNOTATION: &str = "migd.internal/copy-time";
/// The user's consent to continue with the copy of this time.
const ACCEPT_ANNOTATION: &str = "migd.internal/accept-copy";
/// The pause after a claim could move to no node.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// A volume of migd's driver.
#[derive(Clone)]
pub struct Claim {
    pub volume: VolumeView,
    stored: Arc<PersistentVolume>,
    /// A retained volume may have none.
    object: Option<Arc<PersistentVolumeClaim>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// No copy is being refreshed.
    Single,
    Protected,
    Lost,
}

/// Drops what the cache needn't keep.
pub fn trim(claim: &mut PersistentVolumeClaim) {
    (claim.spec, claim.status) = (None, None);
    let keys = [NODE_ANNOTATION, COPY_NODE_ANNOTATION, COPY_TIME_ANNOTATION, ACCEPT_ANNOTATION];
    claim.annotations_mut().retain(|key, _| keys.contains(&key.as_str()));
}

impl Claim {
    pub fn new(stored: Arc<PersistentVolume>, volume: VolumeView, claims: &Store<PersistentVolumeClaim>) -> Claim {
        let object = stored.spec.as_ref().and_then(|spec| {
            let bound = spec.claim_ref.as_ref()?;
            let found = claims.get(&ObjectRef::new(bound.name.as_ref()?).within(bound.namespace.as_ref()?));
            found.filter(|claim| claim.uid() == bound.uid)
        });
        Claim { volume, stored, object }
    }

    pub fn state(&self, members: &[NodeView]) -> State {
        match self.newest_copy() {
            _ if members.iter().all(|member| member.name != self.volume.node) => State::Lost,
            Some((copy, _)) if copy.standby => State::Protected,
            _ => State::Single,
        }
    }

    /// Recovers a lost volume if that is allowed, and updates the claim's annotations.
    pub async fn attend(
        &self,
        kube: &kube::Client,
        daemon: &api::Client,
        recorder: &Recorder,
        members: &[NodeView],
    ) -> kube::Result<()> {
        if self.state(members) == State::Lost {
            match self.recover(daemon).await {
                Ok(note) => self.report(recorder, EventType::Warning, "Recovered", note).await,
                Err(note) => self.report(recorder, EventType::Warning, "Lost", note).await,
            }
        }
        if let Some((to, bytes)) = self.volume.copies.iter().find_map(|copy| copy.sending.as_ref()) {
            // Equal notes become one event, so there is a new one for each twentieth of the claim.
            let step_mb = (self.volume.size_bytes.unwrap_or(0) / 20).div_ceil(1 << 20).max(1);
            let (from, sent_mb) = (&self.volume.node, (bytes >> 20) / step_mb * step_mb);
            let note = format!("copying the data from node {from} to node {to}: {sent_mb} MB are sent");
            self.report(recorder, EventType::Normal, "Copying", note).await;
        }
        let Some(claim) = self.object.as_deref() else { return Ok(()) };
        let (node, time) = self.newest_copy().map(|(copy, since_ms)| (copy.node.clone(), time(since_ms))).unzip();
        let wanted = [
            (NODE_ANNOTATION, Some(self.volume.node.clone())),
            (COPY_NODE_ANNOTATION, node),
            (COPY_TIME_ANNOTATION, time),
        ];
        if wanted.iter().all(|(key, value)| claim.annotations().get(*key) == value.as_ref()) {
            return Ok(());
        }
        let patch = json!({ "metadata": { "annotations": Value::from_iter(wanted) } });
        objects::patch(&objects::beside(kube, claim), claim, patch).await
    }

    /// Moves an unused volume to the first of the `targets` that takes it.
    pub async fn evacuate(self, daemon: api::Client, recorder: Recorder, mut targets: Vec<String>) {
        // The node with the other copy comes last, so that two copies remain.
        targets.sort_by_key(|name| self.newest_copy().is_some_and(|(copy, _)| copy.node == *name));
        for to in targets {
            let route = format!("from node {} to node {to}", self.volume.node);
            self.report(&recorder, EventType::Normal, "Moving", format!("copying the data {route}")).await;
            match daemon.call(&request::Idle::new(IdleRequest::MoveVolume { id: self.volume.id.clone(), to })).await {
                Ok(_) => return self.report(&recorder, EventType::Normal, "Moved", format!("moved {route}")).await,
                Err(error) => {
                    let note = format!("can't copy the data {route}: {}", describe(&error));
                    self.report(&recorder, EventType::Warning, "MoveFailed", note).await;
                }
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }

    /// Both results are the text of an event.
    async fn recover(&self, daemon: &api::Client) -> Result<String, String> {
        let loss = format!("the data was lost with node {}", self.volume.node);
        let Some((copy, since_ms)) = self.newest_copy() else {
            return Err(format!(
                "{loss}, and no node that responds has a copy; to discard it: kubectl delete {}",
                self.selector()
            ));
        };
        let (on, time) = (&copy.node, time(since_ms));
        let attributes = self.stored.spec.as_ref().and_then(|spec| spec.csi.as_ref()?.volume_attributes.as_ref());
        let allowed = attributes.and_then(|all| humantime::parse_duration(all.get(ALLOW_STALE)?).ok());
        let annotations = self.object.as_ref().map_or(self.stored.annotations(), |claim| claim.annotations());
        let is_recent = allowed.is_some_and(|age| Duration::from_millis(unix_ms().saturating_sub(since_ms)) <= age);
        if !is_recent && annotations.get(ACCEPT_ANNOTATION) != Some(&time) {
            return Err(format!(
                "{loss}; to continue with the copy on node {on} and lose all writes since {time}: kubectl annotate \
                 --overwrite {} {ACCEPT_ANNOTATION}={time}",
                self.selector()
            ));
        }
        let request =
            IdleRequest::RecoverVolume { id: self.volume.id.clone(), on: on.clone(), allow_stale_ms: u64::MAX };
        match daemon.call(&request::Idle::new(request)).await {
            Ok(_) => {
                Ok(format!("{loss}; the claim continues with the copy on node {on}, which has the data of {time}"))
            }
            Err(error) => Err(format!("{loss}, and the copy on node {on} can't replace it yet: {error}")),
        }
    }

    fn newest_copy(&self) -> Option<(&CopyView, u64)> {
        let stale = self.volume.copies.iter().filter(|copy| copy.state == CopyStatus::Stale);
        stale.filter_map(|copy| Some((copy, copy.since_ms?))).max_by_key(|(_, since_ms)| *since_ms)
    }

    /// The arguments with which kubectl finds it.
    fn selector(&self) -> String {
        match &self.object {
            Some(claim) => format!("-n {} pvc {}", claim.namespace().unwrap_or_default(), claim.name_any()),
            None => format!("pv {}", self.stored.name_any()),
        }
    }

    async fn report(&self, recorder: &Recorder, kind: EventType, reason: &str, note: String) {
        let regarding = self.object.as_ref().map_or_else(|| self.stored.object_ref(&()), |claim| claim.object_ref(&()));
        objects::report(recorder, &regarding, kind, reason, note).await;
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.object {
            Some(claim) => write!(f, "{}/{}", claim.namespace().unwrap_or_default(), claim.name_any()),
            None => write!(f, "{}", self.stored.name_any()),
        }
    }
}

fn time(unix_ms: u64) -> String {
    Timestamp::from_second((unix_ms / 1000).cast_signed()).unwrap_or_default().to_string()
}
