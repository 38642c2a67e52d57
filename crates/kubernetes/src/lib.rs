//! Runs each Kubernetes pod of the RuntimeClass `migd` as one job, and turns evictions into live migrations.
//!
//! One binary has all the programs. They reach each other only through the API server and migd's daemons.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`runtime`] | the containerd shim and the CNI plug-in |
//! | [`agent`] | prepares a node, and gives its daemon the cluster's Services |
//! | [`controller`] | the webhooks, and the migration of pods |
//! | [`self_test`] | the pods of `helm test` |
//! | [`csi`] | the node's part of the CSI driver |
//! | [`binding`] | which pods stand for a job |
//! | [`hooks`], [`startup_probes`] | commands of the kubelet, in the form that the shim recognizes |
//! | [`pod_settings`] | what admission tells the shim about a pod |
//! | [`mirror`] | local copies of the API server's objects |
//! | [`paths`], [`job_root`] | the files of a node, and those of a job |
//!
//! # Invariants
//!
//! * One pod controls a job. The job's labels name that pod, and only a compare-and-swap through a daemon changes them
//!   (`binding.rs`).

pub mod agent;
mod binding;
pub mod controller;
mod csi;
#[cfg(test)]
mod fixtures;
mod hooks;
mod job_root;
mod mirror;
pub mod paths;
mod pod_settings;
mod quantity;
pub mod runtime;
pub mod self_test;
mod startup_probes;

/// The name of the RuntimeClass, and of its handler in containerd.
pub(crate) const RUNTIME_CLASS: &str = "migd";
/// The name of the CSI driver. The handle of each of its volumes is the name of a managed volume.
pub(crate) const CSI_DRIVER: &str = "volumes.migd.internal";
/// The label of a node on which migd is installed. It is `true` once pods can run there, and `false` before.
const NODE_LABEL: &str = "migd.internal/runtime";
/// The condition of a Node that says whether migd works there, and otherwise why not.
const NODE_CONDITION: &str = "MigdReady";
