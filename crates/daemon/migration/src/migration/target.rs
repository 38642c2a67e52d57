//! The target's side of a migration: decides whether to accept a job, and starts the shim that receives it.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, JobDefinition, JobFile, JobSpec, Obstacle, Prevented, Reply, ShimRequest, StorageFile};
use balance::placement::Violation;
use cluster_addr::JobRecord;
use daemon_cluster::network::{gateway, paths};
use daemon_cluster::placement::admission;
use daemon_cluster::placement::ledger::AdmittedJob;
use daemon_jobs::recovery::{rollback, tombstones};
use daemon_jobs::run::driver::{Driver, shim};
use daemon_node::node::Node;
use daemon_node::node::description::Description;
use daemon_node::node::files::Saved;
use daemon_node::node::registry::{JobStatus, LocalJob, Phase};
use daemon_node::node::shim_link::{self, Link};
use daemon_node::obstacles::{Participants, Reason};
use daemon_node::peer::PeerStream;
use daemon_node::peer::protocol::placement::Applicant;
use daemon_node::peer::protocol::{self, Admission, Begun, MoveOffer, OfferResponse};
use daemon_node::task;
use daemon_node::task::boxed;
use daemon_storage::attach;
use lifecycle::{Durability, Event, State, Transit};

use super::context::MigrationContext;
use super::links::relay;
use crate::monitor::recorder;

/// How long to wait for the cleanup of the job's previous migration.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval of that wait.
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Checks whether this node would accept a job. `needs` is its encoded `checkpoint::Offer`.
///
/// # Errors
/// If `needs` can't be decoded.
#[boxed]
pub async fn admit(node: &Arc<MigrationContext>, offer: &MoveOffer, needs: Vec<u8>) -> Result<Admission, ApiError> {
    // A job that returns to its home node is accepted even if the node is drained: its sockets are already there.
    let is_home = offer.record.home.as_ref() == Some(&node.name);
    let refusal = if is_home { None } else { judge(node, offer).await.err() };
    let store_latency = if refusal.is_none() { store_latency(node).await } else { None };
    let refusal = match refusal {
        None if !is_home => admission::check(&node.placement, &applicant(offer)).await?.err().map(Reason::Constraint),
        refusal => refusal,
    };
    let avoided_by = match &refusal {
        Some(Reason::Constraint(Violation::AvoidedBy(other))) => Some(other.clone()),
        _ => None,
    };
    let (storage, job, target) = (offer.storage.clone(), offer.spec.name.clone(), node.name.clone());
    let found = tokio::task::spawn_blocking(move || match needs.as_slice() {
        // A shim can't build the offer of a job that has obstacles.
        [] => Ok(Default::default()),
        needs => checkpoint::Offer::from_bytes(needs).map(|needs| {
            (
                needs.mismatches(),
                (needs.rejected_sysctls(), needs.stopped_ns.is_some()),
                super::preflight::libraries::obstacle(&needs, &storage, &job, &target),
            )
        }),
    });
    let (mismatches, (sysctls, is_checkpoint), library) =
        found.await.map_err(ApiError::internal)?.map_err(ApiError::internal)?;
    let rejections = sysctls.iter().map(|sysctl| format!("node {} rejects the job's sysctl {sysctl}", node.name));
    // A checkpoint's sysctls can't be changed any more, so it is restored without them.
    let (notes, rejections): (Vec<_>, Vec<_>) = rejections.partition(|_| is_checkpoint);
    let remedy =
        "set it back to its default with `migd exec`, or give the target the kernel and modules of the job's node";
    let rejections =
        rejections.into_iter().map(|text| Obstacle::new("sysctl_rejected", text).remedy(Some(remedy.to_owned())));
    let refusal = refusal.into_iter().map(|reason| obstacle(node, offer, reason));
    Ok(Admission {
        notes: notes.into_iter().map(|text| format!("{text}, so it returns to its default")).collect(),
        obstacles: refusal.chain(library).chain(rejections).collect(),
        mismatches,
        avoided_by,
        store_latency,
        socket_memory_max: Some(api::sockets::memory_max(sys::proc::available_memory())),
    })
}

