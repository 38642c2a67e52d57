//! A power cut of one node, and its next boot.

use anyhow::{Context, bail};
use sys::namespaces::netns::NetNamespace;

use super::layout::Member;
use super::processes::ProcessSelector;
use super::{Lab, Network, boot, cgroups, cloud, disks, lock, network, nodes};

impl Lab {
    /// Cuts a node's power and boots it again. Returns when its daemon responds and is in contact with the other
    /// daemons that run.
    ///
    /// The node's processes are killed without a packet leaving the node, and its network configuration is reset. If
    /// the node has its own disk, /run is emptied and data that was not synced is lost. With shared disks no file
    /// changes.
    ///
    /// # Errors
    /// When the lab has no such node, or the node doesn't boot. The call can then be repeated.
    pub fn reboot(&mut self, node: &str) -> anyhow::Result<()> {
        boot::require_outside(&self.names, "reboot")?;
        let index = self.index_of(node)?;
        let member = self.layout.nodes[index].clone();
        let _lock = lock(&self.names)?;
        let ethernet = self.stop_node(&member)?;
        if let Some(disks) = &self.disks {
            disks.unmount(&self.names, node)?;
            disks.mount(&self.names, node)?;
        }
        network::recreate(&self.layout, self.network, &member, ethernet)?;
        if self.network == Network::Cloud {
            cloud::restore_routes(&self.names, &self.layout)?;
        }
        self.apply_shaping()?;
        self.start_daemon_of(index)?;
        nodes::wait_until_known(self, node)
    }

    /// Cuts a node's power, as [`Lab::reboot`] does, and leaves it off until that is called.
    ///
    /// # Errors
    /// When the lab has no such node, or its processes don't exit.
    pub fn cut_power(&mut self, node: &str) -> anyhow::Result<()> {
        boot::require_outside(&self.names, "reboot")?;
        let member = self.layout.nodes[self.index_of(node)?].clone();
        let _lock = lock(&self.names)?;
        self.stop_node(&member).map(drop)
    }

    /// Stops a node's network, disk and processes. Returns the hardware address of its uplink.
    fn stop_node(&mut self, member: &Member) -> anyhow::Result<Option<[u8; 6]>> {
        let node = member.name.as_str();
        let ethernet = network::disconnect(&self.layout, self.network, member).context("can't disconnect the node")?;
        // Before the kill, because a process that exits may unmount a file system and so sync it.
        let device = disks::cut_power(&self.names, node).context("can't stop the node's disk")?;
        let network = NetNamespace::open_named(&member.namespace).and_then(|network| network.id());
        let left = ProcessSelector::for_node(&self.names, node, network.ok()).kill_all();
        if !left.is_empty() {
            bail!("processes of node {node} don't exit: {left:?}");
        }
        self.daemons.extract_if(.., |daemon| daemon.node == node).for_each(nodes::Daemon::kill);
        if let Some(mut service) = self.log_services.remove(node) {
            service.wait()?;
        }
        cgroups::remove_node(&self.names, node).context("can't remove the node's cgroups")?;
        disks::detach_loop_devices(&self.names.state(node), device.as_slice());
        Ok(ethernet)
    }
}
