//! How packets get through a node to a job: what daemon and shims have the kernel do.
//!
//! | module | what |
//! | --- | --- |
//! | [`links`] | a job's TUN device, the routes to it, and its announcements |
//! | [`bypass`] | eBPF programs that pass jobs' packets on before the node's firewall |
//! | [`node_settings`] | the kernel's settings for forwarding, and their return to what they were |
//! | [`tunnel`] | the ways to nodes on other links |

pub mod bypass;
#[doc(hidden)]
mod compat;
pub mod links;
pub mod node_settings;
pub mod tunnel;
