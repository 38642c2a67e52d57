//! Publishes the jobs' names for DNS: in a file that the shims' resolvers read, and to the network.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::JobId;
use cluster_addr::JobRecord;
use daemon_node::node::Node;
use daemon_node::task::{self, boxed};
use dns::{Host, Server, ZoneFile};
use host::paths::StatePaths;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Delay before a failed write or bind is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The jobs' names and addresses, by job ID.
type Hosts = BTreeMap<JobId, Host>;

/// Keeps the file of names up to date. The file of an earlier run stays until the store has listed the jobs.
#[derive(Debug)]
pub(crate) struct Publisher(watch::Sender<Hosts>);

impl Publisher {
    /// Starts the task that writes the file. It ends when the publisher is dropped.
    pub(crate) fn start(paths: &StatePaths) -> Publisher {
        let (sender, changes) = watch::channel(Hosts::new());
        task::spawn(write_changes(paths.clone(), changes));
        Publisher(sender)
    }

    /// Publishes a listing of all jobs.
    pub(crate) fn replace_all(&self, records: &[JobRecord]) {
        self.0.send_replace(records.iter().map(|record| (record.id, host_of(record))).collect());
    }

    /// Publishes a job's record, or its removal. A migration changes no name or address, and so causes no write.
    pub(crate) fn update(&self, id: JobId, record: Option<&JobRecord>) {
        self.0.send_if_modified(|hosts| match record.map(host_of) {
            Some(host) => hosts.insert(id, host.clone()) != Some(host),
            None => hosts.remove(&id).is_some(),
        });
    }
}

fn host_of(record: &JobRecord) -> Host {
    Host::new(&record.name, record.addresses())
}

async fn write_changes(paths: StatePaths, mut changes: watch::Receiver<Hosts>) {
    let mut has_failed = false;
    while changes.changed().await.is_ok() {
        let hosts = changes.borrow_and_update().values().cloned().collect();
        let file = ZoneFile::new(paths.names());
        let Ok(written) = tokio::task::spawn_blocking(move || file.write(hosts)).await else { return };
        if let Err(error) = &written {
            if !has_failed {
                tracing::warn!(path = %paths.names().display(), %error, "can't write the jobs' names; retrying");
            }
            tokio::time::sleep(RETRY_DELAY).await;
            changes.mark_changed();
        }
        has_failed = written.is_err();
    }
}

/// Serves the zone at these addresses. It needs neither the cluster nor its store. An address that can't be bound, for
/// example because its interface isn't up yet, is tried again. Returns only if there is no address.
#[boxed]
pub async fn serve(node: Arc<Node>, addresses: Vec<SocketAddr>) -> ! {
    let zone = Arc::new(ZoneFile::new(node.paths.names()));
    let servers: JoinSet<!> = addresses.into_iter().map(|address| serve_at(address, Arc::clone(&zone))).collect();
    // This returns only if there is no address.
    servers.join_all().await;
    std::future::pending().await
}

async fn serve_at(address: SocketAddr, zone: Arc<ZoneFile>) -> ! {
    let mut has_failed = false;
    loop {
        match Server::bind(address).await {
            Ok(server) => {
                tracing::info!(%address, "serving the zone {}", dns::DOMAIN);
                server.serve(Arc::clone(&zone)).await;
            }
            Err(error) if !has_failed => tracing::warn!(
                %address, %error,
                "can't serve DNS (dns-listen), retrying; check that the address belongs to this machine and that the \
                 port is free: ss -tulnp"
            ),
            Err(_) => {}
        }
        has_failed = true;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
