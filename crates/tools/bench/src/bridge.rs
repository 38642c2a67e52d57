//! A server behind a bridge and DNAT, as with `docker run --publish`. It has the kernel's TCP in a network namespace of
//! its own.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::ensure;
use sys::namespaces::netns::NetNamespace;

const FORWARDING: &str = "/proc/sys/net/ipv4/conf/eth0/forwarding";

/// The devices and rules on a node. They are removed on drop, so that they don't slow the other stacks.
pub(crate) struct Bridge {
    node: NetNamespace,
    forwarded_before: String,
}

impl Bridge {
    /// Publishes the port of the process `pid` at the node's address `published`.
    pub fn create(node: NetNamespace, pid: u32, published: SocketAddr) -> anyhow::Result<Bridge> {
        let bridge = Bridge { forwarded_before: node.run(|| std::fs::read_to_string(FORWARDING))?, node };
        let (address, port) = (published.ip(), published.port());
        bridge.run(&format!(
            "ip link add bench0 up type bridge
            ip address add 172.17.0.1/16 dev bench0
            ip link add benchveth up master bench0 type veth peer name eth0 netns {pid}
            nsenter --net -t {pid} sh -ec '
                ip address add 172.17.0.2/16 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1'
            echo 1 | tee {FORWARDING} /proc/sys/net/ipv4/conf/bench0/forwarding
            nft 'table ip bench {{ chain published {{
                type nat hook prerouting priority dstnat; ip daddr {address} tcp dport {port} dnat to 172.17.0.2; }}; }}'"
        ))?;
        Ok(bridge)
    }

    fn run(&self, script: &str) -> anyhow::Result<()> {
        let output = self.node.run(|| Command::new("sh").args(["-ec", script]).output())?;
        ensure!(output.status.success(), "can't set up a bridge: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        // Parts are missing if the set-up has failed.
        let _ = self.run("set +e; nft delete table ip bench; ip link delete benchveth; ip link delete bench0");
        let _ = self.node.run(|| std::fs::write(FORWARDING, &self.forwarded_before));
    }
}
