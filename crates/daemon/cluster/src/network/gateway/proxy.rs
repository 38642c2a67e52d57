//! Binds the published ports, so that no other program on the node can, and relays the clients that reach them.
//!
//! The gateway takes packets from other machines before they get here. The proxy serves the rest: clients on the node
//! itself, clients of a port on a single address, IPv6 clients of a job without an IPv6 address, and all clients if the firewall is respected.
//! It hands each TCP client to the [relay process](super::relay).

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::Transport;
use daemon_node::peer::protocol::PortRecord;
use daemon_node::task;
use rustix::net::sockopt;
use sys::libc;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::records::NodePort;
use super::relay::{CLIENTS_MAX, Relay, set_reset_on_close};

const BACKLOG: i32 = 4096;
/// Delay after accept(2) fails, for example because no file descriptors are left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// A UDP client is forgotten when the job has not replied to it for this long.
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const DATAGRAM_MAX: usize = 65536;

/// The bound ports.
#[derive(Debug, Default)]
pub struct Proxies {
    bound: BTreeMap<NodePort, (PortRecord, JoinHandle<()>)>,
    /// The ports that are bound, but accept no clients yet.
    reserved: Vec<(NodePort, OwnedFd, Forward)>,
    /// The addresses of the cluster's nodes, which access rules don't restrict.
    nodes: watch::Sender<Vec<IpAddr>>,
    relay: Arc<Relay>,
}

/// Where a port leads, and for whom.
#[derive(Debug)]
struct Forward {
    record: PortRecord,
    nodes: watch::Receiver<Vec<IpAddr>>,
}

impl Proxies {
    /// Binds exactly these ports. Returns the errors of those that can't be bound. Call [`Proxies::listen`] next.
    pub async fn update(
        &mut self,
        ports: &BTreeMap<NodePort, PortRecord>,
        nodes: Vec<IpAddr>,
    ) -> BTreeMap<NodePort, String> {
        self.nodes.send_replace(nodes);
        self.reserved.clear();
        let gone: Vec<_> = self.bound.extract_if(.., |port, (record, _)| ports.get(port) != Some(record)).collect();
        for (_, (_, task)) in gone {
            task.abort();
            // The port is free only once the task has dropped its socket.
            let _ = task.await;
        }
        let mut errors = BTreeMap::new();
        for (port, record) in ports {
            if !self.bound.contains_key(port) {
                let forward = Forward { record: record.clone(), nodes: self.nodes.subscribe() };
                let kind = if record.port.transport == Transport::Udp { libc::SOCK_DGRAM } else { libc::SOCK_STREAM };
                let port_number = record.port.node_port;
                match record
                    .port
                    .address
                    .map_or_else(|| bind(kind, port_number), |it| bind_one(kind, (it, port_number).into()))
                {
                    Ok(socket) => self.reserved.push((*port, socket, forward)),
                    Err(error) => drop(errors.insert(*port, error.to_string())),
                }
            }
        }
        errors
    }

    /// Starts to serve the new ports. The gateway must have them by now: it would take the packets of a client from
    /// another machine that connected earlier, and the job would reset that connection.
    pub fn listen(&mut self) {
        for (port, socket, forward) in self.reserved.drain(..) {
            let record = forward.record.clone();
            match start(socket, forward, Arc::clone(&self.relay)) {
                Ok(task) => drop(self.bound.insert(port, (record, task))),
                // Another program has just taken the port. The next update reports that.
                Err(error) => tracing::warn!(port = record.port.node_port, %error, "can't listen on a published port"),
            }
        }
    }
}

impl Forward {
    fn admits(&self, client: SocketAddr) -> bool {
        let client = client.ip().to_canonical();
        let is_listed = |networks: Vec<ipnet::IpNet>| networks.iter().any(|network| network.contains(&client));
        client.is_loopback() || self.nodes.borrow().contains(&client) || self.record.clients().is_none_or(is_listed)
    }

