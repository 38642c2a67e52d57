//! Keeps each peer of a `SO_REUSEPORT` group with its UDP socket through a migration.
//!
//! Linux selects a member by a hash whose secret belongs to the node. So the source asks its kernel which socket each recent
//! flow reaches. On the target, the forwarder writes that member's index into the source MAC address of the flow's frames, where
//! the restored group's program reads it (`checkpoint_descriptors::kinds::reuseport`). New flows get the target's hash.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use sys::socket::diag;

use super::ip_header::addresses_of;
use super::udp_sockets::datagram_sockets;
use crate::clock::Clock;
use crate::recent::Recent;

const UDP: u8 = 17;
const FRAGMENT: u8 = 44;
/// The entries of a generation. A name server has a new flow for each request, and the pause looks those up.
const FIRST_DATAGRAMS: usize = 512;
const SESSIONS: usize = 32 << 10;

/// The local and the remote address.
type Flow = (SocketAddr, SocketAddr);

/// The socket that receives a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Receiver {
    Unknown,
    /// The kernel's hash selects the socket with this inode.
    Hashed(u64),
    /// An earlier migration has tied it to the member with this index.
    Pinned(u16),
}

/// A job's recent UDP flows. Clones share them.
#[derive(Clone, Default)]
pub struct UdpSessions(Arc<Mutex<Flows>>);

/// The flows of a paused job that reach a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UdpSessionsImage(Vec<(Flow, Receiver)>);

/// Looks flows up for one migration.
pub struct UdpSessionSurvey {
    sessions: UdpSessions,
    /// The ports that several sockets share, and a sock_diag socket in the job if there are any.
    groups: Option<(BTreeSet<u16>, OwnedFd)>,
}

struct Flows {
    clock: Clock,
    /// The flows of one datagram are apart, so that they don't displace sessions.
    first: Recent<Flow, Receiver>,
    repeated: Recent<Flow, Receiver>,
}

impl Default for Flows {
    fn default() -> Flows {
        Flows::new(Vec::new())
    }
}

impl Flows {
    fn new(repeated: Vec<(Flow, Receiver)>) -> Flows {
        let clock = Clock::start();
        let first = Recent::new(Vec::new(), clock.now()).holding(FIRST_DATAGRAMS);
        Flows { first, repeated: Recent::new(repeated, clock.now()).holding(SESSIONS), clock }
    }

    fn entries(&mut self, ports: &BTreeSet<u16>) -> Vec<(Flow, Receiver)> {
        let now = self.clock.now();
        let all = self.first.entries(now).into_iter().chain(self.repeated.entries(now));
        all.filter(|((local, _), _)| ports.contains(&local.port())).collect()
    }
}

impl UdpSessions {
    /// Notes a packet for the job, and returns the index of the member that must get it.
    pub(crate) fn note(&self, packet: &[u8]) -> Option<u16> {
        let (flow, Flows { clock, first, repeated }) = (flow_of(packet)?, &mut *self.lock());
        let now = clock.now();
        match (repeated.get(flow, now), first.remove(flow)) {
            (Some(Receiver::Pinned(index)), _) => return Some(index),
            (Some(_), _) => {}
            (None, Some(receiver)) => repeated.insert(flow, receiver, now),
            (None, None) => first.insert(flow, Receiver::Unknown, now),
        }
        None
    }

    /// Looks up the flows so far, which leaves few for the pause. `init` is a process in the job's network `namespace`.
    ///
    /// # Errors
    /// As sock_diag(7).
    pub fn survey(&self, init: i32, namespace: BorrowedFd<'_>) -> io::Result<UdpSessionSurvey> {
        let is_idle = {
            let flows = self.lock();
            flows.first.is_empty() && flows.repeated.is_empty()
        };
        let sockets = if is_idle { Vec::new() } else { datagram_sockets(init) };
        let (mut bound, unconnected) = (HashSet::new(), sockets.iter().filter(|it| it.remote.is_none()));
        let shared = unconnected.filter_map(|it| it.local).filter(|local| !bound.insert(*local));
        let ports = BTreeSet::from_iter(shared.map(|local| local.port()));
        let open = || {
            sys::helper_thread::run("udp sessions", || {
                sys::namespaces::enter_namespaces(namespace, libc::CLONE_NEWNET).and_then(|()| diag::open())
            })
        };
        let diag = (!ports.is_empty()).then(open).transpose()?;
        let survey = UdpSessionSurvey { sessions: self.clone(), groups: diag.map(|diag| (ports, diag)) };
        survey.image().map(|_| survey)
    }

    /// Replaces the flows with those of a restored job. `members` has the index of each socket by its inode on the source.
    pub fn restore(&self, image: UdpSessionsImage, members: &HashMap<u64, u16>) {
        let pin = |(flow, receiver)| match receiver {
            Receiver::Hashed(inode) => Some((flow, Receiver::Pinned(*members.get(&inode)?))),
            Receiver::Pinned(_) => Some((flow, receiver)),
            Receiver::Unknown => None,
        };
        *self.lock() = Flows::new(image.0.into_iter().filter_map(pin).collect());
    }

    fn lock(&self) -> MutexGuard<'_, Flows> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for UdpSessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UdpSessions").finish_non_exhaustive()
    }
}

impl UdpSessionSurvey {
    /// The flows with their sockets. The job's packets don't wait for the lookups.
    ///
    /// # Errors
    /// As sock_diag(7).
    pub fn image(&self) -> io::Result<UdpSessionsImage> {
        let Some((ports, diag)) = &self.groups else { return Ok(UdpSessionsImage::default()) };
        let mut flows = self.sessions.lock().entries(ports);
        for (flow, receiver) in flows.iter_mut().filter(|(_, receiver)| *receiver == Receiver::Unknown) {
            let Some(inode) = diag::unconnected_udp_receiver(diag, flow.0, flow.1)? else { continue };
            *receiver = Receiver::Hashed(inode);
            let Flows { first, repeated, .. } = &mut *self.sessions.lock();
            [first, repeated].into_iter().for_each(|table| table.replace(*flow, *receiver));
        }
        Ok(UdpSessionsImage(flows))
    }
}

impl Drop for UdpSessionSurvey {
    /// After an abort, a change of a group would make the results wrong.
    fn drop(&mut self) {
        let Some((ports, _)) = &self.groups else { return };
        let flows = &mut *self.sessions.lock();
        for (flow, _) in flows.entries(ports).into_iter().filter(|(_, it)| matches!(it, Receiver::Hashed(_))) {
            [&mut flows.first, &mut flows.repeated].into_iter().for_each(|it| it.replace(flow, Receiver::Unknown));
        }
    }
}

impl UdpSessionsImage {
    /// Whether it has no flow.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The flow of a UDP datagram or of its first fragment, whose Ethernet header the reassembled datagram gets.
fn flow_of(packet: &[u8]) -> Option<Flow> {
    let addresses = addresses_of(packet)?;
    let word = |at: usize| Some(u16::from_be_bytes(*packet.get(at..)?.first_chunk()?));
    let at = match (addresses.source, addresses.protocol) {
        (IpAddr::V4(_), UDP) if word(6)? & 0x1fff == 0 => usize::from(packet[0] & 0x0f) * 4,
        (IpAddr::V6(_), UDP) => 40,
        (IpAddr::V6(_), FRAGMENT) if *packet.get(40)? == UDP && word(42)? >> 3 == 0 => 48,
        _ => return None,
    };
    Some(((addresses.destination, word(at + 2)?).into(), (addresses.source, word(at)?).into()))
}
