//! The containerd shim and the CNI plug-in, which make a pod one job.
//!
//! The shim is a client of the node's daemon, one process for each pod. The job's first container is the pod's pause
//! container, and mounts all its volumes. The pod's containers are added to it under their own names.
//!
//! | module | purpose |
//! | --- | --- |
//! | `cni` | reserves the pod's address |
//! | `launcher`, `service` | the shim's command line, and containerd's task API |
//! | `identity`, `pod` | the pod's job, and the pod's [role](crate::binding) |
//! | `container` | one run of a container: launches or adopts it, and follows it |
//! | `exec` | further commands and hooks |
//! | `definition` | translates an OCI specification |
//! | `volumes`, `own_files` | the kubelet's volumes, and what stands for them in the job |
//! | `claims` | the standby copies of claims, and why one is unavailable |
//! | `policy` | waits for the pod's network policy |
//! | `cgroups` | lends the pod's cgroup to the job |
//! | `ephemeral_storage` | compares the job's files with the pod's limits |
//! | `image` | lends containerd's layers to the daemon |
//! | `stdio`, `events`, `stats`, `forward` | containerd's FIFOs, its events, statistics and port forwarding |

mod cgroups;
mod claims;
mod cni;
mod container;
mod definition;
mod ephemeral_storage;
mod events;
mod exec;
mod forward;
mod identity;
mod image;
mod launcher;
mod own_files;
mod pod;
mod policy;
mod service;
mod stats;
mod stdio;
mod volumes;

pub use cni::run as cni;
pub use launcher::run as shim;
