use sys::namespaces::netns::{self, NetNamespace};
use sys::net::netlink::Netlink;
use sys::net::packet::PacketSocket;

use super::*;
use crate::samples::*;

/// Rate limits so low that one packet of each kind passes during a test.
const ONCE: Limits = Limits { new: 1 << 50, again: 1 << 50, stray: 1 << 50, burst: 0 };

impl FloodFilter {
    pub(crate) fn drop_all_strays(&self) {
        self.tracking.as_ref().expect("it is attached").shared.stray.due_ns.store(u64::MAX, Ordering::Relaxed);
    }
}

/// A TUN device in its own namespace, with a packet socket to inject packets.
struct Device {
    tun: Tun,
    socket: PacketSocket,
    link: u32,
    namespace: String,
}

impl Drop for Device {
    fn drop(&mut self) {
        // An error here must not hide why a test failed.
        let _ = netns::remove_named(&self.namespace);
    }
}

impl Device {
    fn new(name: &str) -> Device {
        let name = format!("migd-test-kernel_filter-{name}-{}", std::process::id());
        let namespace = NetNamespace::create_named(&name).expect("these tests need root");
        let (tun, socket, link) = namespace
            .run(|| {
                let tun = Tun::create("tun0")?;
                // Otherwise the kernel sends its own IPv6 packets, possibly concurrently with the test's.
                let _ = std::fs::write("/proc/sys/net/ipv6/conf/tun0/disable_ipv6", "1");
                let mut netlink = Netlink::open()?;
                let link = netlink.link("tun0")?.index;
                netlink.set_up(link, None, None)?;
                Ok((tun, PacketSocket::open()?, link))
            })
            .expect("a device can be made");
        Device { tun, socket, link, namespace: name }
    }

    /// Whether the packet comes through.
    fn passes(&self, packet: &[u8]) -> bool {
        self.socket.send(self.link, packet).expect("the device takes packets");
        let mut buffer = [0; 2048];
        // The device has queued the packet, or dropped it, before `send` returned.
        while let Ok(length) = self.tun.receive(&mut buffer) {
            if &buffer[sys::net::tun::HEADER_LEN..length] == packet {
                return true;
            }
        }
        false
    }
}

fn no_flows() -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
    std::iter::empty()
}

#[test]
fn known_flows_pass_and_unknown_ones_are_limited() {
    let device = Device::new("known");
    for v6 in [false, true] {
        let start = Instant::from_millis(1000);
        let mut flood_filter = FloodFilter::new(7, start, &device.tun);
        flood_filter.limits = ONCE;
        assert!(
            (0..50).all(|index| device.passes(&packet(peer(index, v6), own(v6), ACK))),
            "nothing is kept out before"
        );

        flood_filter.begin(start, &device.tun, [(own(v6), peer(1, v6))].into_iter());
        assert!(flood_filter.tracking.is_some());
        for _ in 0..10 {
            assert!(device.passes(&packet(peer(1, v6), own(v6), ACK)), "it has a socket");
        }
        let strays = (100..200).filter(|&index| device.passes(&packet(peer(index, v6), own(v6), ACK)));
        assert_eq!(strays.count(), 1, "IPv6: {v6}");
        // A flow becomes known when the stack replies to it.
        assert!(!flood_filter.note_sent(start, &packet(own(v6), peer(150, v6), ACK)));
        assert!(device.passes(&packet(peer(150, v6), own(v6), ACK)));
        // A reset doesn't make the flow known.
        assert!(!flood_filter.note_sent(start, &packet(own(v6), peer(160, v6), 0x14)));
        assert!(!device.passes(&packet(peer(160, v6), own(v6), ACK)));

        let new = (300..400).filter(|&index| device.passes(&packet(peer(index, v6), own(v6), SYN)));
        assert_eq!(new.count(), 1);
        // These SYNs are retransmitted ones, which have a limit of their own.
        let again = (310..400).filter(|&index| device.passes(&packet(peer(index, v6), own(v6), SYN | 0xc0)));
        assert_eq!(again.count(), 1);
    }
}

#[test]
fn each_kind_of_segment_has_its_own_limit() {
    for v6 in [false, true] {
        let filter = KnownFlows { shared: &Shared::new().unwrap(), seed: 7 }.filter(ONCE).unwrap();
        let passes = [SYN, SYN, SYN, ACK, ACK].map(|flags| verdict(&filter, &frame(peer(1, v6), own(v6), flags)) > 0);
        assert_eq!(passes, [true, true, false, true, false]);
    }
}

#[test]
fn fragments_and_other_protocols_pass() {
    let device = Device::new("others");
    let start = Instant::from_millis(1000);
    let mut flood_filter = FloodFilter::new(9, start, &device.tun);
    flood_filter.limits = ONCE;
    flood_filter.begin(start, &device.tun, no_flows());
    for v6 in [false, true] {
        let mut datagram = packet(peer(1, v6), own(v6), ACK);
        datagram[if v6 { 6 } else { 9 }] = 17;
        assert!((0..20).all(|_| device.passes(&datagram)));
    }
    for fragment in [[0x20, 0], [0, 9], [0x20, 9]] {
        let mut piece = packet(peer(1, false), own(false), ACK);
        piece[6..8].copy_from_slice(&fragment);
        assert!((0..20).all(|_| device.passes(&piece)));
    }
    // A packet with IP options, and one that ends within its TCP header.
    let (peer, own) = (peer(1, false), own(false));
    flood_filter.note_sent(start, &packet(own, peer, ACK));
    let mut long = packet(peer, own, ACK);
    long[0] = 0x46;
    long[3] += 4;
    long.splice(20..20, [1, 1, 1, 0]);
    assert!(device.passes(&long));
    assert!(!device.passes(&packet(peer, own, ACK)[..22]));
}

