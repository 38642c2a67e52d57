//! Sets up the relay connection between a job's home node, which keeps its sockets, and the node that runs its
//! processes.

use std::io;
use std::sync::Arc;

use api::{ApiError, ErrorKind, JobId, NodeAddress, Reply, ShimRequest, SocketPlacement};
use cluster_addr::JobRecord;
use daemon_node::node::registry::Registry;
use daemon_node::node::shim_link::{self, Link};
use daemon_node::node::{Node, locate};
use daemon_node::peer::{PeerStream, protocol, request};
use daemon_node::task::boxed;

/// The node to which the target of a migration needs a relay connection; `None` if the sockets migrate with the
/// processes.
///
/// # Errors
/// If the home node is not in the cluster.
pub(crate) async fn relay_to(
    node: &Arc<Node>,
    record: &JobRecord,
    sockets: SocketPlacement,
) -> Result<Option<NodeAddress>, ApiError> {
    match (&record.home, sockets) {
        (None, SocketPlacement::Along) => Ok(None),
        (None, SocketPlacement::Home) => Ok(Some(node.address())),
        (Some(home), _) => {
            let home = node.members.find(home).await?;
            Ok(Some(NodeAddress { name: home.name, peer: home.peer, hops: home.hops }))
        }
    }
}

/// Connects to the shim on a job's home node. Returns `None` if this node is the home node.
///
/// # Errors
/// If the home node is unreachable or doesn't have the job's sockets.
pub(crate) async fn connect(
    node: &Arc<Node>,
    home: Option<&NodeAddress>,
    id: JobId,
    epoch: u64,
) -> Result<Option<Link>, ApiError> {
    let Some(home) = home.filter(|home| home.name != node.name) else { return Ok(None) };
    let failed = |error: io::Error| {
        let message = format!("node {}, where the job's sockets are, can't be reached: {error}", home.name);
        ApiError::new(ErrorKind::Unavailable, message)
    };
    let mut connection = node.peers.connect(home.peer).await?;
    let request = request::Relay { id, from: node.address(), epoch };
    Result::from(connection.request(request).await.map_err(failed)?)?;
    Link::of(&connection.stream).map(Some).map_err(failed)
}

/// On the home node: hands the relay connection to the job's shim, and responds once the shim has accepted it.
///
/// # Errors
/// If the stream fails.
#[boxed]
pub async fn serve_relay(
    jobs: &Registry,
    mut stream: PeerStream,
    id: JobId,
    from: NodeAddress,
    epoch: u64,
) -> io::Result<()> {
    let handed = async {
        let job = locate::local(jobs, id)?;
        job.shim().require_supported().await?;
        let link = Link::of(&stream).map_err(ApiError::internal)?;
        let request = ShimRequest::Line { from, epoch };
        let shim = shim_link::request(&job.paths.socket(), request, vec![link]).await;
        let mut shim = shim.map_err(ApiError::internal)?;
        let reply = shim.receive::<Reply<()>>().await.map_err(ApiError::internal)?;
        reply.map_or_else(|| Err(ApiError::internal("the job's shim has exited")), Result::from)
    };
    // Neither shim uses the relay connection before this response has arrived.
    let response = handed.await;
    protocol::write(&mut stream, &Reply::from(response)).await
}