/// Times two requests to the cluster store. The faster one counts, because a request may have to connect first.
async fn store_latency(node: &Node) -> Option<Duration> {
    let (cluster, mut fastest) = (node.store.cluster().ok()?, Duration::MAX);
    for _ in 0..2 {
        let begun = tokio::time::Instant::now();
        cluster.drain_mark(&node.name).await.ok()?;
        fastest = fastest.min(begun.elapsed());
    }
    Some(fastest)
}

/// Starts a shim, accepts the offer, and hands the connection to the shim.
///
/// # Errors
/// If the stream or the shim fails. The source then sees the connection close.
#[boxed]
pub async fn take(node: &Arc<MigrationContext>, mut stream: PeerStream, offer: MoveOffer) -> std::io::Result<()> {
    let _arrival = node.jobs.begin_arrival();
    let epoch = offer.record.owner.epoch;
    let line = relay::connect(node, offer.relay_to.as_ref(), offer.spec.id, epoch).await;
    let prepared = match line {
        Ok(line) => prepare(node, &offer).await.map(|job| (job, line)),
        Err(error) => Err(Reason::Failed(error)),
    };
    let ((job, claim), line) = match prepared {
        Ok(prepared) => prepared,
        Err(reason) => {
            let obstacle = obstacle(node, &offer, reason);
            tracing::warn!(job = %offer.spec.id, source = offer.source.name, %obstacle, "refused to receive a job");
            let response = OfferResponse::Refused { reasons: vec![obstacle.to_string()], obstacles: vec![obstacle] };
            return protocol::write(&mut stream, &Reply::Ok(response)).await;
        }
    };
    let (arriving, context, former) = (Arc::clone(&job), Arc::clone(node), offer.record.clone());
    task::spawn(async move {
        // The node's load lacks the job until it runs.
        arriving.wait(Duration::MAX, |phase| !matches!(phase, Phase::Starting | Phase::Receiving)).await;
        drop(claim);
        if rollback::has_begun(&context.jobs, arriving.id(), epoch.saturating_add(1)) == Begun::Yes {
            tombstones::note_checkpoint_end(&context, &former).await;
        }
    });
    super::trail::write(&job, offer.trail.clone());
    tracing::info!(job = job.label(), source = offer.source.name, "receiving a job");
    if let Some(record) = offer.migration.filter(|record| record.source == offer.source.name) {
        recorder::receive(&node.monitor, &job, record);
    }
    protocol::write(&mut stream, &Reply::Ok(OfferResponse::Accepted)).await?;
    let links = std::iter::once(Link::of(&stream)?).chain(line).collect();
    drop(stream);
    let request = ShimRequest::Receive { source: offer.source };
    let mut shim = shim_link::request(&job.paths.socket(), request, links).await?;
    match shim.receive::<Reply<()>>().await? {
        Some(Reply::Ok(())) => Ok(()),
        Some(Reply::Error(error)) => Err(std::io::Error::other(error)),
        None => Err(std::io::ErrorKind::UnexpectedEof.into()),
    }
}

fn applicant(offer: &MoveOffer) -> Applicant {
    let constraints = offer.definition.as_ref().map(|definition| definition.constraints.clone()).unwrap_or_default();
    Applicant { name: offer.spec.name.clone(), constraints, ..Applicant::default() }
}

