//! A node with routes, and sample packets for the tests of the eBPF programs.

use std::net::IpAddr;
use std::process::Command;

use sys::net::ebpf::{Classifier, run_on_frame};
use sys::net::netlink::{Link, Netlink, Network};

use crate::metrics::{ANNOUNCED_METRIC, REMOTE_METRIC};

pub const TC_ACT_UNSPEC: i32 = -1;
pub const TC_ACT_OK: i32 = 0;
pub const TC_ACT_SHOT: i32 = 2;
pub const TC_ACT_REDIRECT: i32 = 7;
pub const UDP: u8 = 17;

pub struct Hosts {
    pub uplink: Link,
    pub node: IpAddr,
    pub client: IpAddr,
    pub jobs: Network,
    pub local_job: IpAddr,
    pub remote_job: IpAddr,
    pub unknown_job: IpAddr,
}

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

/// Runs `test` once for each IP version.
///
/// In a test run, the kernel takes bytes 12 and 13 for the EtherType. The jobs' addresses put the right one there in a
/// packet without an Ethernet header.
pub fn on_node(test: fn(&Hosts)) {
    for (link, jobs, bits) in [("10.99.0.", "8.0.0.", 24), ("fd99::", "fd77:0:86dd::", 64)] {
        in_new_namespace(|| {
            let script = format!(
                "cd /proc/sys/net; echo 1 >ipv4/conf/lo/forwarding; echo 1 >ipv6/conf/lo/forwarding
                ip link add eth0 type veth peer name job; for device in lo eth0 job; do ip link set $device up; done
                ip address add {link}1/{bits} dev eth0 nodad
                ip route add {jobs}1 dev job metric {ANNOUNCED_METRIC}
                ip route add {jobs}2 via {link}3 metric {REMOTE_METRIC}"
            );
            assert!(Command::new("sh").args(["-ec", &script]).status().unwrap().success());
            let mut netlink = Netlink::open().unwrap();
            netlink.wait_for_addresses().unwrap();
            let [node, client] = [1, 2].map(|it| format!("{link}{it}").parse().unwrap());
            let [prefix, local_job, remote_job, unknown_job] =
                [0, 1, 2, 3].map(|it| format!("{jobs}{it}").parse().unwrap());
            let uplink = netlink.link("eth0").unwrap();
            test(&Hosts { uplink, node, client, jobs: (prefix, bits), local_job, remote_job, unknown_job });
        });
    }
}

pub fn run(program: &Classifier, frame: &[u8]) -> (i32, Vec<u8>) {
    run_on_frame(program, frame, 0).unwrap()
}

pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

pub fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum: u32 = bytes.as_chunks().0.iter().map(|pair| u32::from(u16::from_be_bytes(*pair))).sum();
    (!((sum % 0xffff) as u16)).to_be_bytes()
}

pub fn datagram(from: IpAddr, to: IpAddr, port: u16, hop_limit: u8) -> Vec<u8> {
    frame(from, to, UDP, hop_limit, &[&[0, 9], &port.to_be_bytes(), &[0, 24], &[0; 18][..]].concat())
}

/// A frame that is addressed to `lo`.
pub fn frame(from: IpAddr, to: IpAddr, protocol: u8, hop_limit: u8, payload: &[u8]) -> Vec<u8> {
    let (addresses, len) = ([octets(from), octets(to)].concat(), u8::try_from(payload.len()).unwrap());
    if from.is_ipv6() {
        return [&[0; 12][..], &[0x86, 0xdd, 0x60, 0, 0, 0, 0, len, protocol, hop_limit], &addresses, payload].concat();
    }
    let start = [0x45, 0, 0, 20 + len, 0, 0, 0, 0, hop_limit, protocol];
    [&[0; 12][..], &[8, 0], &start, &checksum(&[&start, &addresses[..]].concat()), &addresses, payload].concat()
}
