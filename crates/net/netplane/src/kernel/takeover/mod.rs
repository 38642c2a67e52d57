//! Lets a new version of a job take over the kernel listeners of the old one, without refusing or resetting a connection.
//!
//! As in [`netstack::Stack::begin_takeover`], each listener belongs to a [`Party`], and the neutral ones hold connections.
//! The kernel moves an unaccepted connection only when its listener closes. So those that wait at the old version at the
//! switch stay there, and count as its open connections.
//!
//! | module | purpose |
//! | --- | --- |
//! | `selector` | the programs that share the ports, and select the listener for a new connection |
//! | `listeners` | tracks the listeners and their parties |
//! | `binding` | a listener's address, and the holders |
//! | `local_clients` | finds the party of a connection from inside the job |
//! | `owners` | finds the descriptors of sockets |
//! | `probes` | tests whether the new version accepts connections |

mod binding;
mod listeners;
mod local_clients;
mod owners;
mod probes;
mod selector;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use netstack::Party;
use sys::fd::epoll::{Epoll, Interest};
use sys::socket::tcp_diag::{self, States, TcpSocket};

use self::listeners::Listeners;
use self::local_clients::LocalClients;
pub(crate) use self::local_clients::connect;
use self::owners::Owners;
use self::probes::Probes;
use crate::bridge::takeover::{Lineage, TakeoverStatus, TakeoverStep, well_known};

/// How long the end of a takeover waits for the handshakes at the holders.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(100);

/// A takeover in progress. All methods must be called in the job's network namespace.
pub(crate) struct Takeover {
    owners: Owners,
    listeners: Listeners,
    clients: LocalClients,
    probes: Probes,
    hold: bool,
    required: BTreeSet<u16>,
    /// The unfinished handshakes that began before the selection last changed.
    handshakes: Vec<TcpSocket>,
    /// The result of the previous count.
    old_connections: usize,
}

impl Takeover {
    /// Executes a step. An event with `token` calls for [`Takeover::admit_local_clients`].
    pub(crate) fn step(slot: &mut Option<Takeover>, step: TakeoverStep, epoll: &Epoll, token: u64) -> TakeoverStatus {
        let result = match step {
            TakeoverStep::Begin { init, ancestor, hold, ports } => Takeover::new(Lineage { init, ancestor }, hold)
                .and_then(|takeover| {
                    epoll.add(takeover.clients.as_fd(), token, Interest::IN | Interest::EDGE)?;
                    slot.insert(takeover).begin(ports)
                }),
            TakeoverStep::End => slot.take().map_or(Ok(()), Takeover::end).map(|()| TakeoverStatus::default()),
            step => slot.as_mut().map_or(Ok(TakeoverStatus::default()), |takeover| takeover.advance(step)),
        };
        result.unwrap_or_else(|error| {
            tracing::warn!(%error, "a step of the takeover has failed");
            let obstacle = Some(format!("its ports can't be taken over: {error}"));
            let known = slot.as_ref().map(Takeover::port_status).unwrap_or_default();
            // Without a count, the old version gets its whole grace period.
            TakeoverStatus { obstacle, old_connections: 1, ..known }
        })
    }

    /// Lets the waiting connections from inside the job proceed.
    pub(crate) fn admit_local_clients(&mut self) {
        // A program may connect to the listener that it has just opened. The next step reports a failure.
        let _ = self.listeners.refresh(&self.owners);
        self.clients.admit(&self.owners);
    }

    fn new(lineage: Lineage, hold: bool) -> io::Result<Takeover> {
        let listeners = Listeners::new()?;
        Ok(Takeover {
            owners: Owners { lineage },
            clients: LocalClients::attach(&listeners.selector)?,
            listeners,
            probes: Probes::default(),
            hold,
            required: BTreeSet::new(),
            handshakes: Vec::new(),
            old_connections: 0,
        })
    }

    fn begin(&mut self, ports: Option<Vec<u16>>) -> io::Result<TakeoverStatus> {
        self.listeners.begin(&self.owners)?;
        self.required = match ports {
            Some(ports) => ports.into_iter().collect(),
            None => well_known(&self.listeners.old_ports, ephemeral_ports()?),
        };
        if self.hold {
            self.listeners.hold(&self.owners)?;
            self.begin_draining()?;
        }
        Ok(self.port_status())
    }

    fn advance(&mut self, step: TakeoverStep) -> io::Result<TakeoverStatus> {
        if matches!(step, TakeoverStep::Switch) {
            self.listeners.selector.switch();
        }
        self.listeners.refresh(&self.owners)?;
        match step {
            TakeoverStep::Start(inodes) => {
                self.probes = Probes::default();
                self.listeners.inherit(&inodes, &self.owners)?;
            }
            TakeoverStep::Probe => {
                let is_required = |address: &std::net::SocketAddr| self.required.contains(&address.port());
                self.probes.advance(self.listeners.addresses(Party::New).filter(is_required))?;
            }
            TakeoverStep::Switch => self.begin_draining()?,
            TakeoverStep::Look => {
                // In the middle of accept(2), a connection is neither in a queue nor in a process. So zero must be
                // counted twice.
                let count = self.count_old_connections()?;
                let previous = std::mem::replace(&mut self.old_connections, count);
                let old_connections = if count == 0 { previous } else { count };
                return Ok(TakeoverStatus {
                    old_connections,
                    obstacle: self.listeners.stranded(),
                    ..self.port_status()
                });
            }
            TakeoverStep::Begin { .. } | TakeoverStep::End => {}
        }
        Ok(self.port_status())
    }

    fn end(mut self) -> io::Result<()> {
        self.listeners.selector.switch();
        // The kernel resets a connection whose final ACK it processes while the listener closes.
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        while self.hold && self.count_handshakes() > 0 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.clients.detach(&self.owners);
        self.listeners.end(&self.owners)
    }

    fn begin_draining(&mut self) -> io::Result<()> {
        self.handshakes = self.listeners.on_old_ports(States::HANDSHAKE)?;
        self.old_connections = self.count_old_connections()?;
        Ok(())
    }

    fn count_handshakes(&mut self) -> usize {
        let is_unfinished = |socket: TcpSocket| socket.is_in(States::HANDSHAKE);
        self.handshakes.retain(|it| tcp_diag::find(it.local, it.remote).ok().flatten().is_some_and(is_unfinished));
        self.handshakes.len()
    }

    /// Looks at the stages of a connection in their order, so that one that advances meanwhile isn't missed.
    fn count_old_connections(&mut self) -> io::Result<usize> {
        let handshakes = self.count_handshakes();
        self.listeners.refresh(&self.owners)?;
        let (connections, open) = (self.listeners.on_old_ports(States::CONNECTED)?, self.owners.of(Party::Old));
        let accepted = connections.iter().filter(|socket| open.contains(socket.inode)).count();
        Ok(handshakes + self.listeners.waiting(Party::Old) + accepted)
    }

    fn port_status(&self) -> TakeoverStatus {
        let listening = self.listeners.addresses(Party::New).map(|address| address.port()).collect();
        TakeoverStatus::of_ports(&self.required, &listening, &self.probes.served)
    }
}

fn ephemeral_ports() -> io::Result<(u16, u16)> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
    let mut ports = text.split_whitespace().filter_map(|port| port.parse().ok());
    ports.next().zip(ports.next()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}