/// Starts the shim that receives the job. A job that returns to its home node needs no claim, because it has never left.
async fn prepare(
    node: &Arc<MigrationContext>,
    offer: &MoveOffer,
) -> Result<(Arc<LocalJob>, Option<AdmittedJob>), Reason> {
    if offer.record.id != offer.spec.id {
        let message = format!("the offer of job {} has the record of job {}", offer.spec.id, offer.record.id);
        return Err(Reason::Failed(ApiError::new(ErrorKind::Invalid, message)));
    }
    let mut storage = offer.storage.clone();
    let needed_devices = std::mem::take(&mut storage.needed_devices);
    attach::volumes_mut(&mut storage).for_each(|volume| *volume = volume.moved_to(&node.name));
    let mut definition = offer.definition.clone();
    definition.iter_mut().for_each(|definition| definition.set_storage(&storage));
    let state = arriving_state(node, offer);
    let deadline = tokio::time::Instant::now() + CLEANUP_TIMEOUT;
    while let Some(handle) = node.jobs.handle(offer.spec.id) {
        let former = node.jobs.get(offer.spec.id);
        if former.as_ref().is_some_and(|former| former.ended().is_some()) {
            // A checkpoint replaces the job that has exited since.
            handle.notify(if offer.record.is_in_file() { Event::Left } else { Event::StoreChanged });
        }
        match (former.as_ref().map_or(Leftover::Over, |it| leftover(&it.status(), &offer.record, &node.name)), former) {
            (Leftover::Home, Some(former)) => {
                let mounts = shim::prepare_mounts(&node.lifecycle, storage).await.map_err(Reason::Failed)?;
                handle.notify(Event::Returning(state));
                catch_up(&former, offer.spec.clone(), definition, mounts.file.clone()).await.map_err(Reason::Failed)?;
                shim::keep_attached(&former, mounts);
                return Ok((former, None));
            }
            (Leftover::Over, _) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(CLEANUP_POLL_INTERVAL).await
            }
            _ => return Err(Reason::Leftovers),
        }
    }
    judge(node, offer).await?;
    let claim = admission::claim(&node.placement, applicant(offer), false)
        .await
        .map_err(Reason::Failed)?
        .map_err(Reason::Constraint)?;
    gateway::ensure_synced(&node.network).await.map_err(Reason::Failed)?;
    let started = async {
        // Another node of this machine holds a volume's device for a moment while it trims its old copy.
        let deadline = tokio::time::Instant::now() + CLEANUP_TIMEOUT;
        let mounts = loop {
            let mounts = shim::prepare_mounts(&node.lifecycle, storage.clone()).await?;
            match mounts.require_devices(&needed_devices, &offer.spec.name, &node.name) {
                Ok(()) => break mounts,
                Err(error) if tokio::time::Instant::now() > deadline => return Err(error),
                Err(_) => drop(mounts),
            }
            tokio::time::sleep(CLEANUP_POLL_INTERVAL * 10).await;
        };
        let file = JobFile { receive: true, ..shim::job_file(&node.lifecycle, offer.spec.clone(), &offer.record)? };
        let description = Description::of(file, definition, mounts.file.clone());
        // The job still runs on its source, so waiting for the disk adds nothing to the downtime.
        let handle = Driver::receive(&node.lifecycle, Saved { state, description }, |_| Ok(())).await?;
        shim::start(&node.lifecycle, &handle, mounts, None).await.inspect_err(|_| handle.notify(Event::Left))
    };
    Ok((started.await.map_err(Reason::Failed)?, Some(claim)))
}

/// The state with which a job arrives. A checkpoint file has none.
fn arriving_state(node: &Node, offer: &MoveOffer) -> State {
    let mut state = offer.state.unwrap_or_else(|| {
        let mut state = State::default();
        (state.version.generation, state.version.starts) = (1, 1);
        (state.restarts, state.restore) = (offer.restarts, node.store.last_restore().at_ms());
        state
    });
    state.version.epoch = offer.record.owner.epoch;
    state.offered(Transit::Migration)
}

/// Applies to a job's home node the changes that were made to the job while it ran on other nodes.
async fn catch_up(
    job: &LocalJob,
    spec: JobSpec,
    definition: Option<JobDefinition>,
    storage: StorageFile,
) -> Result<(), ApiError> {
    job.shim().require_supported().await?;
    if spec.isolation.limits != job.spec().isolation.limits {
        job.shim().set_limits(spec.isolation.limits).await?;
    }
    let edit = |description: &mut Description| {
        description.definition = definition.map(Arc::new).or(description.definition.take());
        description.storage = Arc::new(storage);
        description.change_spec(|known| *known = spec);
    };
    job.handle.redefine(Durability::Disk, edit).await
}

