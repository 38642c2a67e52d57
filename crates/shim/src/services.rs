//! The control thread's services for the net plane: the job's DNS resolver, and forwarded ports.
//!
//! Both bypass the main thread, so they keep working during pre-copy. The control thread is in the node's network and
//! mount namespaces, so it sees the node's `resolv.conf` and reaches a name server on the node's loopback.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use api::{ApiError, Connection, ErrorKind, Reply};
use dns::{Resolver, Transport, ZoneFile};
use host::paths::StatePaths;
use netplane::{DnsQuery, ForwardError, NetPlane, PortForwarder};
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// See the module documentation.
#[derive(Debug)]
pub struct Services {
    queries: UnboundedSender<DnsQuery>,
    /// The plane limits the number of its queries.
    received: tokio::sync::Mutex<UnboundedReceiver<DnsQuery>>,
    /// The job's latest plane.
    forwarder: Mutex<Option<PortForwarder>>,
}

impl Default for Services {
    fn default() -> Services {
        let (queries, received) = unbounded_channel();
        Services { queries, received: received.into(), forwarder: Mutex::default() }
    }
}

/// The resolver configuration that a job sees.
pub fn name_server() -> checkpoint::NameServer {
    checkpoint::NameServer::new(netplane::RESOLVER.into(), dns::DOMAIN)
}

impl Services {
    /// Serves a new plane. Call this before the job runs on it.
    pub fn attach(&self, plane: &NetPlane) {
        plane.resolve_with(self.queries.clone());
        *self.forwarder.lock() = Some(plane.port_forwarder());
    }

    /// Responds to the job's DNS queries. `control` is the daemon's socket in its state directory. Never returns.
    pub async fn resolve(&self, control: &Path) {
        let zone = ZoneFile::new(StatePaths::new(control.parent().unwrap_or(control)).names());
        let resolver = Arc::new(Resolver::new(zone, dns::RESOLV_CONF.into()));
        let mut received = self.received.lock().await;
        while let Some(query) = received.recv().await {
            let resolver = Arc::clone(&resolver);
            tokio::spawn(async move {
                let transport = if query.is_tcp() { Transport::Tcp } else { Transport::Udp };
                if let Some(response) = resolver.resolve(query.message(), transport).await {
                    query.respond(response);
                }
            });
        }
    }

    /// Handles a request for a forwarded connection to the job with this name.
    pub async fn forward(&self, mut connection: Connection, job: &str, port: Option<u16>) -> io::Result<()> {
        let Some(port) = port else {
            return connection.send(&Reply::Ok(())).await;
        };
        let connected = tokio::select! {
            connected = self.connect(port) => connected,
            // The daemon sends nothing more; this notices when it disconnects.
            _ = connection.receive::<()>() => return Ok(()),
        };
        let error = match connected {
            Ok(socket) => return connection.send_with(&Reply::Ok(()), &[socket.as_fd()]).await,
            Err(error) => error,
        };
        let failure = |kind| ApiError::new(kind, format!("can't connect to port {port} of job {job}: {error}"));
        let error = match error {
            ForwardError::Absent => failure(ErrorKind::Unavailable),
            ForwardError::Refused => {
                failure(ErrorKind::Conflict).hint(format!("`migd inspect --sockets {job}` lists its listening ports"))
            }
            ForwardError::Limit => failure(ErrorKind::Conflict).hint("close some of them"),
            ForwardError::TimedOut | ForwardError::HomeLost => failure(ErrorKind::Conflict),
            _ => failure(ErrorKind::Internal),
        };
        connection.send(&Reply::<()>::Error(error)).await
    }

    /// The forwarder of the job's latest plane.
    pub fn forwarder(&self) -> Option<PortForwarder> {
        self.forwarder.lock().clone()
    }

    async fn connect(&self, port: u16) -> Result<OwnedFd, ForwardError> {
        let (ours, theirs) = UnixStream::pair().map_err(ForwardError::Io)?;
        self.forwarder().ok_or(ForwardError::Absent)?.connect(port, ours.into()).await?;
        Ok(theirs.into())
    }
}
