//! Live migration: the main thread drives the state machines of `handoff` over a connection to the other shim.
//!
//! * [`source`] and [`target`] perform the state machines' actions; [`mod@file`] replaces either side with a checkpoint
//!   file.
//! * [`connection`] frames the messages, [`counterpart`] tells a shim from a file, and [`liveness`] detects a dead target.
//! * On the source, [`files`] coordinates file copying, [`locks`] hands over file locks, and [`queued_packets`] passes
//!   on the pause's packets.
//! * On the target, [`sections`] assembles the image, and [`network`] rebuilds the job's network, with a
//!   [`heartbeat`] for the source.
//! * [`postcopy`] transfers the pages that are still missing after the commit.
//! * [`stats`] measures the phases, and [`time_limit`] bounds the pause.
//!
//! All I/O is blocking: ptrace is bound to the thread, which has nothing else to do during a migration.

mod connection;
mod counterpart;
pub mod file;
pub mod files;
mod heartbeat;
pub(crate) mod home;
pub(crate) mod liveness;
mod locks;
mod network;
mod postcopy;
mod queued_packets;
mod sections;
mod source;
mod stats;
mod target;
mod time_limit;

use std::io;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Shared;
use super::commands::{Command, Commands};
use super::job::{Job, wait_for};
use api::{ApiError, ErrorKind};

pub(crate) use postcopy::Paging;
pub(crate) use queued_packets::forward_queued_packets;
pub(crate) use source::move_out;
pub use source::{Outcome, predict};
pub(crate) use target::{LocalHome, take_back};

/// The location of a job's sockets at the start of a migration, and whether they stay there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SocketsOffer {
    /// The node that has the sockets.
    at: String,
    /// Whether the sockets stay on that node.
    #[serde(rename = "stay")]
    sockets_stay: bool,
}

/// How long a shim that is to receive a job waits for the connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits for the connection to the source and receives the job.
pub fn receive(shared: &std::sync::Arc<Shared>, queue: &mut Commands) -> anyhow::Result<Job> {
    use std::os::fd::AsFd;
    let until = Instant::now() + CONNECTION_TIMEOUT;
    loop {
        while let Some(command) = queue.take() {
            match command {
                Command::Receive { source, stream, relay } => {
                    return target::receive(shared, &source, stream, relay);
                }
                Command::Cancel | Command::Shutdown => {
                    let error = ApiError::new(ErrorKind::Unavailable, "the migration was cancelled before it began");
                    return Err(error.into());
                }
                // There is no job yet. Dropping the command gives its client an error.
                Command::Relay { .. }
                | Command::Query { .. }
                | Command::Capture { .. }
                | Command::RepairLinks { .. }
                | Command::RelinquishAddresses
                | Command::Signal { .. }
                | Command::Survey { .. }
                | Command::Predict { .. }
                | Command::Pause(_)
                | Command::Rebind(_)
                | Command::SocketMemory(_)
                | Command::SetPolicy(..)
                | Command::Container(..)
                | Command::Exec(_)
                | Command::Upgrade(_)
                | Command::MoveOut(_) => {}
            }
        }
        if Instant::now() >= until {
            let error = ApiError::new(ErrorKind::Unavailable, "the source did not connect");
            return Err(error.into());
        }
        wait_for(&[queue.as_fd()], Some(until))?;
    }
}

fn pack<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    rmp_serde::to_vec_named(value).map_err(io::Error::other)
}

fn unpack<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(bytes).map_err(undecodable(what))
}

/// Encodes an image in the compact format. It may hold thousands of connections, and its size adds to the downtime.
fn pack_image<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    codec::to_vec(value).map_err(io::Error::other)
}

fn unpack_image<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> io::Result<T> {
    codec::from_slice(bytes).map_err(undecodable(what))
}

fn undecodable<E: std::fmt::Display>(what: &str) -> impl FnOnce(E) -> io::Error {
    move |error| io::Error::new(io::ErrorKind::InvalidData, format!("{what} does not decode: {error}"))
}

/// Formats an error and its causes on one line.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        // Some messages already include their cause.
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use handoff::frame::{HEADER_LEN, Header, MAGIC};
    use handoff::message::{Message, SectionKind};

    use super::*;
    use crate::stdio::StdioImage;
    use host::job_log::Frame;

    /// Decodes the shim's parts of migrations captured from the first release (`tests/fixtures/make`). The system tests
    /// cover the other parts.
    #[test]
    fn frames_of_the_first_release_decode() {
        for (file, at, stay, output) in [
            ("11-B-A", "B", false, &b"serving\n"[..]),
            ("15-A-B", "A", true, b"serving\n"),
            ("21-B-A", "B", true, b"before\n"),
        ] {
            let path = format!("{}/../../tests/fixtures/peers/{file}.asked", env!("CARGO_MANIFEST_DIR"));
            let bytes = std::fs::read(path).expect("the fixture exists");
            let begin = bytes.windows(MAGIC.len()).position(|window| window == MAGIC).expect("frames");
            let mut rest = &bytes[begin..];
            let (mut read, mut precopied) = (0, netplane::Precopied::default());
            while let Some((header, behind)) = rest.split_first_chunk::<HEADER_LEN>() {
                let header = Header::decode(header).expect("a header");
                let (payload, behind) = behind.split_at(header.payload_len());
                read += 1;
                match header.open(payload).expect("a message") {
                    Message::Offer(offer) => {
                        let net: SocketsOffer = unpack("the offer of the sockets", &offer.net).expect("it decodes");
                        assert_eq!(net, SocketsOffer { at: at.into(), sockets_stay: stay });
                        let spec: api::JobSpec = serde_json::from_slice(&offer.spec).expect("it decodes");
                        assert_eq!(spec.id.as_str(), offer.claim.job);
                    }
                    Message::Section { kind: SectionKind::Output, data } => {
                        assert_eq!(Frame::decode(data).expect("a frame").expect("a whole one").0.bytes, output);
                    }
                    Message::Section { kind: SectionKind::Shim, data } => {
                        let stdio: StdioImage = unpack_image("the streams' image", data).expect("it decodes");
                        let stdio = serde_json::to_value(&stdio).expect("plain data");
                        assert_eq!(
                            (&stdio["output_offset"], &stdio["input_ended"]),
                            (&output.len().into(), &false.into())
                        );
                    }
                    Message::Section { kind: SectionKind::Net, data } if !data.is_empty() => {
                        let mut image = netplane::NetImage::from_bytes(data).expect("it decodes");
                        // This checks that the list of pre-copied sockets decodes too.
                        std::mem::take(&mut precopied).complete(&mut image).expect("all sockets came");
                    }
                    Message::Section { kind: SectionKind::NetPreview, data } => {
                        precopied.add(netplane::NetPreview::from_bytes(data).expect("it decodes"));
                        read -= 1;
                    }
                    Message::Section { kind: SectionKind::Tree, data } => {
                        checkpoint::TreeImage::from_bytes(data).expect("it decodes");
                    }
                    _ => read -= 1,
                }
                rest = behind;
            }
            assert_eq!(read, 5, "{file}");
        }
    }

    /// The field names are part of the wire format.
    #[test]
    fn field_names_of_the_sockets_offer_are_stable() {
        let offer = SocketsOffer { at: "A".into(), sockets_stay: true };
        assert_eq!(serde_json::to_value(offer).unwrap(), serde_json::json!({ "at": "A", "stay": true }));
    }
}
