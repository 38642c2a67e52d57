use super::*;

/// Runs `test` in a thread with a new network namespace.
pub(crate) fn in_new_namespace(test: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            sys::namespaces::unshare(sys::namespaces::Namespaces::NETWORK).expect("these tests need root");
            test();
        });
        if let Err(panic) = thread.join() {
            std::panic::resume_unwind(panic);
        }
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
