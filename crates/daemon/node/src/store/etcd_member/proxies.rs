//! Proxies between the etcd members that the nodes run. The members have no TCP ports.
//!
//! A member listens on two Unix sockets, one for other members and one for clients. For each remote member, the daemon
//! listens on another Unix socket and forwards its connections to that member's daemon over an ordinary peer
//! connection. The node certificates therefore apply, and firewalls need no additional rule.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, Reply};
use cluster_addr::store::etcd::{Dial, Dialling, Link, peer_url};
use tokio::io::copy_bidirectional;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;

use super::{Daemons, EtcdMember};
use crate::peer::protocol::{self, EtcdEndpoint};
use crate::peer::{PeerStream, Peers, request};
use crate::task::{self, boxed};

/// Delay after a failed connection.
const RETRY: Duration = Duration::from_secs(1);

/// The file name of a member's socket. It ends in a dummy port, because etcd requires one.
pub(super) fn socket(node: &str, endpoint: EtcdEndpoint) -> String {
    match endpoint {
        EtcdEndpoint::Members => peer_url(node).trim_start_matches("unix://").to_owned(),
        EtcdEndpoint::Clients => format!("{node}:2"),
    }
}

/// The proxy sockets for the other members, by node name.
#[derive(Debug, Default)]
pub(super) struct PeerProxies(HashMap<String, Proxy>);

#[derive(Debug)]
struct Proxy {
    daemon: SocketAddr,
    task: JoinHandle<()>,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl PeerProxies {
    /// Starts missing proxies and stops obsolete ones. Returns whether anything changed.
    ///
    /// # Errors
    /// If a socket can't be bound.
    pub(super) fn open(&mut self, own: &EtcdMember, daemons: &Daemons) -> io::Result<bool> {
        let before = self.0.len();
        self.0.retain(|name, open| daemons.get(name) == Some(&open.daemon));
        let mut changed = self.0.len() != before;
        for (name, &daemon) in daemons.iter().filter(|(name, _)| **name != own.node) {
            if self.0.contains_key(name) {
                continue;
            }
            let path = own.dir.join(socket(name, EtcdEndpoint::Members));
            // A previous daemon may have left the socket behind.
            let _ = std::fs::remove_file(&path);
            let task = task::spawn(carry(UnixListener::bind(path)?, Arc::clone(&own.peers), daemon));
            self.0.insert(name.clone(), Proxy { daemon, task });
            changed = true;
        }
        Ok(changed)
    }
}

async fn carry(listener: UnixListener, peers: Arc<Peers>, daemon: SocketAddr) {
    loop {
        let mut own = match listener.accept().await {
            Ok((own, _)) => own,
            Err(error) => {
                tracing::warn!(%daemon, %error, "can't accept a connection from the etcd member");
                tokio::time::sleep(RETRY).await;
                continue;
            }
        };
        let peers = Arc::clone(&peers);
        task::spawn(async move {
            let carried = async {
                let mut theirs = connect(&peers, daemon, EtcdEndpoint::Members).await?;
                copy_bidirectional(&mut own, &mut theirs).await
            };
            if let Err(error) = carried.await {
                tracing::debug!(%daemon, %error, "a connection between two etcd members has ended");
                // Delay the close, because etcd reconnects immediately.
                tokio::time::sleep(RETRY).await;
            }
        });
    }
}

/// Connects to the member of another node.
async fn connect(peers: &Peers, daemon: SocketAddr, endpoint: EtcdEndpoint) -> io::Result<PeerStream> {
    let mut connection = peers.connect(daemon).await.map_err(io::Error::other)?;
    let reply: Reply<()> = connection.request(request::Replica { endpoint }).await?;
    Result::from(reply).map_err(io::Error::other)?;
    Ok(connection.stream)
}

impl EtcdMember {
    /// Forwards another node's connection to the local member. Only nodes with a replica may connect, because their
    /// writes are not checked.
    ///
    /// # Errors
    /// If the stream fails.
    #[boxed]
    pub async fn serve(&self, mut stream: PeerStream, endpoint: EtcdEndpoint) -> io::Result<()> {
        let refused = |kind, message: String| Reply::<()>::Error(ApiError::new(kind, message));
        if !stream.subject().is_some_and(|subject| self.held().proxies.0.contains_key(&subject.node)) {
            let message = "only nodes with a store replica may connect to etcd".to_owned();
            return protocol::write(&mut stream, &refused(ErrorKind::Conflict, message)).await;
        }
        match UnixStream::connect(self.dir.join(socket(&self.node, endpoint))).await {
            Ok(mut member) => {
                protocol::write(&mut stream, &Reply::Ok(())).await?;
                copy_bidirectional(&mut stream, &mut member).await.map(drop)
            }
            Err(error) => {
                let message = format!("no etcd member is running on node {}: {error}", self.node);
                protocol::write(&mut stream, &refused(ErrorKind::Unavailable, message)).await
            }
        }
    }
}

impl Dial for EtcdMember {
    fn dial(&self, node: SocketAddr) -> Dialling<'_> {
        Box::pin(async move {
            if node != self.daemon {
                return Ok(Box::new(connect(&self.peers, node, EtcdEndpoint::Clients).await?) as Box<dyn Link>);
            }
            let own = self.dir.join(socket(&self.node, EtcdEndpoint::Clients));
            Ok(Box::new(UnixStream::connect(own).await?) as Box<dyn Link>)
        })
    }
}
