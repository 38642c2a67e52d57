//! Tests whether other programs' filters keep migd's eBPF programs from running.
//!
//! A tcx program, or a tc filter with a lower priority number, runs first. If it returns `TC_ACT_OK`, as Cilium's do,
//! the packet goes to the network stack and no later filter sees it. Only a packet can tell whether a filter does so.
//! The test therefore injects one into the interface, and adds a filter that drops it just ahead of migd's. A packet
//! that still reaches the stack has skipped that filter. One that an operator's filter drops doesn't count.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::net::Ipv4Addr;
use std::time::Duration;

use sys::bpf_loader;
use sys::net::ebpf::{Object, tcx_programs};
use sys::net::netlink::{Link, Netlink, TcHook};
use sys::net::packet::FrameSocket;
use sys::net::tun::create_plain_tap;

use crate::gateway;

const ETH_P_IP: u16 = 0x0800;
/// The temporary interface from which the packet is injected.
const DEVICE: &str = "migprobe";
/// The priority of the filter that drops the packet.
const PRIORITY: u16 = gateway::PRIORITY - 1;
/// The packet's payload, and its offset in the frame.
const MARK: u32 = 0x6d69_6764;
const MARK_AT: u32 = 42;
/// How long to wait for the packet. The kernel normally delivers it before the write returns.
const TIMEOUT: Duration = Duration::from_millis(20);

/// Describes the programs and filters that run before migd's on an interface.
///
/// # Errors
/// A netlink request failed.
pub fn earlier_filters(netlink: &mut Netlink, link: &Link) -> io::Result<Vec<String>> {
    let tcx = tcx_programs(link.index).into_iter().map(|id| format!("tcx program {id}"));
    let filters =
        netlink.filters(TcHook::Ingress, link.index)?.into_iter().filter(|(priority, _)| *priority < PRIORITY);
    let mut found: Vec<_> =
        tcx.chain(filters.map(|(priority, kind)| format!("{kind} filter with priority {priority}"))).collect();
    found.dedup();
    Ok(found)
}

/// Whether a packet to the address `job` skips migd's programs on this interface, which must have a clsact qdisc.
///
/// # Errors
/// The kernel rejects a step.
pub fn is_shadowed(netlink: &mut Netlink, link: &Link, job: Ipv4Addr) -> io::Result<bool> {
    let Some(mac) = link.ethernet.filter(|_| link.up) else { return Ok(false) };
    let mut tap = File::from(create_plain_tap(DEVICE)?);
    crate::node_settings::set(&format!("ipv6/conf/{DEVICE}/disable_ipv6"), "1");
    let injector = netlink.link(DEVICE)?.index;
    netlink.set_up(injector, None, None)?;
    netlink.add_clsact(injector)?;
    let object = load(link.index)?;
    netlink.attach_classifier(injector, PRIORITY, DEVICE, &object.classifier("inject_probe")?)?;

    let stack = FrameSocket::open_matching(link.index, ETH_P_IP, TIMEOUT, &[(MARK_AT, MARK)])?;
    netlink.attach_classifier(link.index, PRIORITY, DEVICE, &object.classifier("drop_probe")?)?;
    let received = tap.write_all(&probe(mac, job)).and_then(|()| stack.receive(&mut [0; 64]).map(drop));
    netlink.detach_classifier(link.index, PRIORITY)?;
    match received {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
        Err(error) => Err(error),
    }
}

/// A UDP datagram to the discard port. Its IP checksum is wrong, so that the stack does nothing with it.
fn probe(mac: [u8; 6], job: Ipv4Addr) -> Vec<u8> {
    let ip = [0x45, 0, 0, 32, 0, 0, 0, 0, 64, 17, 0, 0, 192, 0, 2, 1];
    let udp = [0, 9, 0, 9, 0, 12, 0, 0];
    [&mac[..], &mac, &ETH_P_IP.to_be_bytes(), &ip, &job.octets(), &udp, &MARK.to_be_bytes()].concat()
}

fn load(device: u32) -> io::Result<Object> {
    bpf_loader!("shadowing").set("device", device).set("mark", MARK.to_be()).set("mark_offset", MARK_AT).load()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::*;

    #[test]
    fn only_the_probe_is_dropped() {
        let (object, probe) = (load(1).unwrap(), probe([0; 6], Ipv4Addr::LOCALHOST));
        assert_eq!(run(&object.classifier("inject_probe").unwrap(), &probe).0, TC_ACT_REDIRECT);
        let frames = [probe.clone(), [&probe[..], &[0]].concat(), [&probe[..45], &[0]].concat()];
        let verdicts = frames.map(|frame| run(&object.classifier("drop_probe").unwrap(), &frame).0);
        assert_eq!(verdicts, [TC_ACT_SHOT, TC_ACT_UNSPEC, TC_ACT_UNSPEC]);
    }

    #[test]
    fn only_a_filter_that_accepts_packets_shadows() {
        in_new_namespace(|| {
            let mut netlink = Netlink::open().unwrap();
            let _tap = create_plain_tap("eth0").unwrap();
            let index = netlink.link("eth0").unwrap().index;
            netlink.set_up(index, None, None).unwrap();
            netlink.add_clsact(index).unwrap();
            let link = netlink.link("eth0").unwrap();
            assert!(earlier_filters(&mut netlink, &link).unwrap().is_empty());
            for (verdict, expected) in [(TC_ACT_UNSPEC, false), (TC_ACT_SHOT, false), (TC_ACT_OK, true)] {
                let other = bpf_loader!("fixed_verdict").set("verdict", verdict).load().unwrap();
                netlink.attach_classifier(index, 1, "other", &other.classifier("judge").unwrap()).unwrap();
                assert_eq!(is_shadowed(&mut netlink, &link, Ipv4Addr::new(10, 77, 0, 0)).unwrap(), expected);
                assert_eq!(earlier_filters(&mut netlink, &link).unwrap(), ["bpf filter with priority 1"]);
            }
        });
    }
}
