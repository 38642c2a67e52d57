//! Configures a node's kernel to deliver packets to jobs. Used by the daemon and the shims.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`links`] | a job's TUN device, its routes, and address announcements |
//! | [`bypass`] | eBPF programs that redirect jobs' packets past the node's firewall |
//! | [`inheritance`] | lets shims test which connections the node's firewall allows its own programs |
//! | [`shadowing`] | tests whether other programs' filters keep those from running |
//! | [`gateway`] | translates outgoing connections and published ports |
//! | [`node_settings`] | applies and reverts the sysctls for forwarding |
//! | [`tunnel`] | the VXLAN tunnel to nodes on other links |

pub mod bypass;
pub mod gateway;
pub mod inheritance;
pub mod links;
mod metrics;
pub mod node_settings;
#[cfg(test)]
mod samples;
pub mod shadowing;
pub mod tunnel;
