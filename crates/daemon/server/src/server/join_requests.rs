//! Serves machines that connect to a secured cluster without a certificate. They may only request a certificate or, if
//! they were expelled, ask which of their jobs have lost their addresses, and whether the store was restored.

use std::io;
use std::sync::Arc;

use api::{ApiError, ErrorKind, Reply};
use daemon_cluster::pki::issue;
use daemon_cluster::replication::restore;
use daemon_jobs::recovery::reassigned_addresses;
use daemon_node::node::Node;
use daemon_node::peer::PeerStream;
use daemon_node::peer::protocol::{self, HELLO_MAX, Hello, MAGIC, PROTOCOL, Welcome};
use daemon_node::peer::request::PeerRequest;
use daemon_node::release::{self, Features};
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;

/// Serves a TLS connection without a client certificate. Returns the reason if the machine was refused.
///
/// # Errors
/// If the stream fails.
#[boxed]
pub async fn serve(node: &Arc<Node>, mut stream: PeerStream) -> io::Result<Option<String>> {
    let Some(hello) = protocol::read_within::<Hello>(&mut stream, HELLO_MAX).await? else { return Ok(None) };
    if hello.magic != MAGIC || hello.protocol != PROTOCOL {
        return refuse(&node.store, &mut stream, &hello).await.map(Some);
    }
    protocol::write(&mut stream, &Reply::Ok(welcome(node))).await?;
    match protocol::read_within::<PeerRequest>(&mut stream, HELLO_MAX).await? {
        None => Ok(None),
        Some(PeerRequest::Certify(request)) => {
            let response = issue::handle(node, &request).await;
            let refusal = response.as_ref().err().map(|error| format!("node {}: {}", request.node, error.message));
            protocol::write(&mut stream, &Reply::from(response)).await?;
            Ok(refusal)
        }
        Some(PeerRequest::Released { key, jobs }) => {
            protocol::write(
                &mut stream,
                &Reply::from(reassigned_addresses::released_jobs(&node.store, &key, jobs).await),
            )
            .await?;
            Ok(None)
        }
        Some(PeerRequest::LastRestore { key }) => {
            protocol::write(&mut stream, &Reply::from(restore::report_to_expelled(node, &key))).await?;
            Ok(None)
        }
        Some(_) => refuse(&node.store, &mut stream, &hello).await.map(Some),
    }
}

/// A welcome that reveals nothing about the cluster beyond this node's certificate.
fn welcome(node: &Node) -> Welcome {
    Welcome {
        protocol: PROTOCOL,
        features: Features::OWN,
        version: release::VERSION.into(),
        cluster: node.store.cluster_id(),
        node: node.name.clone(),
        directory: None,
        etcd: None,
    }
}

/// Refuses a node without a certificate, with a hint on how to join. Nodes of every release display it.
///
/// # Errors
/// If the stream fails.
pub async fn refuse(store: &Store, stream: &mut PeerStream, hello: &Hello) -> io::Result<String> {
    let message = format!("this cluster requires a certificate, and node {} presented none", hello.node);
    let error = ApiError::new(ErrorKind::Conflict, message.clone()).hint(issue::how_to_join(store).await);
    protocol::write(stream, &Reply::<Welcome>::Error(error)).await?;
    Ok(message)
}