/// Whether the node's state allows it to take a job.
async fn judge(node: &Arc<MigrationContext>, offer: &MoveOffer) -> Result<(), Reason> {
    node.members
        .refuse_if_drained()
        .await
        .map_err(|error| if error.kind == ErrorKind::Conflict { Reason::Drained } else { Reason::Failed(error) })?;
    let faulty = |error: ApiError| {
        Reason::Failed(ApiError { message: format!("node {}: {}", node.name, error.message), ..error })
    };
    node.refuse_if_faulty(Prevented::Run).map_err(faulty)?;
    node.machine.refuse_limits(&offer.spec.isolation.limits).map_err(faulty)?;
    let engine = offer.definition.as_ref().map(JobDefinition::tcp_engine).unwrap_or_default();
    let can_switch = !offer.record.is_in_file();
    node.check_tcp(engine).await.map_err(|cause| Reason::NoKernelTcp { cause, can_switch })?;
    // The source has checked only the path from this node.
    if let Some(finding) = paths::prove(&node.network, &offer.source.name).await {
        return Err(Reason::Fault(finding));
    }
    if let Some(exit) = &node.network.topology().exit
        && let Some(finding) = paths::confirm_tunnel(&node.network, &exit.name).await
    {
        return Err(Reason::Fault(finding));
    }
    if offer.relay_to.is_none() && node.machine.respects_firewall() {
        let machine = Arc::clone(&node.machine);
        let addresses: Vec<_> = offer.record.addresses().collect();
        let obstacles = move || addresses.into_iter().flat_map(|job| machine.obstacles(job)).collect::<Vec<_>>();
        let obstacles = tokio::task::spawn_blocking(obstacles).await.unwrap_or_default();
        if let Some(obstacle) = obstacles.into_iter().find(|obstacle| obstacle.breaks_connections) {
            return Err(Reason::Fault(obstacle.finding));
        }
    }
    Ok(())
}

fn obstacle(node: &Node, offer: &MoveOffer, reason: Reason) -> Obstacle {
    Participants { job: offer.spec.name.clone(), source: offer.source.name.clone(), target: node.name.clone() }
        .obstacle(reason)
}

/// The state that this node still has for a job that is offered to it.
#[derive(Debug, PartialEq, Eq)]
enum Leftover {
    /// This node holds the job's sockets, and their shim receives the processes.
    Home,
    /// State from an earlier migration, which a shim is still cleaning up.
    Over,
    /// The job appears to be running on this node.
    Present,
}

/// Classifies existing state. Only a job's owner offers it, in one migration at a time, so any state that the record
/// doesn't mention is left over from an earlier migration.
fn leftover(status: &JobStatus, record: &JobRecord, node: &str) -> Leftover {
    match status.phase {
        Phase::Home { .. } if record.home.as_deref() == Some(node) => Leftover::Home,
        Phase::Home { .. }
        | Phase::Starting
        | Phase::Receiving
        | Phase::MovedAway { .. }
        | Phase::Failed(_)
        | Phase::Unstarted
        | Phase::Unclear => Leftover::Over,
        // The shim may not have reported yet that another node has won the job.
        _ if record.owner.epoch > status.epoch => Leftover::Over,
        _ => Leftover::Present,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use cluster_addr::{JobId, Owner};

    use super::*;

    #[test]
    fn leftover_state_is_classified_by_the_job_record() {
        let found = |phase: Phase, epoch, home: Option<&str>| {
            let record = JobRecord {
                id: JobId::from_entropy([7; 12]),
                name: "web".into(),
                address: Ipv4Addr::new(10, 77, 0, 1),
                address6: None,
                reservation: None,
                owner: Owner { node: "B".into(), epoch: 5 },
                home: home.map(Into::into),
                command: Vec::new(),
                started_ms: 0,
            };
            leftover(&JobStatus { phase, epoch }, &record, "A")
        };
        let home = || Phase::Home { to: "B".into() };
        assert_eq!(found(home(), 5, Some("A")), Leftover::Home);
        // The sockets have migrated, and their shim is about to exit.
        assert_eq!(found(home(), 5, None), Leftover::Over);
        assert_eq!(found(home(), 4, Some("C")), Leftover::Over);
        // The job didn't arrive, and is offered again.
        assert_eq!(found(Phase::Receiving, 5, None), Leftover::Over);
        assert_eq!(found(Phase::Starting, 5, None), Leftover::Over);
        // The job migrated away, whether or not its shim has reported that yet.
        assert_eq!(found(Phase::MovedAway { to: "B".into() }, 5, None), Leftover::Over);
        assert_eq!(found(Phase::Running, 4, None), Leftover::Over);
        assert_eq!(found(Phase::Running, 5, None), Leftover::Present);
    }
}
