//! Selects the daemon to connect to.

use anyhow::bail;

use super::Target;
use api::Client;
use host::paths::{DEFAULT_STATE, StatePaths};

impl Target {
    /// Returns a client for the selected daemon.
    ///
    /// # Errors
    /// When the lab has no such node.
    pub fn client(&self) -> anyhow::Result<Client> {
        match (&self.node, &self.socket) {
            (Some(name), _) => match lab_node(name) {
                Some(client) => Ok(client),
                None => bail!(
                    "the lab has no node {name} ({} does not exist); `migd lab status` lists its nodes",
                    StatePaths::of_lab_node(name).control().display()
                ),
            },
            (None, Some(path)) => Ok(Client::new(path)),
            (None, None) => Ok(Client::new(StatePaths::new(DEFAULT_STATE).control())),
        }
    }

    /// Returns a client for starting a job, and the cluster node to start it on if `--node` is not a lab node.
    pub fn client_for_run(&self) -> (Client, Option<String>) {
        if let Some(client) = self.node.as_deref().and_then(lab_node) {
            return (client, None);
        }
        let path = self.socket.clone().unwrap_or_else(|| StatePaths::new(DEFAULT_STATE).control());
        (Client::new(path), self.node.clone())
    }
}

/// The daemon of a lab node, if the node's state directory exists; the daemon itself may be down.
fn lab_node(name: &str) -> Option<Client> {
    let paths = StatePaths::of_lab_node(name);
    paths.root().is_dir().then(|| Client::new(paths.control()))
}
