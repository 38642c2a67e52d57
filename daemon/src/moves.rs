//! Moves jobs between nodes.
//!
//! The daemons only connect the two shims: the target's daemon starts a shim that waits, and both daemons hand the
//! connection between them to their shims, which carry out the move alone. The target's shim asks its daemon for one
//! thing more, the transfer of ownership (`ownership`), which only the directory can decide.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_addr::records::IN_FILE;
use cluster_addr::{JobId, JobRecord};
use tokio::sync::mpsc;

use super::file_link;
use super::files;
use super::handover::{self, Link};
use super::home;
use super::ids;
use super::jobs::{LocalJob, Phase, Standing};
use super::launch;
use super::locate::{self, Located};
use super::node::Node;
use super::peer::PeerStream;
use super::peer::client::PeerConnection;
use super::peer::protocol::{self, CHECKPOINT, ISOLATION, MoveAnswer, MoveOffer, PeerRequest};
use super::supervise;
use super::tasks;
use super::way_finder;
use api::{
    ApiError, ErrorKind, JobSpec, Limits, MoveEvent, MoveOutcome, NodeAddress, Prevented, Reply, ShimRequest,
    SocketPlace,
};

/// How long the target may take to prepare a shim.
const OFFER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait until the remains of the job's last move are cleaned up.
const CLEARING: Duration = Duration::from_secs(5);
/// Pause between two checks for such remains.
const CLEARING_STEP: Duration = Duration::from_millis(10);

/// Begins to move a job and reports the progress. The move continues even if the receiver is dropped.
///
/// # Errors
/// When the move can't begin; the job is not affected then.
pub async fn begin(
    node: &Arc<Node>,
    job: &Located,
    to: &str,
    sockets: SocketPlace,
) -> Result<mpsc::UnboundedReceiver<MoveEvent>, ApiError> {
    refuse_pointless(job, to)?;
    if job.node != node.name {
        return relay(node, job, to, sockets).await;
    }
    let target = find_target(node, to).await?;
    depart(node, &locate::here(node, &job.id)?, Destination::Node(target), sockets).await
}

fn refuse_pointless(job: &Located, to: &str) -> Result<(), ApiError> {
    if job.ended {
        return Err(has_ended(&job.label()));
    }
    if job.node == to {
        return Err(ApiError::new(ErrorKind::Invalid, format!("job {} is on node {to} already", job.label())));
    }
    Ok(())
}

/// As [`begin`], with the files that the job has open and those beneath these directories.
///
/// # Errors
/// As [`begin`].
pub async fn begin_with_files(
    node: &Arc<Node>,
    job: &Located,
    to: &str,
    volumes: Vec<String>,
) -> Result<mpsc::UnboundedReceiver<MoveEvent>, ApiError> {
    refuse_pointless(job, to)?;
    if job.node != node.name {
        let owner = node.find_node(&job.node).await?;
        if node.peers.revision(owner.peer).await? < CHECKPOINT {
            return Err(launch::too_old(&job.node, "sends no files"));
        }
        let request = PeerRequest::MoveWithFiles { id: job.id.clone(), node: to.to_owned(), volumes };
        return relay_request(node, job, &request).await;
    }
    let target = find_target(node, to).await?;
    let to = Destination::WithFiles { target, volumes };
    depart(node, &locate::here(node, &job.id)?, to, SocketPlace::Along).await
}

/// A node to which jobs of this one can move.
async fn find_target(node: &Node, to: &str) -> Result<NodeAddress, ApiError> {
    node.refuse_if_faulty(Prevented::Move)?;
    let target = node.find_node(to).await?;
    if let Some(finding) = way_finder::obstacle(node, to) {
        return Err(crate::doctor::refusal(&finding));
    }
    Ok(NodeAddress { name: target.name, peer: target.peer, hops: target.hops })
}

