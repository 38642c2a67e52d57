//! Test connections, which show whether the new version accepts on its ports.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};

use netstack::Party;
use sys::socket::tcp_diag;

use super::local_clients::connect;

#[derive(Default)]
pub(super) struct Probes {
    /// The ports on which a probe was accepted.
    pub served: BTreeSet<u16>,
    waiting: BTreeMap<u16, TcpStream>,
}

impl Probes {
    /// Starts or checks the probes of the new version's listeners on these addresses.
    pub fn advance(&mut self, addresses: impl Iterator<Item = SocketAddr>) -> io::Result<()> {
        // The probe of a closed listener may have passed to the old version, so it is dropped.
        let mut earlier = std::mem::take(&mut self.waiting);
        for address in addresses {
            let port = address.port();
            if self.served.contains(&port) || self.waiting.contains_key(&port) {
                continue;
            }
            // A wildcard address means loopback. The job may lack IPv6.
            let open =
                || connect(address, Party::New).or_else(|_| connect((Ipv4Addr::LOCALHOST, port).into(), Party::New));
            let Some(probe) = earlier.remove(&port).or_else(|| open().ok()) else { continue };
            match probe.peek(&mut [0]).map_err(|error| error.kind()) {
                Err(io::ErrorKind::WouldBlock) if !is_accepted(&probe)? => _ = self.waiting.insert(port, probe),
                Err(io::ErrorKind::ConnectionRefused | io::ErrorKind::TimedOut) => {}
                _ => _ = self.served.insert(port),
            }
        }
        Ok(())
    }
}

fn is_accepted(probe: &TcpStream) -> io::Result<bool> {
    let Ok(server) = probe.peer_addr() else { return Ok(false) };
    // The FIN ends the wait of a listener with TCP_DEFER_ACCEPT. The next check notices a failure.
    let _ = probe.shutdown(Shutdown::Write);
    Ok(tcp_diag::find(server, probe.local_addr()?)?.is_some_and(|socket| socket.inode != 0))
}
