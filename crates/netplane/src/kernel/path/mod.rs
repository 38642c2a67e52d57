//! Carries TCP packets between the job's `eth0` and its TUN device inside the kernel.
//!
//! ```text
//!  node <-> TUN device <-------- shortcut --------> veth <-> the job's eth0
//!               +-----> pump <-> TAP device <--------+
//! ```
//!
//! To the node it looks as if the pump had read and written every packet, so routes, tunnel and gateways are the same for both engines.

mod programs;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;

use api::GatewayId;
use rustc_hash::FxHashMap;
use sys::net::ebpf::{Link, Map, SharedWords};
use sys::net::netlink::Netlink;
use sys::net::tun::Tap;

/// The TAP device holds the first packets of all connections until the commit.
const QUEUE_PACKETS: u32 = 16_384;
const EXCEPTIONS_MAX: u32 = 65_536;
/// The remote address as IPv6, the remote port and the local port.
const KEY_LEN: usize = 20;

// The shared words.
const MODE: usize = 0;
/// Whether the pump must see incoming SYNs, for the access rules.
const CHECKS_SYNS: usize = 1;
/// The index of the gateway interface. Unless it is 0, the pump sees outgoing SYNs, to choose their gateway.
const GATEWAY_DEVICE: usize = 2;
/// Whether the pump must see outgoing SYNs, for the services or the policy.
const CHECKS_OUTGOING_SYNS: usize = 3;
/// The number of exceptions of each [`Selector`].
const COUNTS: usize = 4;
const WORDS: usize = 9;

/// The route of the job's TCP packets. All others always pass the pump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Outgoing packets are dropped, and incoming ones queue for the pump.
    Drop,
    /// Through the pump. While that is parked, they queue in both directions.
    Pump,
    Shortcut,
}

/// Packets that the shortcut treats specially.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Selector {
    /// Outgoing, by local port and remote address.
    Flow(u16, SocketAddr),
    /// Outgoing, by remote address.
    Port(SocketAddr),
    /// Outgoing, by remote host.
    Host(IpAddr),
    /// Incoming, by local port and remote address. They go to the pump.
    Handshake(u16, SocketAddr),
    /// Both directions, by local port and remote address. They go to the pump. It excludes a `Flow` with the same key.
    Rewritten(u16, SocketAddr),
}

impl Selector {
    /// The word with the count of its kind, and its key.
    fn encode(self) -> (usize, [u8; KEY_LEN]) {
        let (kind, port, remote) = match self {
            Selector::Flow(port, remote) => (0, port, remote),
            Selector::Port(remote) => (1, 0, remote),
            Selector::Host(host) => (2, 0, (host, 0).into()),
            Selector::Handshake(port, remote) => (3, port, remote),
            Selector::Rewritten(port, remote) => (4, port, remote),
        };
        let host = match remote.ip() {
            IpAddr::V4(host) => host.to_ipv6_mapped(),
            IpAddr::V6(host) => host,
        };
        let mut key = [0; KEY_LEN];
        key.copy_from_slice(&[&host.octets()[..], &remote.port().to_be_bytes(), &port.to_be_bytes()].concat());
        (COUNTS + kind, key)
    }
}

/// The devices and programs.
#[derive(Debug)]
pub(crate) struct Path {
    /// A socket in the node's namespace.
    netlink: Netlink,
    veth: u32,
    shared: SharedWords,
    /// The value is a gateway's MAC address, or 0 for the pump.
    map: Map<KEY_LEN>,
    exceptions: FxHashMap<Selector, Option<GatewayId>>,
    /// The map lacks an exception, so the shortcut is unusable until they are replaced.
    has_overflowed: bool,
    links: Vec<Link>,
}

