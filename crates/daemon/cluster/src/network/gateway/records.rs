//! The store's records of the NAT and firewall settings and of published ports.
//!
//! A port's record is valid only while its job's record exists. So no path by which a job ends has to know about ports,
//! and any node removes the records that are left.

use std::collections::BTreeMap;

use api::{NetworkRules, PublishedPort, Transport};
use cluster_addr::records::{decode, encode, job_key};
use cluster_addr::store::{ClusterStore, Expect, Outcome, Revision, StoreError, Transaction};
use cluster_addr::{JobId, JobRecord};
use daemon_node::peer::protocol::PortRecord;
use daemon_node::task::boxed;
use serde::{Deserialize, Serialize};

const PREFIX: &str = "gateway/";
const NAT_KEY: &str = "gateway/nat";
const FIREWALL_KEY: &str = "gateway/inherit-firewall";
const PORTS: &str = "gateway/port/";

/// A port on the nodes.
pub type NodePort = (Transport, u16);

/// The cluster's gateway configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// Whether outgoing connections are translated. `None` in a cluster of an earlier release that has never set it.
    pub nat: Option<bool>,
    /// Whether `--firewall` defaults to `inherit`. In a cluster of an earlier release, it defaults to `bypass`.
    pub inherits_firewall: bool,
    pub ports: BTreeMap<NodePort, PortRecord>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Switch {
    enabled: bool,
}

pub(crate) fn node_port(port: &PublishedPort) -> NodePort {
    (port.transport, port.node_port)
}

fn port_key(port: &PublishedPort) -> String {
    format!("{PORTS}{}/{}", port.transport, port.node_port)
}

/// Reads the settings, and removes the ports of jobs that are gone. Jobs for which `is_known` holds count as existing.
/// Also returns the latest revision of the other jobs' records.
pub(crate) async fn read(
    store: &dyn ClusterStore,
    is_known: impl Fn(&JobId) -> bool,
) -> Result<(Settings, Revision), StoreError> {
    let (mut settings, mut latest) = (Settings::default(), 0);
    for entry in store.list(PREFIX).await?.entries {
        let (key, found) = (entry.key, entry.versioned);
        if key == NAT_KEY {
            settings.nat = Some(decode::<Switch>(&key, &found.value)?.enabled);
        } else if key == FIREWALL_KEY {
            settings.inherits_firewall = decode::<Switch>(&key, &found.value)?.enabled;
        } else if key.starts_with(PORTS) {
            let record: PortRecord = decode(&key, &found.value)?;
            let job = job_key(&record.job);
            if is_known(&record.job) {
                settings.ports.insert(node_port(&record.port), record);
            } else if let Some(unknown) = store.get(&job).await? {
                latest = latest.max(unknown.revision);
                settings.ports.insert(node_port(&record.port), record);
            } else {
                let unchanged = Transaction::default().expect(&key, Expect::Revision(found.revision));
                store.transact(&unchanged.expect(job, Expect::Absent).delete(key)).await?;
            }
        }
    }
    Ok((settings, latest))
}

/// Writes the settings of a new cluster.
#[boxed]
pub async fn initialize(store: &dyn ClusterStore, nat: bool) -> Result<(), StoreError> {
    let switch = |enabled| encode(&Switch { enabled });
    store.transact(&Transaction::default().put(NAT_KEY, switch(nat)).put(FIREWALL_KEY, switch(true))).await.map(drop)
}

#[boxed]
pub(crate) async fn set_nat(store: &dyn ClusterStore, enabled: bool) -> Result<(), StoreError> {
    store.transact(&Transaction::default().put(NAT_KEY, encode(&Switch { enabled }))).await.map(drop)
}

/// Claims all published ports of a job, or none. Returns the record of another job that has one of them.
pub(crate) async fn claim(
    store: &dyn ClusterStore,
    job: &JobRecord,
    rules: &NetworkRules,
) -> Result<Option<PortRecord>, StoreError> {
    // A conflict means that another node has just claimed or removed one of the ports, so each round has a winner.
    loop {
        let mut transaction = Transaction::default();
        for port in &rules.publish {
            let key = port_key(port);
            let found = store.get(&key).await?;
            if let Some(found) = &found {
                let holder: PortRecord = decode(&key, &found.value)?;
                if holder.job != job.id && store.get(&job_key(&holder.job)).await?.is_some() {
                    return Ok(Some(holder));
                }
            }
            let (addresses, allow) = (job.addresses().collect(), rules.allow.clone());
            let record = PortRecord { job: job.id, name: job.name.clone(), addresses, port: *port, allow };
            let unchanged = found.map_or(Expect::Absent, |found| Expect::Revision(found.revision));
            transaction = transaction.expect(&key, unchanged).put(key, encode(&record));
        }
        if let Outcome::Done(_) = store.transact(&transaction).await? {
            return Ok(None);
        }
    }
}
