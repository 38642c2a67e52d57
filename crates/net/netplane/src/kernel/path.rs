//! Carries TCP packets between the job's `eth0` and its TUN device inside the kernel.
//!
//! ```text
//!  node <-> TUN device <-------- shortcut --------> veth <-> the job's eth0
//!               +-----> pump <-> TAP device <--------+
//! ```
//!
//! To the node it looks as if the pump had read and written every packet, so routes, tunnel and gateways are the same for both engines.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use api::GatewayId;
use rustc_hash::FxHashMap;
use sys::bpf_loader;
use sys::net::ebpf::{Address, Map, Object, Shared};
use sys::net::netlink::{Netlink, TcHook};
use sys::net::tc::Attachment;
use sys::net::tun::Tap;
use zerocopy::FromBytes;

use super::translations::{Form, KEY_LEN, Translations, flow_key};
use crate::resolver::RESOLVER;

/// The TAP device holds the first packets of all connections until the commit.
const QUEUE_PACKETS: u32 = 16_384;

/// `control` of bpf/kernel_path.bpf.c.
#[derive(Debug, FromBytes)]
#[repr(C)]
struct Control {
    mode: AtomicU32,
    /// Whether the pump must see incoming SYNs, for the access rules.
    checks_incoming_syns: AtomicU32,
    /// Whether the pump must see outgoing SYNs, for the services or the policy.
    checks_outgoing_syns: AtomicU32,
    /// The index of the gateway interface. Unless it is 0, the pump sees outgoing SYNs, to choose their gateway.
    gateway_device: AtomicU32,
    /// The number of exceptions of each [`Selector`].
    counts: [AtomicU32; 5],
    has_translations: AtomicU32,
}

/// The route of the job's TCP packets. All others always pass the pump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Outgoing packets are dropped, and incoming ones queue for the pump.
    #[expect(dead_code, reason = "it is the value of zeroed memory")]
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
    /// The index of its kind, and its key.
    fn encode(self) -> (usize, [u8; KEY_LEN]) {
        let (kind, port, remote) = match self {
            Selector::Flow(port, remote) => (0, port, remote),
            Selector::Port(remote) => (1, 0, remote),
            Selector::Host(host) => (2, 0, (host, 0).into()),
            Selector::Handshake(port, remote) => (3, port, remote),
            Selector::Rewritten(port, remote) => (4, port, remote),
        };
        (kind, flow_key(port, remote))
    }
}

/// The devices and programs.
#[derive(Debug)]
pub(crate) struct Path {
    /// A socket in the node's namespace.
    netlink: Netlink,
    veth: u32,
    shared: Shared<Control>,
    /// The value is a gateway's MAC address, or 0 for the pump.
    map: Map<KEY_LEN>,
    exceptions: FxHashMap<Selector, Option<GatewayId>>,
    translations: Translations,
    /// A map lacks an entry, so the shortcut is unusable until they are replaced.
    has_overflowed: bool,
    links: Vec<Attachment>,
}

