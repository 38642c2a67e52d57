//! A job's network: its rules, engines and sockets.

pub(crate) mod host_names;
pub(crate) mod net_threads;
pub(crate) mod network;
pub(crate) mod network_policy;
pub mod sockets;
pub(crate) mod tcp_engine;
pub(crate) mod transport;
pub(crate) mod virtual_services;
