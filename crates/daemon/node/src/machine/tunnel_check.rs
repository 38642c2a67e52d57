//! Probes the tunnel between nodes ([`node_net::tunnel`]).
//!
//! A working TCP connection between daemons proves nothing about the tunnel: a firewall may drop its UDP datagrams, or
//! the fragments of large ones. So while the tunnel exists, each daemon sends small and large probe frames through it,
//! and echoes those of other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{Finding, NodeAddress};
use node_net::tunnel::{DEVICE, mac_address};
use parking_lot::{Mutex, MutexGuard};
use sys::net::netlink::{Link, Netlink};
use sys::net::packet::FrameSocket;

/// Interval between probes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the small and large probes to a node that has not echoed them yet, for which a migration may wait.
const FIRST_INTERVAL: Duration = Duration::from_millis(100);
/// The number of nodes with a working tunnel that are probed per interval. They take turns.
const NODES_PER_INTERVAL: usize = 16;
/// Number of consecutive lost probes after which the tunnel counts as broken.
const LOST_PROBES_MAX: u32 = 4;
/// IEEE 802 "Local Experimental EtherType 1".
const ETHERTYPE: u16 = 0x88b5;
/// Length of an Ethernet header, and of the shortest frame.
const HEADER_LEN: usize = 14;
const SHORT_LEN: usize = 60;
/// Offset of the byte that distinguishes a probe from its echo.
const KIND: usize = HEADER_LEN;
const PROBE: u8 = 1;
const ECHO: u8 = 2;

/// The state of the tunnel to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelState {
    /// Probes are echoed.
    Open,
    /// The tunnel is new: no probe was echoed yet, and too few were lost to call it broken.
    Unconfirmed,
    /// Only small packets pass.
    ShortOnly,
    /// No probe is echoed.
    Closed,
    /// The tunnel device could not be created, for this reason.
    Missing(String),
}

/// Checks the tunnel for as long as there is one.
#[derive(Debug, Default)]
pub(crate) struct TunnelCheck(Arc<Mutex<ProbeState>>);

#[derive(Debug, Default)]
struct ProbeState {
    runs: bool,
    /// The small and the large probes, by the node's MAC address.
    probes: BTreeMap<[u8; 6], [Probes; 2]>,
    /// The position of the node whose turn is next.
    turn: usize,
}

#[derive(Debug, Default, Clone, Copy)]
struct Probes {
    /// The number of intervals with a probe since the last echo.
    lost: u32,
    was_echoed: bool,
}

impl ProbeState {
    /// Returns the nodes to probe in this interval: the new ones, those that have missed an echo, and some of the others.
    fn begin_interval(&mut self, nodes: &BTreeSet<[u8; 6]>) -> Vec<[u8; 6]> {
        self.probes.retain(|node, _| nodes.contains(node));
        let first = self.turn.checked_rem(nodes.len()).unwrap_or(0);
        self.turn = first + NODES_PER_INTERVAL;
        let mut due = Vec::new();
        for (position, node) in nodes.iter().enumerate() {
            let probes = self.probes.entry(*node).or_default();
            let has_turn = (position + nodes.len() - first) % nodes.len() < NODES_PER_INTERVAL;
            if has_turn || probes.iter().any(|probes| probes.lost > 0 || !probes.was_echoed) {
                probes.iter_mut().for_each(|probes| probes.lost = probes.lost.saturating_add(1));
                due.push(*node);
            }
        }
        due
    }

    fn unconfirmed(&self) -> Vec<[u8; 6]> {
        self.probes.keys().copied().filter(|node| self.of(*node) == TunnelState::Unconfirmed).collect()
    }

    fn of(&self, node: [u8; 6]) -> TunnelState {
        match self.probes.get(&node) {
            Some([short, _]) if short.lost >= LOST_PROBES_MAX => TunnelState::Closed,
            Some([_, long]) if long.lost >= LOST_PROBES_MAX => TunnelState::ShortOnly,
            Some([short, long]) if short.was_echoed && long.was_echoed => TunnelState::Open,
            _ => TunnelState::Unconfirmed,
        }
    }
}

fn lock(state: &Mutex<ProbeState>) -> MutexGuard<'_, ProbeState> {
    // The state is only counters, which are usable after a panic.
    state.lock()
}

impl TunnelCheck {
    /// Starts the checks, unless they are running. They end with the tunnel.
    pub(crate) fn start(&self) {
        if std::mem::replace(&mut lock(&self.0).runs, true) {
            return;
        }
        let state = Arc::clone(&self.0);
        let check = move || {
            let mut ended = Ok(());
            while ended.is_ok() {
                ended = run(&state);
            }
            tracing::debug!(?ended, "the checks of the tunnel have ended");
            *lock(&state) = ProbeState::default();
        };
        if let Err(error) = std::thread::Builder::new().name("tunnel".into()).spawn(check) {
            tracing::warn!(%error, "can't check the tunnel");
            lock(&self.0).runs = false;
        }
    }

    /// The state of the tunnel to a node.
    pub(crate) fn tunnel_state(&self, node: &NodeAddress) -> TunnelState {
        lock(&self.0).of(mac_address(node.peer.ip()))
    }
}

