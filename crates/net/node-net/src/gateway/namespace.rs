//! The gateway's network namespace, and the keeper process that holds it while no daemon runs.
//!
//! A bind mount could hold it too, but would be lost with the mount namespace of a service that restarts.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use host::gateway::{DEVICE, GatewayId};
use sys::namespaces::netns::NetNamespace;
use sys::namespaces::{Namespaces, unshare};
use sys::net::netlink::{Monitor, Netlink};

use super::{PRIORITY, programs};
use crate::node_settings::set;

/// The subcommand with which the keeper is started. The program must dispatch it to [`keeper_main`].
pub const KEEPER_COMMAND: &str = "gateway";
/// The gateway's only interface, the peer of [`DEVICE`].
pub(super) const INNER_DEVICE: &str = "eth0";
/// The interfaces pass packets of any size. The gateway's routes have the real MTUs.
const MTU: u32 = 65535;

/// Creates the namespace and both interfaces, and returns the keeper's PID.
pub(super) fn create(netlink: &mut Netlink, id: GatewayId) -> io::Result<u32> {
    let namespace = sys::helper_thread::run("gateway", || {
        unshare(Namespaces::NETWORK)?;
        NetNamespace::current()
    })?;
    // Until the keeper runs, an error removes both interfaces with the namespace.
    netlink.add_veth(DEVICE, INNER_DEVICE, namespace.as_fd())?;
    let outer = netlink.link(DEVICE)?.index;
    set(&format!("ipv6/conf/{DEVICE}/disable_ipv6"), "1");
    netlink.set_noarp(outer)?;
    netlink.add_clsact(outer)?;
    netlink.set_up(outer, Some(MTU), None)?;
    let mut keeper = namespace.run(|| {
        prepare(id)?;
        let mut keeper = Command::new("/proc/self/exe");
        keeper.arg0("migd").arg(KEEPER_COMMAND).current_dir("/");
        keeper.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    })?;
    let pid = keeper.id();
    std::thread::Builder::new().name("gateway".into()).spawn(move || keeper.wait())?;
    Ok(pid)
}

/// Makes the calling thread's namespace a router.
fn prepare(id: GatewayId) -> io::Result<()> {
    for device in ["all", INNER_DEVICE] {
        // Every packet leaves on the interface on which it arrived.
        for (name, value) in [("forwarding", "1"), ("rp_filter", "0"), ("send_redirects", "0")] {
            set(&format!("ipv4/conf/{device}/{name}"), value);
        }
        // An `addr_gen_mode` of 1 means no link-local address, and so no router solicitations.
        for (name, value) in [("addr_gen_mode", "1"), ("disable_ipv6", "0"), ("forwarding", "1")] {
            set(&format!("ipv6/conf/{device}/{name}"), value);
        }
    }
    let mut netlink = Netlink::open()?;
    let loopback = netlink.link("lo")?.index;
    netlink.set_up(loopback, None, None)?;
    let inner = netlink.link(INNER_DEVICE)?.index;
    netlink.set_ethernet(inner, id.mac_address())?;
    netlink.set_noarp(inner)?;
    netlink.add_clsact(inner)?;
    netlink.attach_classifier(inner, PRIORITY, "migd", &programs::accept_all()?)?;
    netlink.set_up(inner, Some(MTU), None)
}

/// The namespace of gateway `id`, if the process `keeper` holds it.
pub(super) fn open(keeper: u32, id: GatewayId) -> Option<NetNamespace> {
    let namespace = NetNamespace::open(Path::new(&format!("/proc/{keeper}/ns/net"))).ok()?;
    let inner = namespace.run(|| Netlink::open()?.link(INNER_DEVICE)).ok()?;
    (inner.ethernet == Some(id.mac_address())).then_some(namespace)
}

/// Runs the keeper, until the gateway's interfaces are deleted.
pub fn keeper_main() -> ExitCode {
    let keep = || -> io::Result<()> {
        // Signals to the daemon's terminal or session must not end the gateway.
        nix::unistd::setsid()?;
        let monitor = Monitor::open()?;
        let mut netlink = Netlink::open()?;
        while netlink.links()?.iter().any(|link| link.name == INNER_DEVICE) {
            monitor.next()?;
        }
        Ok(())
    };
    if keep().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
