//! The files of a node.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The file name under which the binary is containerd's shim, of the runtime type `io.containerd.migd.v2`.
pub const SHIM_PROGRAM: &str = "containerd-shim-migd-v2";
/// The file name under which it is the CNI plug-in. Its configuration needs the capability
/// `io.kubernetes.cri.pod-annotations`.
pub const CNI_PROGRAM: &str = "migd-cni";
/// The directory of the installed programs and of [`NodeSettings`].
pub(crate) const HOME: &str = "/var/lib/migd-kubernetes";
/// The daemon's state directory, which has the volumes. The agent never deletes it.
pub(crate) const STATE: &str = "/var/lib/migd";
/// The directory of the files that a reboot deletes.
pub(crate) const RUN: &str = "/run/migd-kubernetes";

/// The node's [`api::ServiceTable`], which its daemon gets as `service-table`.
pub(crate) fn services() -> PathBuf {
    Path::new(RUN).join("services")
}

/// The directory with the [`api::NetworkPolicy`] of each of the node's pods, in JSON. A file is named by the pod's UID.
pub(crate) fn policies() -> PathBuf {
    Path::new(RUN).join("policies")
}

/// Where a job's first container has the PersistentVolume with this name.
pub(crate) fn claim_target(name: &str) -> String {
    format!("/claims/{name}")
}

/// What the agent tells the shim and the CNI plug-in about their node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSettings {
    /// The control socket of the node's daemon.
    pub socket: PathBuf,
    /// Its state directory.
    pub(crate) state: PathBuf,
    /// The kubelet's `--root-dir`.
    pub kubelet_root: PathBuf,
    /// Whether an agent writes the [`policies`], so that no pod may start without its own.
    pub has_policies: bool,
}

impl Default for NodeSettings {
    fn default() -> NodeSettings {
        let socket = Path::new(host::paths::DEFAULT_STATE).join("control.sock");
        NodeSettings { socket, state: STATE.into(), kubelet_root: "/var/lib/kubelet".into(), has_policies: false }
    }
}

impl NodeSettings {
    /// The file, in JSON.
    pub fn path() -> PathBuf {
        Path::new(HOME).join("node.json")
    }

    /// Reads the file. Without one, the defaults apply.
    ///
    /// # Errors
    /// If it is unreadable.
    pub(crate) fn read() -> io::Result<NodeSettings> {
        match std::fs::read(NodeSettings::path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(NodeSettings::default()),
            json => Ok(serde_json::from_slice(&json?)?),
        }
    }
}