    fn target(&self) -> io::Result<SocketAddr> {
        let address = self.record.addresses.first().ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(SocketAddr::new(*address, self.record.port.job_port))
    }
}

fn start(socket: OwnedFd, forward: Forward, relay: Arc<Relay>) -> io::Result<JoinHandle<()>> {
    if forward.record.port.transport == Transport::Udp {
        return Ok(task::spawn(serve_udp(UdpSocket::from_std(socket.into())?, forward)));
    }
    // Each client's socket inherits this.
    set_reset_on_close(&socket, true)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(task::spawn(serve_tcp(TcpListener::from_std(socket.into())?, forward, relay)))
}

/// Binds a port on all addresses of both IP versions.
fn bind(kind: i32, port: u16) -> io::Result<OwnedFd> {
    let open = |domain| sys::socket::socket(domain, kind | libc::SOCK_NONBLOCK, 0);
    let (socket, any): (_, IpAddr) = match open(libc::AF_INET6) {
        Ok(socket) => (socket, Ipv6Addr::UNSPECIFIED.into()),
        Err(_) => (open(libc::AF_INET)?, Ipv4Addr::UNSPECIFIED.into()),
    };
    if any.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    // For UDP, this option would let other programs bind the port too.
    sockopt::set_socket_reuseaddr(&socket, kind == libc::SOCK_STREAM)?;
    rustix::net::bind(&socket, &SocketAddr::new(any, port))?;
    Ok(socket)
}

/// Binds a port on one address, which the node may lack or get only later.
fn bind_one(kind: i32, address: SocketAddr) -> io::Result<OwnedFd> {
    let domain = if address.is_ipv6() { libc::AF_INET6 } else { libc::AF_INET };
    let socket = sys::socket::socket(domain, kind | libc::SOCK_NONBLOCK, 0)?;
    sockopt::set_ip_freebind(&socket, true)?;
    sockopt::set_socket_reuseaddr(&socket, kind == libc::SOCK_STREAM)?;
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

async fn serve_tcp(listener: TcpListener, forward: Forward, relay: Arc<Relay>) {
    loop {
        let Ok((client, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if let Ok(target) = forward.target()
            && forward.admits(from)
            && let Err(error) = relay.take(&client, target).await
        {
            tracing::warn!(port = forward.record.port.node_port, %error, "can't relay a client of a published port");
        }
    }
}

async fn serve_udp(socket: UdpSocket, forward: Forward) {
    let socket = Arc::new(socket);
    let mut clients = HashMap::new();
    let mut replies = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        tokio::select! {
            Some(Ok(client)) = replies.join_next() => drop(clients.remove(&client)),
            received = socket.recv_from(&mut buffer) => {
                let Ok((len, client)) = received else { continue };
                if !clients.contains_key(&client)
                    && clients.len() < CLIENTS_MAX
                    && forward.admits(client)
                    && let Ok(job) = connect_udp(&forward).await
                {
                    replies.spawn(relay_replies(Arc::clone(&job), Arc::downgrade(&socket), client));
                    clients.insert(client, job);
                }
                if let Some(job) = clients.get(&client) {
                    // An error is packet loss.
                    let _ = job.send(&buffer[..len]).await;
                }
            }
        }
    }
}

async fn connect_udp(forward: &Forward) -> io::Result<Arc<UdpSocket>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(forward.target()?).await?;
    Ok(Arc::new(socket))
}

/// Sends the job's datagrams to the client until there are no more, and returns the client.
async fn relay_replies(job: Arc<UdpSocket>, port: Weak<UdpSocket>, client: SocketAddr) -> SocketAddr {
    while let Ok(Ok(())) = tokio::time::timeout(UDP_IDLE_TIMEOUT, job.readable()).await {
        // Allocated for each datagram, so that idle clients hold no buffer.
        let mut buffer = Vec::with_capacity(DATAGRAM_MAX);
        if let (Ok(_), Some(port)) = (job.try_recv_buf(&mut buffer), port.upgrade()) {
            let _ = port.try_send_to(&buffer, client);
        }
    }
    client
}
