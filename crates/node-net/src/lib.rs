//! Configures a node's kernel to deliver packets to jobs. Used by the daemon and the shims.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`links`] | a job's TUN device, its routes, and address announcements |
//! | [`bypass`] | eBPF programs that redirect jobs' packets past the node's firewall |
//! | [`node_settings`] | applies and reverts the sysctls for forwarding |
//! | [`tunnel`] | the VXLAN tunnel to nodes on other links |

pub mod bypass;
#[doc(hidden)]
mod compat;
pub mod links;
pub mod node_settings;
pub mod tunnel;
