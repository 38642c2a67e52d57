use std::assert_matches;

use sys::net::netlink::Route;

use super::*;

fn node(name: &str, peer: &str) -> NodeAddress {
    NodeAddress { name: name.into(), peer: peer.parse().unwrap(), hops: Vec::new() }
}

#[test]
fn the_inner_mtu_leaves_room_for_the_encapsulation() {
    assert_eq!(inner_mtu(1500, [10, 0, 0, 1].into()), 1450);
    assert_eq!(inner_mtu(1500, "fd99::1".parse().unwrap()), 1430);
    assert_eq!(inner_mtu(1300, [10, 0, 0, 1].into()), 1280);
}

#[test]
fn hardware_addresses_are_local_and_differ() {
    let all: std::collections::BTreeSet<_> = (0..=255).map(|last| mac_address([10, 99, 0, last].into())).collect();
    assert_eq!(all.len(), 256);
    assert!(all.iter().all(|address| address[0] == 2));
    assert_eq!(link_local([2, 0, 0x5e, 0x10, 0x20, 0x30]), "fe80::5eff:fe10:2030".parse::<Ipv6Addr>().unwrap());
}

#[test]
fn only_tunnel_peers_are_routed_through_the_tunnel() {
    let inside = std::thread::spawn(|| {
        sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK).expect("these tests need root");
        let mut netlink = Netlink::open().unwrap();
        let lo = netlink.link("lo").unwrap().index;
        netlink.set_up(lo, None, None).unwrap();
        netlink.add_address(lo, [10, 99, 0, 1].into(), 24).unwrap();
        let (b, c) = (node("b", "10.99.1.2:7070"), node("c", "10.99.0.3:7070"));
        let mut tunnel = Tunnel {
            id: 7,
            local: "10.99.0.1:7070".parse().unwrap(),
            nodes: vec![b.clone(), node("d", "10.99.2.4:7070")],
        };
        let first = ensure(&mut netlink, &tunnel, 1500).unwrap();
        // Lowering the MTU keeps the same device.
        assert_eq!(ensure(&mut netlink, &tunnel, 1400).unwrap().index, first.index);
        assert_eq!(netlink.link(DEVICE).unwrap().mtu, 1400);
        for job in ["10.77.0.5".parse().unwrap(), "fd77::5".parse().unwrap()] {
            let hop = hop_to(&mut netlink, &b, job).unwrap().unwrap();
            assert_matches!(hop, Hop::Neighbour { device, .. } if device == first.index);
            netlink.replace_route(Route::host(job, 100), hop).unwrap();
        }
        assert_eq!(hop_to(&mut netlink, &c, [10, 77, 0, 5].into()).unwrap(), Some(Hop::Gateway([10, 99, 0, 3].into())));
        tunnel.nodes.remove(0);
        ensure(&mut netlink, &tunnel, 1400).unwrap();
        assert_eq!(hop_to(&mut netlink, &b, [10, 77, 0, 5].into()).unwrap(), Some(Hop::Gateway([10, 99, 1, 2].into())));
        remove(&mut netlink).unwrap();
        remove(&mut netlink).unwrap();
        assert!(netlink.link(DEVICE).is_err());
    });
    inside.join().unwrap();
}