/// Where a job goes.
#[derive(Debug, Clone)]
pub enum Destination {
    /// To another node.
    Node(NodeAddress),
    /// To another node, with files.
    WithFiles {
        /// The node.
        target: NodeAddress,
        /// Directories that travel as well as the files that the job has open.
        volumes: Vec<String>,
    },
    /// Into a file, for which a client waits at this node.
    File {
        /// The node.
        at: NodeAddress,
        /// Identifies the client.
        ticket: u64,
    },
}

impl Destination {
    /// The future owner, and where its end of the connection is.
    fn address(&self) -> NodeAddress {
        match self {
            Destination::Node(target) | Destination::WithFiles { target, .. } => target.clone(),
            Destination::File { at, .. } => NodeAddress { name: IN_FILE.to_owned(), ..at.clone() },
        }
    }
}

/// Begins to move a job of this node away, as [`begin`] does.
///
/// # Errors
/// As [`begin`].
pub async fn depart(
    node: &Arc<Node>,
    local: &Arc<LocalJob>,
    to: Destination,
    sockets: SocketPlace,
) -> Result<mpsc::UnboundedReceiver<MoveEvent>, ApiError> {
    let moving = |to: &str| {
        let message = match to {
            IN_FILE => format!("job {} is already being put into a file", local.label()),
            _ => format!("job {} is already moving to node {to}", local.label()),
        };
        ApiError::new(ErrorKind::Conflict, message).hint("wait for that move to end")
    };
    let departure = local.depart(&to.address().name).map_err(|to| moving(&to))?;
    // The job may have arrived a moment ago, or its last move may just have failed, and its shim's report of that may
    // still be on the way.
    let runs = |phase: &Phase| {
        !matches!(phase, Phase::Starting | Phase::Receiving | Phase::Home { .. } | Phase::Moving { .. })
    };
    let standing = local.wait(CLEARING, runs).await.unwrap_or_else(|| local.standing());
    match standing.phase {
        Phase::Running => {}
        Phase::Moving { to } => return Err(moving(&to)),
        Phase::Ended(_) => return Err(has_ended(&local.label())),
        _ => return Err(ApiError::new(ErrorKind::Conflict, format!("job {} does not run yet", local.label()))),
    }
    let (events, receiver) = mpsc::unbounded_channel();
    let (node, local) = (Arc::clone(node), Arc::clone(local));
    tasks::spawn(async move {
        tracing::info!(job = local.label(), to = to.address().name, "move begins");
        let end = match carry_out(&node, &local, to, standing.epoch, sockets, &events).await {
            Ok(outcome) => MoveEvent::Done(outcome),
            Err(error) => MoveEvent::Failed(error),
        };
        drop(departure);
        tracing::info!(job = local.label(), ?end, "move ended");
        // The client may have disconnected.
        let _ = events.send(end);
    });
    Ok(receiver)
}

/// The error for a job that runs no more.
pub fn has_ended(job: &str) -> ApiError {
    ApiError::new(ErrorKind::Conflict, format!("job {job} has ended"))
}

