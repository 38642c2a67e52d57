//! Changes where the cluster store is served.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`replicas`] | replicates the store on an etcd cluster that the nodes run |
//! | [`replica_plan`], [`founding`] | chooses the nodes of that cluster, and starts its first member |
//! | [`migrate`] | migrates the store from the embedded backend to etcd |
//! | [`restore`] | discovers a restored store and reconciles it |

pub mod founding;
pub mod migrate;
pub mod replica_plan;
pub mod replicas;
pub mod restore;
