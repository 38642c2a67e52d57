//! The `migd checkpoint` commands that wait for a connection from their job's shim.

use std::collections::HashMap;
use std::net::TcpStream;

use api::ApiError;
use daemon_node::ids;
use identity::LinkKey;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A connection to a job's shim, with the key if it is encrypted.
pub type ClientLink = (TcpStream, Option<LinkKey>);

/// Clients that wait for the connection to a job's shim, by their tickets.
#[derive(Debug, Default)]
pub(crate) struct WaitingClients(Mutex<HashMap<u64, oneshot::Sender<ClientLink>>>);

impl WaitingClients {
    /// Registers a client. Returns its ticket and the channel on which its connection will arrive.
    ///
    /// # Errors
    /// As getrandom(2).
    pub(crate) fn expect(&self) -> Result<(u64, oneshot::Receiver<ClientLink>), ApiError> {
        let mut ticket = [0; 8];
        ids::random(&mut ticket).map_err(|error| ApiError::internal(format!("no entropy: {error}")))?;
        let ticket = u64::from_ne_bytes(ticket);
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.0.lock();
        waiting.retain(|_, sender| !sender.is_closed());
        waiting.insert(ticket, sender);
        Ok((ticket, receiver))
    }

    /// The client with this ticket, if it still waits.
    pub(crate) fn take(&self, ticket: u64) -> Option<oneshot::Sender<ClientLink>> {
        self.0.lock().remove(&ticket)
    }
}
