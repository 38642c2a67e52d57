//! Detects network interfaces, firewall rules, tc rules and IPsec policies that a program added to a network namespace.
//! They can't be migrated.

use std::io;

use checkpoint_model::obstacles::cause::Cause;
use sys::namespaces::{self, Namespaces};
use sys::net::netlink::{Netfilter, Netlink, has_ipsec_policies};
use sys::net::{iptables, tc};
use sys::{Pid, helper_thread, libc};

use crate::enter::enter_kinds;

/// The interfaces that every node creates for a job.
pub const JOB_INTERFACES: [&str; 2] = ["lo", "eth0"];

/// Lists the obstacles in the network namespace of a process, ignoring the `given` interfaces.
pub fn find(pid: Pid, given: &[&str]) -> io::Result<Vec<Cause>> {
    let (mut devices, qdiscs, tables, legacy, has_ipsec) = enter_kinds(pid, libc::CLONE_NEWNET, || {
        // A kernel may have no nftables.
        let tables = Netfilter::open().and_then(|mut netfilter| netfilter.tables_in_effect()).unwrap_or_default();
        let mut netlink = Netlink::open()?;
        // It may have no traffic control either.
        let mut qdiscs = netlink.added_qdiscs().unwrap_or_default();
        qdiscs.retain(|(device, kind)| {
            kind != "clsact" || !tc::has_only_attachments(&mut netlink, *device).unwrap_or(false)
        });
        Ok((netlink.links()?, qdiscs, tables, iptables::tables_in_effect()?, has_ipsec_policies()?))
    })?;
    let shaping = |(index, qdisc)| {
        let device = devices.iter().find(|device| device.index == index && given.contains(&device.name.as_str()))?;
        Some(Cause::TrafficControl { device: device.name.clone(), qdisc, host_pid: pid.as_raw() })
    };
    let shaping = Vec::from_iter(qdiscs.into_iter().filter_map(shaping));
    devices.retain(|device| !given.contains(&device.name.as_str()));
    if !devices.is_empty() {
        // Tunnel modules add a fallback interface to every namespace: sit0, tunl0, gre0.
        let everywhere = helper_thread::run("new namespace", || {
            namespaces::unshare(Namespaces::NETWORK)?;
            Netlink::open()?.links()
        })?;
        devices.retain(|device| device.up || everywhere.iter().all(|other| other.name != device.name));
    }
    let device = |name| Cause::NetworkInterface { name, host_pid: pid.as_raw() };
    let table = |table| Cause::FirewallRules { table, host_pid: pid.as_raw() };
    let legacy = legacy.into_iter().map(|(command, table)| Cause::LegacyFirewallRules {
        command,
        table,
        host_pid: pid.as_raw(),
    });
    let rules = tables.into_iter().map(table).chain(legacy).chain(has_ipsec.then_some(Cause::IpsecPolicy));
    Ok(devices.into_iter().map(|link| device(link.name)).chain(shaping).chain(rules).collect())
}