async fn carry_out(
    node: &Arc<Node>,
    job: &LocalJob,
    to: Destination,
    epoch: u64,
    sockets: SocketPlace,
    events: &mpsc::UnboundedSender<MoveEvent>,
) -> Result<MoveOutcome, ApiError> {
    let record = node.cluster()?.job(&parse(job.id())?).await.map_err(|error| node.explain(error))?;
    let record = record.ok_or_else(|| locate::not_found(job.id()))?;
    let target = to.address();
    let mut shipment = None;
    if let Destination::WithFiles { target, volumes } = &to {
        match files::ship(node, job, target, volumes, events).await? {
            Ok(shipped) => shipment = Some(shipped),
            Err(reason) => return Ok(MoveOutcome::Refused { reasons: vec![reason] }),
        }
    }
    let link = match &to {
        Destination::Node(target) | Destination::WithFiles { target, .. } => {
            let line_to = home::line_to(node, &record, sockets).await?;
            match offer(node, &job.file.spec, target, record, line_to).await? {
                Ok(link) => link,
                Err(reasons) => return Ok(MoveOutcome::Refused { reasons }),
            }
        }
        Destination::File { at, ticket } => match file_link::obstacle(job, &record) {
            Some(reason) => return Ok(MoveOutcome::Refused { reasons: vec![reason] }),
            None => file_link::connect(node, at, *ticket).await?,
        },
    };
    let lost = |what: &str| {
        ApiError::new(ErrorKind::Unavailable, format!("the shim of job {} {what} during the move", job.label()))
            .hint("`migd ps` shows where the job runs")
    };
    let request = match &shipment {
        Some(shipment) => ShimRequest::MoveOutWithFiles { target, epoch, files: shipment.paths() },
        None => ShimRequest::MoveOut { target, epoch, sockets },
    };
    let shim = handover::request(&job.paths.socket(), request, vec![link], node.peers.trust.expelled()).await;
    let mut shim = shim.map_err(|error| lost(&format!("did not answer ({error})")))?;
    loop {
        match shim.receive::<MoveEvent>().await {
            Ok(Some(MoveEvent::Done(outcome))) => {
                if let (Some(shipment), MoveOutcome::Moved(_)) = (shipment, &outcome) {
                    shipment.leave().await;
                }
                return Ok(outcome);
            }
            Ok(Some(MoveEvent::Failed(error))) => return Err(error),
            Ok(Some(progress)) => drop(events.send(progress)),
            Ok(None) => return Err(lost("closed the connection")),
            Err(error) => return Err(lost(&format!("closed the connection ({error})"))),
        }
    }
}

/// Offers a job to a node. Returns the connection to the shim that waits there, or why that node doesn't take the job.
///
/// # Errors
/// When the node doesn't answer.
pub async fn offer(
    node: &Arc<Node>,
    spec: &JobSpec,
    target: &NodeAddress,
    record: JobRecord,
    line_to: Option<NodeAddress>,
) -> Result<Result<Link, Vec<String>>, ApiError> {
    let label = format!("{} ({})", record.name, record.id.short());
    let mut connection = connect(node, &label, &target.name, target.peer).await?;
    if spec.isolation.limits != Limits::default() && connection.welcome.revision < ISOLATION {
        let error = launch::too_old(&target.name, "can't limit jobs");
        return Ok(Err(vec![error.in_full()]));
    }
    let offer = MoveOffer { spec: spec.clone(), record, source: node.address(), line_to };
    let offer = PeerRequest::MoveOffer(Box::new(offer));
    let answer = connection.exchange_with_patience::<Reply<MoveAnswer>>(&offer);
    let silent = |reason: String| {
        ApiError::new(ErrorKind::Unavailable, format!("node {} did not accept job {label}: {reason}", target.name))
    };
    let answer = match tokio::time::timeout(OFFER_TIMEOUT, answer).await {
        Ok(Ok(answer)) => Result::from(answer)?,
        Ok(Err(error)) => return Err(silent(error.to_string())),
        Err(_) => return Err(silent(format!("no answer within {} s", OFFER_TIMEOUT.as_secs()))),
    };
    if let MoveAnswer::Refused { reasons } = answer {
        return Ok(Err(reasons));
    }
    // The shim owns the connection now. If it stayed open here, the target could not see the shim's end.
    Link::of(&connection.stream).map(Ok).map_err(ApiError::internal)
}

/// Connects to a node that the move needs.
async fn connect(node: &Node, job: &str, name: &str, peer: SocketAddr) -> Result<PeerConnection, ApiError> {
    node.peers.connect(peer).await.map_err(|error| {
        let error = ApiError::from(error);
        ApiError { message: format!("can't move job {job}: node {name}: {}", error.message), ..error }
    })
}

/// Asks the job's own node to move it.
///
/// # Errors
/// As [`begin`].
pub async fn relay(
    node: &Arc<Node>,
    job: &Located,
    to: &str,
    sockets: SocketPlace,
) -> Result<mpsc::UnboundedReceiver<MoveEvent>, ApiError> {
    relay_request(node, job, &PeerRequest::Move { id: job.id.clone(), node: to.to_owned(), sockets }).await
}

