//! Optional features of the migration protocol.
//!
//! Each shim lists its features in an additional field of its `Hello`, which earlier releases ignore. A shim uses a
//! feature only if the other side has listed it. The two ends of a checkpoint file list none.

use handoff::message::Hello;
use serde::{Deserialize, Serialize};

/// The features that a shim supports. Field names are part of the wire format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Features {
    /// Memory may be sent in compressed batches and over parallel connections.
    pub page_batches: bool,
    /// The target accepts the packets that arrive during the pause, over the migration's connection, and a
    /// limit on the downtime.
    pub takes_packets: bool,
    /// The job may resume before all its memory has arrived.
    pub post_copy: bool,
    /// The target restores the job's terminal, and the commands of `migd exec`.
    pub exec: bool,
    /// Sleeping threads may be sent during pre-copy, and be omitted from the image.
    pub sleepers: bool,
    /// The descriptors of sockets may be sent during pre-copy, and be omitted from the image.
    pub baseline: bool,
    /// Signal actions may be sent during pre-copy, and be omitted from the image.
    pub signal_actions: bool,
    /// Queued socket data may be sent during pre-copy, and be omitted from the image.
    pub queued_data: bool,
    /// The source waits for a target that reports progress.
    pub heartbeats: bool,
    /// The target keeps the output that clients in the foreground have yet to read.
    pub kept_output: bool,
}

impl Features {
    /// The features of this release.
    pub fn supported() -> Features {
        let post_copy = checkpoint_memory::postcopy::is_supported();
        Features {
            page_batches: true,
            takes_packets: true,
            post_copy,
            exec: true,
            sleepers: true,
            baseline: true,
            signal_actions: true,
            queued_data: true,
            heartbeats: true,
            kept_output: true,
        }
    }

    /// Reads the features from the payload of a `Hello`.
    pub fn from_hello(payload: &[u8]) -> Features {
        #[derive(Deserialize)]
        struct Listed {
            features: Features,
        }
        rmp_serde::from_slice::<Listed>(payload).map(|listed| listed.features).unwrap_or_default()
    }

    /// Encodes the payload of a `Hello` that lists these features.
    pub fn in_hello(self, hello: &Hello) -> Result<Vec<u8>, rmp_serde::encode::Error> {
        #[derive(Serialize)]
        struct Listing<'a> {
            #[serde(flatten)]
            hello: &'a Hello,
            features: Features,
        }
        rmp_serde::to_vec_named(&Listing { hello, features: self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hellos_with_and_without_features_are_interchangeable() {
        let hello = Hello::new("A");
        let payload = Features::supported().in_hello(&hello).unwrap();
        assert_eq!(Features::from_hello(&payload), Features::supported());
        assert_eq!(rmp_serde::from_slice::<Hello>(&payload).unwrap(), hello);
        assert_eq!(Features::from_hello(&rmp_serde::to_vec_named(&hello).unwrap()), Features::default());
    }
}
