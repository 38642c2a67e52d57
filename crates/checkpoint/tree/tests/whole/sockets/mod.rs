//! The job's Unix sockets.

pub mod early_pairs;
pub mod node_sockets;
pub mod socket_names;