/// Sends the job's own node a request that it answers with the progress of a move.
///
/// # Errors
/// As [`begin`].
pub async fn relay_request(
    node: &Arc<Node>,
    job: &Located,
    request: &PeerRequest,
) -> Result<mpsc::UnboundedReceiver<MoveEvent>, ApiError> {
    let owner = node.find_node(&job.node).await?;
    let mut connection = connect(node, &job.label(), &owner.name, owner.peer).await?;
    let broken = |error: std::io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {} broke: {error}", owner.name))
    };
    Result::from(connection.exchange::<Reply<()>>(request).await.map_err(broken)?)?;
    let (events, receiver) = mpsc::unbounded_channel();
    let name = owner.name.clone();
    tasks::spawn(async move {
        let mut stream = connection.stream;
        loop {
            let event = match protocol::read::<MoveEvent>(&mut stream).await {
                Ok(Some(event)) => event,
                _ => MoveEvent::Failed(
                    ApiError::new(
                        ErrorKind::Unavailable,
                        format!("the connection to node {name} broke during the move"),
                    )
                    .hint("the move continues without this connection; `migd ps` shows where the job runs"),
                ),
            };
            let last = !matches!(event, MoveEvent::Progress { .. });
            if events.send(event).is_err() || last {
                return;
            }
        }
    });
    Ok(receiver)
}

/// The target's side: starts a shim, accepts the offer, and hands the connection to the shim.
///
/// # Errors
/// When the stream or the shim fails; the source then sees the end of the stream.
pub async fn take(node: &Arc<Node>, mut stream: PeerStream, offer: MoveOffer) -> std::io::Result<()> {
    let _arrival = node.note_arrival();
    let epoch = offer.record.owner.epoch;
    let line = home::connect(node, offer.line_to.as_ref(), &offer.spec.id, epoch).await;
    let prepared = match line {
        Ok(line) => prepare(node, &offer).await.map(|job| (job, line)),
        Err(error) => Err(error.to_string()),
    };
    let (job, line) = match prepared {
        Ok(prepared) => prepared,
        Err(reason) => {
            tracing::warn!(job = offer.spec.id, source = offer.source.name, reason, "refused to receive a job");
            let answer = MoveAnswer::Refused { reasons: vec![reason] };
            return protocol::write(&mut stream, &Reply::Ok(answer)).await;
        }
    };
    tracing::info!(job = job.label(), source = offer.source.name, "receiving a job");
    protocol::write(&mut stream, &Reply::Ok(MoveAnswer::Accepted)).await?;
    let links = std::iter::once(Link::of(&stream)?).chain(line).collect();
    drop(stream);
    let request = ShimRequest::Receive { source: offer.source };
    let mut shim = handover::request(&job.paths.socket(), request, links, node.peers.trust.expelled()).await?;
    match shim.receive::<Reply<()>>().await? {
        Some(Reply::Ok(())) => Ok(()),
        Some(Reply::Error(error)) => Err(std::io::Error::other(error)),
        None => Err(std::io::ErrorKind::UnexpectedEof.into()),
    }
}