impl Path {
    /// Creates `eth0` in the job's namespace, in [`Mode::Drop`]. Also returns the TAP device.
    pub(super) fn create(
        namespace: BorrowedFd<'_>,
        tun_name: &str,
        (addresses, hardware_address): (&[IpAddr], [u8; 6]),
        mtu: u32,
    ) -> io::Result<(Path, OwnedFd)> {
        let (shared, map) = (SharedWords::new(WORDS)?, Map::hash(EXCEPTIONS_MAX)?);
        let mut netlink = Netlink::open()?;
        let names = ["v", "t"].map(|suffix| format!("{tun_name}{suffix}"));
        for stale in netlink.find_links(&names)? {
            // The devices of the TUN device's former user may still be on their way out.
            drop(netlink.delete_link(stale.index));
        }
        let device = Tap::create(&names[1], hardware_address)?;
        device.offload_tcp()?;
        netlink.add_veth(&names[0], "eth0", namespace)?;
        let [tun, veth, tap] =
            [netlink.link(tun_name)?, netlink.link(&names[0])?, netlink.link(&names[1])?].map(|link| link.index);
        let exceptions = FxHashMap::default();
        let mut path = Path { netlink, veth, shared, map, exceptions, has_overflowed: false, links: Vec::new() };
        path.links = vec![
            programs::outgoing(&path, addresses, tun, tap).load_classifier()?.attach_to_ingress(veth)?,
            programs::incoming(&path, hardware_address).load_classifier()?.attach_to_egress(tun)?,
            programs::from_pump(&path, mtu).load_classifier()?.attach_to_ingress(tap)?,
        ];
        for (name, index) in names.iter().zip([veth, tap]) {
            // This fails on a kernel without IPv6.
            let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1");
            path.netlink.set_noarp(index)?;
            path.netlink.set_up(index, Some(mtu), (index == tap).then_some(QUEUE_PACKETS))?;
        }
        Ok((path, device.into()))
    }

    pub(super) fn set_mode(&self, mode: Mode) {
        let mode = if mode == Mode::Shortcut && self.has_overflowed { Mode::Pump } else { mode };
        self.shared.words()[MODE].store(mode as u64, SeqCst);
    }

    pub(crate) fn set_checks_syns(&self, incoming: bool, outgoing: bool) {
        self.shared.words()[CHECKS_SYNS].store(incoming.into(), SeqCst);
        self.shared.words()[CHECKS_OUTGOING_SYNS].store(outgoing.into(), SeqCst);
    }

    /// Replaces all exceptions but the handshakes.
    pub(crate) fn set_exceptions(&mut self, wanted: FxHashMap<Selector, Option<GatewayId>>) {
        let has_gateways = wanted.values().any(Option::is_some);
        let device = has_gateways.then(|| self.netlink.link(api::GATEWAY_DEVICE).ok()).flatten();
        self.has_overflowed = device.is_none() && has_gateways;
        self.shared.words()[GATEWAY_DEVICE].store(device.map_or(0, |device| device.index.into()), SeqCst);
        self.retain(|selector| matches!(selector, Selector::Handshake(..)) || wanted.contains_key(selector));
        wanted.into_iter().for_each(|(selector, gateway)| self.add(selector, gateway));
    }

    /// Sends packets through a gateway, or else to the pump.
    pub(crate) fn add(&mut self, selector: Selector, gateway: Option<GatewayId>) {
        if self.exceptions.get(&selector) == Some(&gateway) {
            return;
        }
        let ((count, key), mut value) = (selector.encode(), [0; 8]);
        value[..6].copy_from_slice(&gateway.map(GatewayId::mac_address).unwrap_or_default());
        if self.map.insert(&key, u64::from_ne_bytes(value)).is_err() {
            self.has_overflowed = true;
            self.shared.words()[MODE].fetch_min(Mode::Pump as u64, SeqCst);
        } else if self.exceptions.insert(selector, gateway).is_none() {
            self.shared.words()[count].fetch_add(1, SeqCst);
        }
    }

    pub(crate) fn remove(&mut self, selector: Selector) {
        if self.exceptions.remove(&selector).is_some() {
            let (count, key) = selector.encode();
            // A handshake and a former flow may have shared the entry.
            let _ = self.map.remove(&key);
            self.shared.words()[count].fetch_sub(1, SeqCst);
        }
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&Selector) -> bool) {
        let stale: Vec<_> = self.exceptions.keys().filter(|selector| !is_kept(selector)).copied().collect();
        stale.into_iter().for_each(|selector| self.remove(selector));
    }
}

impl Drop for Path {
    /// Closed connections would keep the namespace and its veth for minutes.
    fn drop(&mut self) {
        drop(self.netlink.delete_link(self.veth));
    }
}
