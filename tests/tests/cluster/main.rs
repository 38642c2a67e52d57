//! Nodes, the cluster store, placement and failover.

mod balancing;
mod doctor;
mod drain;
mod failover;
mod lab;
mod many_leases;
mod many_nodes;
mod membership;
mod outages;
mod peer_security;
mod placement;
mod random_operator;
mod replicas;
mod returning_nodes;
mod service;
mod store;
