//! The move of a job: the two state machines of `handoff`, driven over a connection by the main thread.
//!
//! [`source`] and [`target`] carry out the machines' actions; this file holds what both need. The target assembles the
//! image in [`sections`] and makes the job's network in [`network`]. Everything blocks: ptrace is bound to the thread,
//! and while a job moves the main thread has nothing else to do for it.

mod connection;
pub mod file;
pub mod files;
pub mod liveness;
mod network;
mod queued_packets;
mod sections;
mod source;
mod stats;
mod target;

use std::io;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Shared;
use super::commands::{Command, Commands};
use super::job::{Job, wait_for};
use api::{ApiError, ErrorKind};

pub use queued_packets::forward_queued_packets;
pub use source::{Outcome, move_out};
pub use target::{LocalHome, take_back};

/// Where a job's sockets are when a move begins, and whether they stay there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SocketsOffer {
    /// The node with the sockets.
    at: String,
    /// Whether they stay there.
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
                // There is no job to describe or to move yet; a client whose request is dropped gets an error.
                Command::Relay { .. }
                | Command::Query { .. }
                | Command::Capture { .. }
                | Command::RepairLinks { .. }
                | Command::RelinquishAddresses
                | Command::Signal { .. }
                | Command::Survey { .. }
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

/// Packs an image compactly: it may hold thousands of connections, and the job stands still meanwhile.
fn pack_image<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    codec::to_vec(value).map_err(io::Error::other)
}

fn unpack_image<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> io::Result<T> {
    codec::from_slice(bytes).map_err(undecodable(what))
}

fn undecodable<E: std::fmt::Display>(what: &str) -> impl FnOnce(E) -> io::Error {
    move |error| io::Error::new(io::ErrorKind::InvalidData, format!("{what} does not decode: {error}"))
}

/// An error with all its causes in one line.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        // Some messages hold their cause already.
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

    /// What only shims read of a move between nodes of the first release (`tests/fixtures/make`); the rest is tested from outside.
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
                        assert_eq!(spec.id, offer.claim.job);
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
                        // What it says of sockets that came before is among the fields.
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

    /// Shims of every release find the fields under these names.
    #[test]
    fn field_names_of_the_sockets_offer_are_stable() {
        let offer = SocketsOffer { at: "A".into(), sockets_stay: true };
        assert_eq!(serde_json::to_value(offer).unwrap(), serde_json::json!({ "at": "A", "stay": true }));
    }
}
