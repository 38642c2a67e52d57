//! migd on a Kubernetes cluster, with one module per subject. Each test starts a cluster of its own.

mod admission;
mod claims;
mod disruptions;
mod identity;
mod installation;
mod migration;
mod network;
mod runtime;
mod specifications;
mod trust;
mod workload;
