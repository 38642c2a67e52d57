//! What is at the other end of a migration's connection: a shim, or a checkpoint file.
//!
//! A shim adds a list of features to its `Hello`. The command line, which writes and reads checkpoint files, adds none.

use checkpoint::{IMAGE_VERSION, PREVIOUS_IMAGE_VERSION};
use handoff::message::Hello;
use netplane::Recipient;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Counterpart {
    /// The frames are stored, and a node of the previous release or of any later one may restore them. So they use none
    /// of the [extensions](super::connection::extension): memory is sent as plain pages, and the image omits no
    /// thread, descriptor, signal action or queued data.
    File,
    Shim(Features),
}

/// The properties in which two shims can differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Features {
    /// Its kernel lets a job resume before all its memory has arrived.
    pub post_copy: bool,
    /// It keeps the output that clients in the foreground have yet to read. Release 0.5 doesn't.
    pub kept_output: bool,
    /// The newest version of the process image that it reads.
    pub image_version: u32,
    pub sockets: Recipient,
}

impl Counterpart {
    /// Reads the payload of a `Hello`.
    pub fn from_hello(payload: &[u8]) -> Counterpart {
        #[derive(Deserialize)]
        struct Listed {
            features: FeatureList,
        }
        let Ok(Listed { features }) = rmp_serde::from_slice(payload) else { return Counterpart::File };
        let FeatureList { post_copy, kept_output, image_version, socket_progress, .. } = features;
        let sockets = if socket_progress { Recipient::KernelEngine } else { Recipient::Any };
        let image_version = image_version.unwrap_or(PREVIOUS_IMAGE_VERSION);
        Counterpart::Shim(Features { post_copy, kept_output, image_version, sockets })
    }

    pub fn is_shim(self) -> bool {
        matches!(self, Counterpart::Shim(_))
    }

    pub fn features(self) -> Features {
        match self {
            Counterpart::Shim(features) => features,
            Counterpart::File => Features {
                post_copy: false,
                kept_output: false,
                image_version: PREVIOUS_IMAGE_VERSION,
                sockets: Recipient::Any,
            },
        }
    }
}

/// Encodes the payload of this shim's `Hello`.
pub fn shim_hello(hello: &Hello, sockets: Recipient) -> Result<Vec<u8>, rmp_serde::encode::Error> {
    #[derive(Serialize)]
    struct Listing<'a> {
        #[serde(flatten)]
        hello: &'a Hello,
        features: FeatureList,
    }
    let features = FeatureList {
        post_copy: checkpoint_memory::postcopy::is_supported(),
        kept_output: true,
        image_version: Some(IMAGE_VERSION),
        socket_progress: sockets == Recipient::KernelEngine,
        page_batches: true,
        takes_packets: true,
        exec: true,
        sleepers: true,
        baseline: true,
        signal_actions: true,
        queued_data: true,
        heartbeats: true,
    };
    rmp_serde::to_vec_named(&Listing { hello, features })
}

/// The encoded form of [`Features`].
#[derive(Serialize, Deserialize)]
struct FeatureList {
    post_copy: bool,
    #[serde(default)]
    kept_output: bool,
    image_version: Option<u32>,
    #[serde(default)]
    socket_progress: bool,
    // Every shim sets the rest. Release 0.5 checks each flag before it uses the extension of that name.
    page_batches: bool,
    takes_packets: bool,
    exec: bool,
    sleepers: bool,
    baseline: bool,
    signal_actions: bool,
    queued_data: bool,
    heartbeats: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The features that a shim of release 0.5 lists and checks.
    fn previous_features() -> Value {
        json!({
            "page_batches": true, "takes_packets": true, "post_copy": true, "exec": true, "sleepers": true,
            "baseline": true, "signal_actions": true, "queued_data": true, "heartbeats": true,
        })
    }

    #[test]
    fn the_hellos_of_a_shim_and_of_a_file_are_interchangeable() {
        let hello = Hello::new("A");
        let payload = shim_hello(&hello, Recipient::KernelEngine).unwrap();
        let post_copy = checkpoint_memory::postcopy::is_supported();
        let features =
            Features { post_copy, kept_output: true, image_version: IMAGE_VERSION, sockets: Recipient::KernelEngine };
        assert_eq!(Counterpart::from_hello(&payload), Counterpart::Shim(features));
        assert_eq!(rmp_serde::from_slice::<Hello>(&payload).unwrap(), hello);
        assert_eq!(Counterpart::from_hello(&rmp_serde::to_vec_named(&hello).unwrap()), Counterpart::File);
    }

    #[test]
    fn a_shim_of_the_previous_release_gets_its_image_version() {
        let payload = rmp_serde::to_vec_named(&json!({ "node": "A", "features": previous_features() })).unwrap();
        let features = Features { post_copy: true, kept_output: false, image_version: 8, sockets: Recipient::Any };
        assert_eq!(Counterpart::from_hello(&payload), Counterpart::Shim(features));
    }

    #[test]
    fn the_hello_has_each_flag_that_the_previous_release_checks() {
        let hello: Value = rmp_serde::from_slice(&shim_hello(&Hello::new("A"), Recipient::Any).unwrap()).unwrap();
        for name in previous_features().as_object().unwrap().keys().filter(|name| *name != "post_copy") {
            assert_eq!(hello["features"][name], true, "{name}");
        }
    }
}
