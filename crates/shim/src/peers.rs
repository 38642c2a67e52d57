//! Tracks this shim's connections to other nodes, so that they can be closed when a node is expelled.
//!
//! Only the sockets' inodes are stored, because a duplicate fd would keep a connection open after its owner closed it.

use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd, RawFd};
use std::{fs, io};

use identity::Fingerprint;
use nix::sys::stat::fstat;
use parking_lot::Mutex;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct Peers(Mutex<Vec<Peer>>);

#[derive(Debug)]
struct Peer {
    node: Fingerprint,
    /// The socket's inode.
    socket: u64,
}

impl Peers {
    /// Records that `socket` is connected to `node`.
    pub fn note(&self, node: Fingerprint, socket: BorrowedFd<'_>) {
        match fstat(socket) {
            Ok(status) => self.0.lock().push(Peer { node, socket: status.st_ino }),
            Err(error) => {
                tracing::warn!(%error, "can't track a connection, so it won't be closed if its node is expelled")
            }
        }
    }

    /// Shuts down all connections to these nodes.
    ///
    /// # Errors
    /// This process's fds can't be listed.
    pub fn end(&self, nodes: &[Fingerprint]) -> io::Result<()> {
        let mut peers = self.0.lock();
        let gone: Vec<u64> = peers.extract_if(.., |peer| nodes.contains(&peer.node)).map(|peer| peer.socket).collect();
        if gone.is_empty() {
            return Ok(());
        }
        let own = sys::process::pidfd_open(sys::Pid::this())?;
        for entry in fs::read_dir("/proc/self/fd")? {
            let entry = entry?;
            let Ok(target) = fs::read_link(entry.path()) else { continue };
            let inode = target.to_str().and_then(|it| it.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok());
            let number = entry.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok());
            if let (Some(inode), Some(number)) = (inode, number)
                && gone.contains(&inode)
                && let Ok(socket) = sys::process::pidfd_getfd(own.as_fd(), number)
            {
                tracing::warn!("closing a connection to an expelled node");
                // The connection may already be broken.
                let _ = TcpStream::from(socket).shutdown(std::net::Shutdown::Both);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpListener;

    use identity::ca::CertificateAuthority;

    use super::*;

    #[test]
    fn connections_to_an_expelled_node_are_closed() {
        let ca = CertificateAuthority::create("test").unwrap();
        let [b, c] = ["B", "C"].map(|node| ca.issue(node).unwrap().key());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = || {
            let own = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            (own, listener.accept().unwrap().0)
        };
        let (to_b, mut of_b) = connect();
        let (to_c, of_c) = connect();
        let peers = Peers::default();
        peers.note(b, to_b.as_fd());
        peers.note(c, to_c.as_fd());
        peers.end(&[b]).unwrap();
        assert_eq!(of_b.read(&mut [0]).unwrap(), 0, "the connection to B has ended");
        of_c.set_nonblocking(true).unwrap();
        assert_eq!((&of_c).read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock, "that to C has not");
        drop(to_c);
        of_c.set_nonblocking(false).unwrap();
        assert_eq!((&of_c).read(&mut [0]).unwrap(), 0, "nothing else keeps it open");
    }
}
