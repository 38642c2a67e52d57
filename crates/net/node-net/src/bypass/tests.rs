use super::*;
use crate::samples::*;

const MAC: [u8; 6] = [2, 0, 0, 0, 0, 9];

#[test]
fn packets_follow_only_migds_routes_and_the_exits() {
    on_node(|&Hosts { ref uplink, node, client, jobs, local_job, remote_job, unknown_job }| {
        for exits in [&[][..], &[uplink.index]] {
            let object = load(uplink, &[jobs], None, exits).unwrap();
            let [from_network, from_job] = ["from_network", "from_job"].map(|name| object.classifier(name).unwrap());
            let exit = if exits.is_empty() { TC_ACT_UNSPEC } else { TC_ACT_REDIRECT };
            for (from, to, hop_limits, verdict) in [
                (client, local_job, [1, 1], TC_ACT_REDIRECT),
                (client, remote_job, [64, 63], TC_ACT_REDIRECT),
                (client, remote_job, [1, 1], TC_ACT_UNSPEC),
                (client, unknown_job, [64, 64], TC_ACT_UNSPEC),
                (client, node, [64, 64], TC_ACT_UNSPEC),
                (local_job, node, [64, 64], TC_ACT_REDIRECT),
                (remote_job, client, [64, 64], exit),
            ] {
                let [before, after] = hop_limits.map(|limit| datagram(from, to, 9, limit));
                assert_eq!(run(&from_network, &before), (verdict, after), "{from} to {to}");
            }
            let oversized = [datagram(client, local_job, 9, 64), vec![0; 1500]].concat();
            assert_eq!(run(&from_network, &oversized).0, TC_ACT_UNSPEC);
            let verdicts = [remote_job, client, node].map(|to| run(&from_job, &datagram(local_job, to, 9, 64)[14..]).0);
            assert_eq!(verdicts, [TC_ACT_REDIRECT, exit, TC_ACT_UNSPEC]);
        }
    });
}

#[test]
fn only_announced_jobs_are_resolved() {
    on_node(|&Hosts { ref uplink, client, jobs, local_job, remote_job, .. }| {
        let program = load(uplink, &[jobs], Some(MAC), &[]).unwrap().classifier("from_network").unwrap();
        let (theirs, all) = ([4; 6], [0xff; 6]);
        if client.is_ipv4() {
            let arp = |operation, from: [u8; 6], from_ip, to: [u8; 6], to_ip| {
                let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, operation];
                [&to[..], &from, &header, &from, &octets(from_ip), &to, &octets(to_ip)].concat()
            };
            let request = |from, target| run(&program, &arp(1, theirs, from, all, target));
            assert_eq!(request(client, local_job), (TC_ACT_REDIRECT, arp(2, MAC, local_job, theirs, client)));
            return assert_eq!([request(client, remote_job).0, request(local_job, local_job).0], [TC_ACT_UNSPEC; 2]);
        }
        let solicit = |from, target, hop_limit| {
            let message = [vec![135, 0, 0, 0, 0, 0, 0, 0], octets(target)].concat();
            run(&program, &[&all, &theirs, &frame(from, target, 58, hop_limit, &message)[12..]].concat())
        };
        let [any, all_nodes] = ["::", "ff02::1"].map(|text| text.parse().unwrap());
        for (from, to, mac, flags) in [(client, client, theirs, 0x60), (any, all_nodes, [0x33, 0x33, 0, 0, 0, 1], 0x20)]
        {
            let body = [&[flags, 0, 0, 0][..], &octets(local_job), &[2, 1], &MAC].concat();
            let sum = checksum(&[&octets(local_job)[..], &octets(to), &[0, 32, 0, 58, 136, 0], &body].concat());
            let reply = frame(local_job, to, 58, 255, &[&[136, 0], &sum, &body[..]].concat());
            assert_eq!(solicit(from, local_job, 255), (TC_ACT_REDIRECT, [&mac, &MAC, &reply[12..]].concat()));
        }
        assert_eq!([solicit(client, remote_job, 255).0, solicit(client, local_job, 254).0], [TC_ACT_UNSPEC; 2]);
    });
}

#[test]
fn the_verifier_accepts_the_programs() {
    let networks = [("10.77.0.0", 16), ("192.168.7.0", 25), ("fd77::", 64), ("fd78::5", 128)]
        .map(|(address, length)| (address.parse().unwrap(), length));
    in_new_namespace(|| {
        let mut netlink = Netlink::open().unwrap();
        let lo = netlink.link("lo").unwrap();
        assert!(netlink.add_clsact(lo.index).unwrap());
        assert!(!netlink.add_clsact(lo.index).unwrap());
        assert!(!is_attached(&mut netlink, &lo).unwrap());
        for ethernet in [None, Some([2, 0, 0, 0, 0, 9])] {
            for replies in [false, true] {
                let uplink = Link { ethernet, ..lo.clone() };
                for networks in [&networks[..], &networks[..1], &networks[2..], &[]] {
                    attach_to_uplink(&mut netlink, &uplink, networks, replies).unwrap();
                }
            }
        }
        assert_eq!(netlink.classifiers(lo.index).unwrap(), [(PRIORITY, "migd".to_owned())]);
        detach(&mut netlink, &lo).unwrap();
        detach(&mut netlink, &lo).unwrap();
        assert!(!is_attached(&mut netlink, &lo).unwrap());
        netlink.remove_clsact(lo.index).unwrap();
        netlink.remove_clsact(lo.index).unwrap();
        attach_to_job(&mut netlink, &lo, &[]).unwrap();
        attach_to_job(&mut netlink, &lo, &[2, 3]).unwrap();
    });
}
