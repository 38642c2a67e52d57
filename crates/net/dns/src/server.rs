//! Serves the zone to the network. The server never forwards a query, so it is not an open resolver.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::message::{self, Transport};
use crate::zone::{Audience, Disposition};
use crate::zone_file::ZoneFile;

/// Maximum number of TCP connections. A new one displaces the oldest, so that idle clients can't exclude others.
const CONNECTIONS_MAX: usize = 128;
/// How long a TCP client may take to send a query and read the response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after accept(2) fails, for example because no file descriptors are left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Longer datagrams are cut off, and get FORMERR.
const QUERY_BYTES_MAX: usize = 4096;

/// An authoritative name server on one address, for UDP and TCP.
#[derive(Debug)]
pub struct Server {
    datagrams: UdpSocket,
    listener: TcpListener,
}

impl Server {
    /// Binds both sockets.
    ///
    /// # Errors
    /// As bind(2).
    pub async fn bind(address: SocketAddr) -> io::Result<Server> {
        let listener = TcpListener::bind(address).await?;
        Ok(Server { datagrams: UdpSocket::bind(listener.local_addr()?).await?, listener })
    }

    /// Serves the zone. Never returns.
    pub async fn serve(self, zone: Arc<ZoneFile>) {
        tokio::join!(serve_datagrams(&self.datagrams, &zone), accept(&self.listener, &zone));
    }
}

async fn serve_datagrams(socket: &UdpSocket, zone: &ZoneFile) {
    let mut query = vec![0; QUERY_BYTES_MAX];
    loop {
        // An error in either direction counts as packet loss.
        if let Ok((length, client)) = socket.recv_from(&mut query).await
            && let Disposition::Respond(response) =
                zone.current().respond(&query[..length], Transport::Udp, Audience::Network)
        {
            let _ = socket.send_to(&response, client).await;
        }
    }
}

async fn accept(listener: &TcpListener, zone: &Arc<ZoneFile>) {
    let mut connections = VecDeque::<JoinHandle<_>>::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        connections.retain(|connection| !connection.is_finished());
        if connections.len() >= CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
        }
        connections.push_back(tokio::spawn(serve_stream(stream, Arc::clone(zone))));
    }
}

async fn serve_stream(mut stream: TcpStream, zone: Arc<ZoneFile>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    loop {
        let exchange = async {
            let query = message::read(&mut stream).await?;
            match zone.current().respond(&query, Transport::Tcp, Audience::Network) {
                Disposition::Respond(response) => message::write(&mut stream, &response).await,
                Disposition::Forward | Disposition::Ignore => Err(io::ErrorKind::InvalidData.into()),
            }
        };
        timeout(EXCHANGE_TIMEOUT, exchange).await??;
    }
}
