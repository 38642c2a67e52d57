//! The service table: virtual addresses, each of whose ports stands for a set of endpoints.
//!
//! The table is a directory with one JSON file per address. A shim reads only the files of the addresses that its job
//! uses, so a large table costs it nothing, and neither a daemon nor the table's writer has to be running.
//!
//! The directory also names the hosts that have a route to the jobs, and the nodes that translate connections to others.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::net::transport::Transport;

/// A directory with an empty file for each host.
const DIRECT: &str = "direct";
const EGRESS: &str = "egress.json";

/// A port of a virtual address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePort {
    /// The protocol.
    pub transport: Transport,
    /// The port to which jobs connect.
    pub port: u16,
    /// Each new flow goes to one of these at random. Without any, it is refused.
    #[serde(default)]
    pub endpoints: BTreeSet<SocketAddr>,
    /// If set, a job keeps its endpoint until it has opened no flow for this long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity_seconds: Option<u32>,
}

impl ServicePort {
    /// A port without affinity.
    pub fn new(transport: Transport, port: u16, endpoints: impl IntoIterator<Item = SocketAddr>) -> ServicePort {
        ServicePort { transport, port, endpoints: endpoints.into_iter().collect(), affinity_seconds: None }
    }
}

/// The directory of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ServiceTable(PathBuf);

impl ServiceTable {
    /// The table in this directory. It is empty while that doesn't exist.
    pub fn new(directory: PathBuf) -> ServiceTable {
        ServiceTable(directory)
    }

    /// The ports of an address; none if it isn't in the table.
    ///
    /// # Errors
    /// Its file is unreadable.
    pub fn read(&self, address: IpAddr) -> io::Result<Vec<ServicePort>> {
        match fs::read(self.file(address)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            json => Ok(serde_json::from_slice(&json?)?),
        }
    }

    /// Replaces the ports of an address atomically. Without any, the address is removed.
    ///
    /// # Errors
    /// Its file can't be changed.
    pub fn write(&self, address: IpAddr, ports: &[ServicePort]) -> io::Result<()> {
        if ports.is_empty() {
            let is_gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
            return fs::remove_file(self.file(address))
                .or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) });
        }
        fs::create_dir_all(&self.0)?;
        host::durable::replace_unsynced(&self.file(address), &host::json::to_vec(&ports)?)
    }

    /// The addresses in the table.
    ///
    /// # Errors
    /// The directory is unreadable.
    pub fn addresses(&self) -> io::Result<Vec<IpAddr>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        Ok(entries.iter().filter_map(|entry| entry.file_name().to_str()?.strip_suffix(".json")?.parse().ok()).collect())
    }

    /// Replaces the hosts that have a route to the jobs, so that connections to them aren't translated.
    ///
    /// # Errors
    /// The directory can't be changed.
    pub fn set_direct(&self, mut hosts: BTreeSet<IpAddr>) -> io::Result<()> {
        let directory = self.0.join(DIRECT);
        fs::create_dir_all(&directory)?;
        for entry in fs::read_dir(&directory)?.flatten() {
            if !entry.file_name().to_string_lossy().parse().is_ok_and(|host| hosts.remove(&host)) {
                fs::remove_file(entry.path())?;
            }
        }
        hosts.iter().try_for_each(|host| fs::write(directory.join(host.to_string()), ""))
    }

    pub(crate) fn is_direct(&self, host: IpAddr) -> bool {
        self.0.join(format!("{DIRECT}/{host}")).exists()
    }

    /// Replaces the addresses of the nodes whose gateways translate new connections. Without any, a job's own node does.
    ///
    /// # Errors
    /// The directory can't be changed.
    pub fn set_egress_nodes(&self, nodes: &BTreeSet<IpAddr>) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        host::durable::replace_unsynced(&self.0.join(EGRESS), &host::json::to_vec(nodes)?)
    }

    pub(crate) fn egress_nodes(&self) -> Vec<IpAddr> {
        fs::read(self.0.join(EGRESS)).ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }

    fn file(&self, address: IpAddr) -> PathBuf {
        self.0.join(format!("{address}.json"))
    }
}
