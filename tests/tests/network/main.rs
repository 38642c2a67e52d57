//! The jobs' sockets, addresses and names, and the networks between nodes.

mod addresses;
mod clients;
mod cloud;
mod datagrams;
mod firewall;
mod gateways;
mod home_sockets;
mod inherited_firewall;
mod keepalive;
mod names;
mod net_threads;
mod network_inspection;
mod services;
mod socket_types;
mod stream_ends;
mod subnets;
mod tcp_engines;
mod tcp_states;
