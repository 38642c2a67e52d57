//! Selects the daemon to connect to.
//!
//! The first of these that is set wins: `--node`, `--socket`, `MIGD_SOCKET`, `MIGD_NODE`, the default socket.

use std::path::PathBuf;

use crate::cli::Target;
use api::{ApiError, BEST_NODE, Client, ErrorKind};
use host::lab_paths::{LabNames, lab_root_of};
use host::paths::{DEFAULT_STATE, StatePaths};

impl Target {
    /// Returns a client for the selected daemon.
    ///
    /// # Errors
    /// When `--node` names no lab node.
    pub fn client(&self) -> anyhow::Result<Client> {
        let (client, node) = self.client_for_run();
        let Some(name) = node else { return Ok(client) };
        let socket = StatePaths::of_lab_node(&qualified(&name)).control();
        let error = if client.path().exists() && client.path().parent().and_then(lab_root_of).is_none() {
            ApiError::new(ErrorKind::Invalid, format!("--node {name} selects a lab's daemon, and no lab has that node"))
                .hint("omit --node: this command reaches the whole cluster from any node")
        } else {
            let message = format!("the lab has no node {name} ({} does not exist)", socket.display());
            ApiError::new(ErrorKind::NotFound, message).hint("`migd lab status` lists its nodes")
        };
        Err(error.into())
    }

    /// Returns a client for starting a job, and the cluster node to start it on if `--node` is not a lab node.
    pub(crate) fn client_for_run(&self) -> (Client, Option<String>) {
        let socket = self.socket.clone().or_else(|| variable("MIGD_SOCKET").map(PathBuf::from));
        if let Some(name) = &self.node {
            let paths = StatePaths::of_lab_node(&if socket.is_none() { qualified(name) } else { name.clone() });
            // The daemon itself may be down.
            if paths.root().is_dir() {
                return (Client::new(paths.control()), None);
            }
        }
        let of_context = || context().map(|name| StatePaths::of_lab_node(&name).control());
        let default = StatePaths::new(DEFAULT_STATE).control();
        let path = socket.or_else(of_context).unwrap_or_else(|| default.clone());
        let lab = match self.node.as_deref().map(|name| name.split_once('/').ok_or(name)) {
            Some(Ok((lab, BEST_NODE))) => Some(lab),
            Some(Err(BEST_NODE)) if path == default && !path.exists() => Some(LabNames::DEFAULT),
            _ => None,
        };
        match lab.and_then(any_daemon_of) {
            Some(path) => (Client::new(path), Some(BEST_NODE.to_owned())),
            None => (Client::new(path), self.node.clone()),
        }
    }
}

/// The control socket of a lab's first node whose daemon is running.
fn any_daemon_of(lab: &str) -> Option<PathBuf> {
    let entries = std::fs::read_dir(LabNames::new(lab).ok()?.root()).ok()?;
    let mut sockets: Vec<_> = entries.flatten().map(|entry| StatePaths::new(entry.path()).control()).collect();
    sockets.sort();
    sockets.into_iter().find(|socket| std::os::unix::net::UnixStream::connect(socket).is_ok())
}

/// The lab that `MIGD_NODE` names, unless it is the default lab.
pub fn current_lab() -> Option<String> {
    Some(context()?.split_once('/')?.0.to_owned())
}

/// Removes `LAB/` from a node's name, if that is the lab of the client's daemon.
pub fn node_name(client: &Client, name: String) -> String {
    let own = client.path().parent().and_then(lab_root_of);
    match name.split_once('/') {
        Some((_, node)) if own.is_some() && own == lab_root_of(StatePaths::of_lab_node(&name).root()) => node.into(),
        _ => name,
    }
}

/// Adds the current lab to the name of a lab node.
fn qualified(name: &str) -> String {
    current_lab().filter(|_| !name.contains('/')).map_or_else(|| name.to_owned(), |lab| format!("{lab}/{name}"))
}

fn context() -> Option<String> {
    Some(variable("MIGD_NODE")?.to_string_lossy().into_owned())
}

fn variable(name: &str) -> Option<std::ffi::OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}
