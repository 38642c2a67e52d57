//! The connections over which files are sent to other nodes.

use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;

use api::{ApiError, ErrorKind, NodeAddress, Reply};
use daemon_node::node::shim_link::Link;
use daemon_node::peer::liveness::Watchdog;
use daemon_node::peer::{PeerStream, Peers, Request, protocol};
use identity::LinkKey;

/// A blocking socket that ends when the other machine goes silent.
#[derive(Debug)]
pub struct Watched {
    socket: TcpStream,
    _watchdog: Watchdog,
}

/// Opens a blocking connection that `request` dedicates to files. Returns it with its socket.
///
/// # Errors
/// If the target doesn't respond.
pub async fn open(
    peers: &Peers,
    target: &NodeAddress,
    request: impl Request<Response = ()>,
) -> Result<(identity::Link<Watched>, TcpStream), ApiError> {
    let broken = |error: io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {} broke: {error}", target.name))
    };
    let mut connection = peers.connect(target.peer).await?;
    Result::from(connection.request(request).await.map_err(broken)?)?;
    let (watched, key) = Watched::take(connection.stream).map_err(broken)?;
    let socket = watched.socket.try_clone().map_err(broken)?;
    Ok((identity::Link::client(watched, key.as_ref()), socket))
}

/// Confirms the request of [`open`], and returns this end of the connection.
///
/// # Errors
/// If the stream fails.
pub(crate) async fn accept(mut stream: PeerStream) -> io::Result<identity::Link<Watched>> {
    protocol::write(&mut stream, &Reply::Ok(())).await?;
    let (watched, key) = Watched::take(stream)?;
    Ok(identity::Link::server(watched, key.as_ref()))
}

impl Watched {
    fn take(stream: PeerStream) -> io::Result<(Watched, Option<LinkKey>)> {
        let (socket, key) = Link::of(&stream)?.into_parts();
        drop(stream);
        socket.set_nonblocking(false)?;
        Ok((Watched { _watchdog: Watchdog::start(socket.as_fd())?, socket }, key))
    }
}

impl Read for Watched {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.read(buffer)
    }
}

impl Write for Watched {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.socket.write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}

/// Whether either end has closed a connection.
pub(crate) fn is_closed(socket: &TcpStream) -> bool {
    sys::fd::readiness(socket.as_fd(), sys::libc::POLLRDHUP).is_ok_and(|events| events != 0)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::Duration;

    use daemon_node::peer::client::set_options;

    use super::*;

    /// The socket filter `ret #0`.
    const DROP_ALL: [u8; 8] = [6, 0, 0, 0, 0, 0, 0, 0];

    async fn pair() -> (identity::Link<Watched>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        set_options(&stream).unwrap();
        let link = accept(PeerStream::Plain(stream)).await.unwrap();
        link.get_ref().socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        (link, listener.accept().unwrap().0)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_request_to_a_dead_machine_ends_and_one_to_a_slow_peer_does_not() {
        let ((mut to_slow, mut slow), (mut to_dead, dead)) = (pair().await, pair().await);
        sys::socket::set_filter(dead.as_fd(), &DROP_ALL).unwrap();
        to_slow.write_all(b"request").unwrap();
        to_dead.write_all(b"request").unwrap();
        assert_eq!(to_dead.read(&mut [0]).unwrap(), 0);

        slow.write_all(b"!").unwrap();
        assert_eq!(to_slow.read(&mut [0]).unwrap(), 1);
        to_slow.write_all(b"next request").unwrap();
    }
}