async fn prepare(node: &Arc<Node>, offer: &MoveOffer) -> Result<Arc<LocalJob>, String> {
    if !ids::is_job(&offer.spec.id) || offer.record.id.as_str() != offer.spec.id {
        return Err(format!("{:?} is not the id of a job", offer.spec.id));
    }
    let deadline = tokio::time::Instant::now() + CLEARING;
    while let Some(former) = node.jobs.get(&offer.spec.id) {
        if offer.record.is_in_file() && supervise::forget_ended(node, &former) {
            continue;
        }
        match leftover(&former.standing(), &offer.record, &node.name) {
            Leftover::Home => return Ok(former),
            Leftover::Over if tokio::time::Instant::now() < deadline => tokio::time::sleep(CLEARING_STEP).await,
            Leftover::Over | Leftover::Present => {
                return Err(format!(
                    "node {} still has processes or files of job {}; see `migd ps`",
                    node.name,
                    former.label()
                ));
            }
        }
    }
    // A process that comes back to its sockets was let in above: the job is on this node anyway.
    node.refuse_if_drained().await.map_err(|error| error.in_full())?;
    let faulty = |error: ApiError| format!("node {}: {}", node.name, error.in_full());
    node.refuse_if_faulty(Prevented::Run).map_err(faulty)?;
    node.machine.refuse_limits(&offer.spec.isolation.limits).map_err(faulty)?;
    // The source has looked at the tunnel between the two.
    if let Some(exit) = &node.ways().exit
        && let Some(finding) = way_finder::obstacle(node, &exit.name)
    {
        return Err(faulty(crate::doctor::refusal(&finding)));
    }
    if offer.line_to.is_none() && node.machine.respects_firewall() {
        let machine = Arc::clone(&node.machine);
        let addresses: Vec<_> = offer.record.addresses().collect();
        let obstacles = move || addresses.into_iter().flat_map(|job| machine.obstacles(job)).collect::<Vec<_>>();
        let obstacles = tasks::spawn_blocking(obstacles).await.unwrap_or_default();
        if let Some(obstacle) = obstacles.iter().find(|obstacle| obstacle.breaks_connections) {
            return Err(faulty(crate::doctor::refusal(&obstacle.finding)));
        }
    }
    launch::start(node, offer.spec.clone(), &offer.record, true).map_err(|error| error.to_string())
}

/// What this node still has of a job that is offered to it.
#[derive(Debug, PartialEq, Eq)]
enum Leftover {
    /// The job's sockets; the shim that has them takes the process back.
    Home,
    /// Remains of an earlier move, which a shim is still cleaning up.
    Over,
    /// The job itself, as far as is known here.
    Present,
}

/// Only the job's owner offers it, in one move at a time. So what the record doesn't mention is left from an earlier
/// move.
fn leftover(standing: &Standing, record: &JobRecord, node: &str) -> Leftover {
    match standing.phase {
        Phase::Home { .. } if record.home.as_deref() == Some(node) => Leftover::Home,
        Phase::Home { .. }
        | Phase::Starting
        | Phase::Receiving
        | Phase::MovedAway { .. }
        | Phase::Failed(_)
        | Phase::Unstarted
        | Phase::Unclear => Leftover::Over,
        // The shim may not have reported yet that another node has won the job.
        _ if record.owner.epoch > standing.epoch => Leftover::Over,
        _ => Leftover::Present,
    }
}

/// The id of a job.
///
/// # Errors
/// [`ErrorKind::Invalid`].
pub fn parse(id: &str) -> Result<JobId, ApiError> {
    id.parse().map_err(|error: String| ApiError::new(ErrorKind::Invalid, error))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use cluster_addr::Owner;

    use super::*;

    #[test]
    fn the_record_decides_what_the_remains_of_an_offered_job_are() {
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
            leftover(&Standing { phase, epoch }, &record, "A")
        };
        let home = || Phase::Home { to: "B".into() };
        assert_eq!(found(home(), 5, Some("A")), Leftover::Home);
        // The sockets have left, and their shim is about to end.
        assert_eq!(found(home(), 5, None), Leftover::Over);
        assert_eq!(found(home(), 4, Some("C")), Leftover::Over);
        // The job didn't arrive, and is offered again.
        assert_eq!(found(Phase::Receiving, 5, None), Leftover::Over);
        assert_eq!(found(Phase::Starting, 5, None), Leftover::Over);
        // The job left, which its shim has reported, or not yet.
        assert_eq!(found(Phase::MovedAway { to: "B".into() }, 5, None), Leftover::Over);
        assert_eq!(found(Phase::Running, 4, None), Leftover::Over);
        assert_eq!(found(Phase::Running, 5, None), Leftover::Present);
    }
}