#[test]
fn the_filter_is_detached_after_the_flood() {
    let device = Device::new("end");
    let mut now = Instant::from_millis(1000);
    let mut flood_filter = FloodFilter::new(11, now, &device.tun);
    flood_filter.limits = ONCE;
    let flow = (own(false), peer(60_000, false));
    flood_filter.begin(now, &device.tun, [flow].into_iter());
    let stray = |index| device.passes(&packet(peer(index, false), own(false), ACK));
    let mut index = 0;
    // The filter stays as long as it drops packets.
    for _ in 0..4 * ROTATIONS_PER_FLOW_MAP {
        now = flood_filter.due().expect("it has begun");
        index += 2;
        assert!(index == 2 || !stray(index));
        stray(index + 1);
        flood_filter.rotate(now, &device.tun, [flow].into_iter());
        assert!(stray(60_000), "a connection stays known");
    }
    for _ in 0..QUIET_ROTATIONS {
        now = flood_filter.due().expect("not yet");
        flood_filter.rotate(now, &device.tun, no_flows());
    }
    assert!(flood_filter.due().is_none());
    assert!((0..20).all(|index| stray(1000 + index)));
    // At the next flood the filter can be attached again.
    flood_filter.begin(now, &device.tun, no_flows());
    assert!(flood_filter.due().is_some());
    assert!((0..20).filter(|&index| stray(2000 + index)).count() <= 1);
    // The next net thread with this device begins without a filter.
    let _other = FloodFilter::new(13, now, &device.tun);
    assert!((0..20).all(|index| stray(3000 + index)));
}

#[test]
fn map_entries_expire() {
    let device = Device::new("fade");
    let mut now = Instant::from_millis(1000);
    let mut flood_filter = FloodFilter::new(15, now, &device.tun);
    flood_filter.limits = Limits { again: 0, ..ONCE };
    flood_filter.begin(now, &device.tun, no_flows());
    let syn = |index| device.passes(&packet(peer(index, false), own(false), SYN));
    let rotate = |flood_filter: &mut FloodFilter, now: &mut Instant| {
        *now = flood_filter.due().expect("it lasts");
        flood_filter.rotate(*now, &device.tun, no_flows());
    };
    assert!(syn(0));
    assert!(!syn(1));
    assert!(syn(1), "the same again");
    rotate(&mut flood_filter, &mut now);
    assert!(syn(1));
    assert!(!syn(2));
    rotate(&mut flood_filter, &mut now);
    assert!(syn(2), "one turn later");
    rotate(&mut flood_filter, &mut now);
    rotate(&mut flood_filter, &mut now);
    assert!(!syn(1), "forgotten");

    flood_filter.note_sent(now, &packet(own(false), peer(5, false), ACK));
    let known = |index| device.passes(&packet(peer(index, false), own(false), ACK));
    known(6);
    for _ in 0..ROTATIONS_PER_FLOW_MAP {
        assert!(known(5));
        assert!(
            !syn(7 + u32::try_from(flood_filter.tracking.as_ref().unwrap().rotations).unwrap()),
            "a drop keeps the filter attached"
        );
        rotate(&mut flood_filter, &mut now);
    }
    for _ in 0..ROTATIONS_PER_FLOW_MAP {
        assert!(
            !syn(100 + u32::try_from(flood_filter.tracking.as_ref().unwrap().rotations).unwrap()),
            "a drop keeps the filter attached"
        );
        rotate(&mut flood_filter, &mut now);
    }
    assert!(!known(5), "forgotten");
}

#[test]
fn many_resets_are_a_flood() {
    let device = Device::new("resets");
    let now = Instant::from_millis(1000);
    let mut flood_filter = FloodFilter::new(17, now, &device.tun);
    let reset = packet(own(false), peer(1, false), 0x14);
    assert!((0..RESETS_MAX).all(|_| !flood_filter.note_sent(now, &reset)));
    assert!(flood_filter.note_sent(now, &reset));
    assert!(!flood_filter.note_sent(now + RESET_WINDOW + RESET_WINDOW, &reset), "they were few for so long a time");
    for _ in 0..RESETS_MAX {
        assert!(!flood_filter.note_sent(now + RESET_WINDOW + RESET_WINDOW, &packet(own(false), peer(1, false), ACK)));
    }
}

#[test]
fn handshakes_are_refunded_and_first_syns_do_not_pass_for_retransmissions() {
    let device = Device::new("refund");
    let now = Instant::from_millis(1000);
    let mut flood_filter = FloodFilter::new(19, now, &device.tun);
    flood_filter.limits = Limits { again: 0, ..ONCE };
    flood_filter.begin(now, &device.tun, no_flows());
    let syn = |index| device.passes(&packet(peer(index, false), own(false), SYN));
    for index in 0..100 {
        assert!(syn(index));
        flood_filter.refund();
    }
    let passed = (100..60_000).filter(|&index| syn(index)).count();
    assert!((1..10).contains(&passed), "{passed}");
}