impl Path {
    /// Creates `eth0` in the job's namespace, in [`Mode::Drop`]. Also returns the TAP device.
    pub(super) fn create(
        namespace: BorrowedFd<'_>,
        tun_name: &str,
        (addresses, hardware_address): (&[IpAddr], [u8; 6]),
        mtu: u32,
    ) -> io::Result<(Path, OwnedFd)> {
        let (shared, mut netlink) = (Shared::new()?, Netlink::open()?);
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
        let object = load(&shared, [tun, veth, tap], (addresses, hardware_address), mtu)?;
        let (map, exceptions, translations) =
            (object.map("exceptions")?, FxHashMap::default(), Translations::of(&object)?);
        let mut path =
            Path { netlink, veth, shared, map, exceptions, translations, has_overflowed: false, links: Vec::new() };
        path.links = vec![
            Attachment::new(&object.classifier("outgoing")?, TcHook::Ingress, veth)?,
            Attachment::new(&object.classifier("incoming")?, TcHook::Egress, tun)?,
            Attachment::new(&object.classifier("from_pump")?, TcHook::Ingress, tap)?,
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
        self.shared.mode.store(mode as u32, SeqCst);
    }

    pub(crate) fn set_checks_syns(&self, incoming: bool, outgoing: bool) {
        self.shared.checks_incoming_syns.store(incoming.into(), SeqCst);
        self.shared.checks_outgoing_syns.store(outgoing.into(), SeqCst);
    }

    /// Replaces all translations, and all exceptions but the handshakes.
    pub(crate) fn set_exceptions(
        &mut self,
        wanted: FxHashMap<Selector, Option<GatewayId>>,
        translations: FxHashMap<Form, Form>,
    ) {
        let has_gateways = wanted.values().any(Option::is_some);
        let device = has_gateways.then(|| self.netlink.link(api::GATEWAY_DEVICE).ok()).flatten();
        self.has_overflowed = device.is_none() && has_gateways;
        self.shared.gateway_device.store(device.map_or(0, |device| device.index), SeqCst);
        self.retain(|selector| matches!(selector, Selector::Handshake(..)) || wanted.contains_key(selector));
        wanted.into_iter().for_each(|(selector, gateway)| self.add(selector, gateway));
        self.translations.retain(&translations);
        translations.into_iter().for_each(|(inner, outer)| self.translate(inner, outer));
    }

    /// Sets the form that a connection has on the network, to which the exceptions apply.
    pub(crate) fn translate(&mut self, inner: Form, outer: Form) {
        if inner == outer {
            return self.translations.remove(inner);
        }
        self.shared.has_translations.store(1, SeqCst);
        if self.translations.insert(inner, outer).is_err() {
            self.overflow();
        }
    }

    fn overflow(&mut self) {
        self.has_overflowed = true;
        self.shared.mode.fetch_min(Mode::Pump as u32, SeqCst);
    }

    /// Sends packets through a gateway, or else to the pump.
    pub(crate) fn add(&mut self, selector: Selector, gateway: Option<GatewayId>) {
        if self.exceptions.get(&selector) == Some(&gateway) {
            return;
        }
        let ((count, key), mut value) = (selector.encode(), [0; 8]);
        value[..6].copy_from_slice(&gateway.map(GatewayId::mac_address).unwrap_or_default());
        if self.map.insert(&key, u64::from_ne_bytes(value)).is_err() {
            self.overflow();
        } else if self.exceptions.insert(selector, gateway).is_none() {
            self.shared.counts[count].fetch_add(1, SeqCst);
        }
    }

    pub(crate) fn remove(&mut self, selector: Selector) {
        if self.exceptions.remove(&selector).is_some() {
            let (count, key) = selector.encode();
            // A handshake and a former flow may have shared the entry.
            let _ = self.map.remove(&key);
            self.shared.counts[count].fetch_sub(1, SeqCst);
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

fn load(
    shared: &Shared<Control>,
    [tun, veth, tap]: [u32; 3],
    (addresses, hardware_address): (&[IpAddr], [u8; 6]),
    mtu: u32,
) -> io::Result<Object> {
    let own = |is_v4| addresses.iter().copied().find(|it| it.is_ipv4() == is_v4).map(Address::from).unwrap_or_default();
    bpf_loader!("kernel_path")
        .share("control", shared)
        .set("tun", tun)
        .set("veth", veth)
        .set("tap", tap)
        .set("mtu", mtu)
        .set("own_v4", own(true))
        .set("own_v6", own(false))
        .set("own_mac", hardware_address)
        .set("resolver", Address::from(RESOLVER))
        .load()
}

#[cfg(test)]
mod tests {
    use sys::net::ebpf::run_on_frame;

    use super::*;
    use crate::samples::*;

    #[test]
    fn packets_follow_the_mode_and_the_exceptions() {
        for v6 in [false, true] {
            let (job, client, shared) = (own(v6), peer(1, v6), Shared::new().unwrap());
            let object = load(&shared, [7, 8, 9], (&[job.ip()], [4; 6]), 1500).unwrap();
            let [incoming, outgoing, from_pump] =
                ["incoming", "outgoing", "from_pump"].map(|name| object.classifier(name).unwrap());
            let (netlink, map, exceptions) =
                (Netlink::open().unwrap(), object.map("exceptions").unwrap(), Default::default());
            let translations = Translations::of(&object).unwrap();
            let mut path = Path {
                netlink,
                veth: 0,
                shared,
                map,
                exceptions,
                translations,
                has_overflowed: false,
                links: Vec::new(),
            };
            let (request, response) = (packet(client, job, ACK), frame(job, client, ACK));
            assert_eq!([verdict(&incoming, &request), verdict(&outgoing, &response)], [TC_ACT_UNSPEC, TC_ACT_SHOT]);
            assert_eq!(verdict(&from_pump, &framed([4; 6], &request)), TC_ACT_REDIRECT);

            path.set_mode(Mode::Shortcut);
            path.set_checks_syns(true, false);
            assert_eq!(run_on_frame(&incoming, &request, 0).unwrap(), (TC_ACT_REDIRECT, framed([4; 6], &request)));
            assert_eq!(verdict(&incoming, &packet(client, job, SYN)), TC_ACT_UNSPEC);
            path.add(Selector::Handshake(job.port(), client), None);
            assert_eq!(verdict(&incoming, &request), TC_ACT_UNSPEC);
            path.retain(|_| false);

            let (service, own_port) = (SocketAddr::new(peer(9, v6).ip(), 443), SocketAddr::new(job.ip(), 20_000));
            path.translate((own_port.port(), service), (job.port(), client));
            let summed = |from, to| with_checksums(packet(from, to, ACK));
            let sent = run_on_frame(&outgoing, &framed([0; 6], &summed(own_port, service)), 0).unwrap().1;
            assert_eq!(sent, framed([0; 6], &summed(job, client)));
            let received = run_on_frame(&incoming, &summed(client, job), 0).unwrap().1;
            assert_eq!(received, framed([4; 6], &summed(service, own_port)));
            path.set_exceptions(Default::default(), Default::default());
            assert_eq!(run_on_frame(&incoming, &request, 0).unwrap().1, framed([4; 6], &request));

            // The narrowest selector wins.
            for (node, selector) in
                (1..).zip([Selector::Host(client.ip()), Selector::Port(client), Selector::Flow(job.port(), client)])
            {
                let gateway = GatewayId::of_node([10, 9, 9, node].into());
                path.add(selector, Some(gateway));
                assert_eq!(run_on_frame(&outgoing, &response, 0).unwrap().1[..6], gateway.mac_address());
            }
            let forged = frame(peer(2, v6), client, ACK);
            assert_eq!(run_on_frame(&outgoing, &forged, 0).unwrap().1, forged);
        }
    }
}