/// Sends and echoes probes until the tunnel device has changed. Fails when it is gone.
fn run(state: &Mutex<ProbeState>) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    let link = Some(netlink.link(DEVICE)?).filter(|link| link.up).ok_or(ErrorKind::NetworkDown)?;
    let socket = FrameSocket::open(link.index, ETHERTYPE, FIRST_INTERVAL)?;
    let mut buffer = vec![0; HEADER_LEN + link.mtu as usize];
    let (mut next, mut next_first) = (Instant::now(), Instant::now());
    loop {
        if next <= Instant::now() {
            next = Instant::now() + INTERVAL;
            // The device may have been recreated, or its MTU changed.
            let now = netlink.link(DEVICE)?;
            if (now.index, now.mtu) != (link.index, link.mtu) {
                return Ok(());
            }
            let nodes: BTreeSet<_> =
                netlink.neighbours(link.index)?.into_iter().map(|(_, ethernet)| ethernet).collect();
            let due = lock(state).begin_interval(&nodes);
            next_first = Instant::now() + FIRST_INTERVAL;
            send_probes(&link, &socket, due);
        } else if next_first <= Instant::now() {
            next_first = Instant::now() + FIRST_INTERVAL;
            let due = lock(state).unconfirmed();
            send_probes(&link, &socket, due);
        }
        match socket.receive(&mut buffer) {
            Ok(frame) => handle_frame(frame.len(), &mut buffer, &socket, state),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            // The device was removed, and may exist again.
            Err(error) if error.kind() == ErrorKind::NetworkDown => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

fn send_probes(link: &Link, socket: &FrameSocket, nodes: Vec<[u8; 6]>) {
    for node in nodes {
        for len in [SHORT_LEN, HEADER_LEN + link.mtu as usize] {
            let mut frame = vec![0; len];
            frame[..6].copy_from_slice(&node);
            frame[6..12].copy_from_slice(&link.ethernet.unwrap_or_default());
            frame[12..14].copy_from_slice(&ETHERTYPE.to_be_bytes());
            frame[KIND] = PROBE;
            // A failed send shows up as a missing echo.
            let _ = socket.send(&frame);
        }
    }
}

/// Echoes a probe with a frame of the same length, or records an echo.
fn handle_frame(len: usize, frame: &mut [u8], socket: &FrameSocket, state: &Mutex<ProbeState>) {
    let Some(frame) = frame.get_mut(..len).filter(|frame| frame.len() > KIND) else { return };
    let mut sender = [0; 6];
    sender.copy_from_slice(&frame[6..12]);
    match frame[KIND] {
        PROBE => {
            frame.copy_within(..6, 6);
            frame[..6].copy_from_slice(&sender);
            frame[KIND] = ECHO;
            let _ = socket.send(frame);
        }
        ECHO => {
            if let Some(probes) = lock(state).probes.get_mut(&sender) {
                probes[usize::from(len > SHORT_LEN)] = Probes { lost: 0, was_echoed: true };
            }
        }
        _ => {}
    }
}

/// The finding for a tunnel state, unless the tunnel works.
pub fn finding(node: &NodeAddress, tunnel_state: TunnelState) -> Option<Finding> {
    let NodeAddress { name, peer, .. } = node;
    let port = peer.port();
    match tunnel_state {
        TunnelState::Open | TunnelState::Unconfirmed => None,
        TunnelState::Missing(reason) => Some(Finding::new(
            format!("this node has no tunnel to node {name}: {reason}"),
            "clients on each of the two nodes' links can't reach the jobs on the other node",
            format!(
                "modprobe vxlan; on Debian and Ubuntu the module is in the package of the kernel. If another program uses UDP \
                 port {port}, give all daemons another one: --listen IP:PORT"
            ),
        )),
        TunnelState::Closed => Some(Finding::new(
            format!("the tunnel to node {name} is blocked: UDP datagrams to or from {peer} are lost"),
            "clients on each of the two nodes' links can't reach the jobs on the other node",
            format!(
                "let UDP port {port} pass between the nodes, in the firewalls of both and in those between (in a cloud: its \
                 security groups): nft list ruleset | grep -n drop; iptables -S INPUT"
            ),
        )),
        TunnelState::ShortOnly => Some(Finding::new(
            format!("the tunnel to node {name} drops large packets: fragments of UDP datagrams to {peer} are lost"),
            "connections that were opened before the cluster had a tunnel hang when their job moves to that node",
            format!(
                "allow fragments to UDP port {port}, or give the uplinks and the network between the nodes \
                 an MTU that is 70 bytes larger than that of the clients"
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn working_tunnels_take_turns_and_a_broken_one_is_probed_until_it_is_closed() {
        let nodes: BTreeSet<_> = (0..48).map(|node| [node; 6]).collect();
        let (mut state, broken) = (ProbeState::default(), [40; 6]);
        let mut interval = |lost: Option<[u8; 6]>| {
            let due = state.begin_interval(&nodes);
            for node in due.iter().filter(|node| Some(**node) != lost) {
                state.probes.insert(*node, [Probes { lost: 0, was_echoed: true }; 2]);
            }
            (due.len(), state.of(broken) == TunnelState::Closed)
        };
        assert_eq!(interval(None), (48, false));
        let intervals = [(); 5].map(|()| interval(Some(broken)));
        assert_eq!(intervals, [(16, false), (16, false), (17, false), (17, false), (16, true)]);
    }
}
