//! migd on a Kubernetes cluster, with one module per subject. Each test starts a cluster of its own.

mod admission;
mod batch;
mod claims;
mod disruptions;
mod evictors;
mod identity;
mod installation;
mod migration;
mod network;
mod platforms;
mod resources;
mod runtime;
mod specifications;
mod spot;
mod trust;
mod workload;
