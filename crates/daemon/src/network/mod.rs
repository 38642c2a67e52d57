//! Network.

pub mod addresses;
pub mod firewall;
pub mod kernel_setup;
pub mod path_mtu;
pub mod reconcile;
pub mod repair;
pub mod routes;
pub mod state;
pub mod topology;
pub mod topology_watch;
pub mod tunnel_check;
