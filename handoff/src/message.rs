//! The messages of the migration protocol.
//!
//! ```text
//!               source                            target                 cluster store
//!                 | ---------- Hello -------------> |                          |
//!                 | <--------- Hello -------------- |                          |
//!                 | ---------- Offer -------------> |                          |
//!   job runs      | <------- [Wanted] ------------- |                          |
//!                 | <---- Accept (or Refuse) ------ |                          |
//!              .- | --- Layout, Pages, Section ---> |                          |
//!     pre-copy |  | --------- RoundEnd -----------> |                          |
//!     rounds   '- | <-------- RoundAck ------------ |                          |
//!   ------------- | --------- Freezing -----------> |                          |
//!                 | --- Layout, Pages, Section ---> |                          |
//!   job is        | -------- ResidualEnd ---------> | restores the job         |
//!   paused        | <-------- Prepared ------------ |                          |
//!                 |                                 | --- compare-and-swap --> |
//!   ------------- |                                 | <-------- won ---------- |
//!   job runs      | <-------- Committed ----------- | resumes the job          |
//!                 | discards its copy               |                          |
//! ```
//!
//! Between `ResidualEnd` and `Committed`, the source may send the job's packets; see
//! [`Extension`](crate::source::Extension).
//!
//! The *residual* is the state that is sent while the job is paused: the last dirty pages and the sections. Either side
//! may send `Abort`, under the rules in the [crate documentation](crate).
//!
//! Control messages are MessagePack maps with named fields, so that a field can be added without breaking older peers.
//! Bulk data (memory, layouts, sections) is opaque to this crate.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::error::DecodeError;
use crate::kind::PAGES_PREFIX;

pub use crate::kind::Kind;

/// The oldest protocol version that this release supports. It is the first release's version, although that release's
/// [`Hello`] advertises older ones too.
pub const PROTOCOL_MIN: u16 = 3;
/// The newest protocol version that this release supports.
pub const PROTOCOL_MAX: u16 = 3;

/// The first message of each side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The oldest protocol version that the sender supports.
    pub protocol_min: u16,
    /// The newest protocol version that the sender supports.
    pub protocol_max: u16,
    /// The name of the sender's node.
    pub node: String,
    /// The sender's release, for display only.
    pub release: String,
}

impl Hello {
    /// Creates this release's `Hello` for `node`.
    pub fn new(node: &str) -> Hello {
        Hello {
            protocol_min: PROTOCOL_MIN,
            protocol_max: PROTOCOL_MAX,
            node: node.to_owned(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Returns the newest protocol version that both the sender and this release support.
    pub fn common_protocol(&self) -> Option<u16> {
        let newest = self.protocol_max.min(PROTOCOL_MAX);
        (newest >= self.protocol_min.max(PROTOCOL_MIN)).then_some(newest)
    }
}

/// The ownership transfer that a migration attempts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The job's ID in the cluster store.
    pub job: String,
    /// The job's epoch (its fencing token) before the migration.
    pub epoch: u64,
    /// The node that owns the job now.
    pub source: String,
    /// The node that is to become the owner.
    pub target: String,
}

/// The source's description of the job, which the target accepts or refuses as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The ownership to be transferred.
    pub claim: Claim,
    /// The job's specification, as the source's shim holds it.
    #[serde(with = "serde_bytes")]
    pub spec: Vec<u8>,
    /// The process tree's requirements on the target, encoded by the `checkpoint` crate.
    #[serde(with = "serde_bytes")]
    pub process: Vec<u8>,
    /// The current and the requested placement of the job's sockets.
    #[serde(with = "serde_bytes")]
    pub net: Vec<u8>,
}

/// The end of a pre-copy round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The round, counted from 1.
    pub number: u32,
}

/// The end of the image. After this message the target may request ownership of the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResidualEnd {
    /// The total length of each section in bytes, so that the target can detect a missing chunk.
    pub sections: Vec<(SectionKind, u64)>,
}

/// The target's report that it has won the compare-and-swap and runs the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The job's new epoch.
    pub epoch: u64,
    /// When the job's first instruction ran at the target, CLOCK_REALTIME in nanoseconds.
    pub running_at_ns: u64,
    /// The target's steps since [`ResidualEnd`], as names and durations in microseconds, for display only.
    pub steps: Vec<(String, u64)>,
}

/// The files that the target needs because its copies are missing or differ, and the optional features it supports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The paths of the files, as the job sees them.
    pub files: Vec<String>,
    /// Whether the target supports [`SectionKind::EarlyFiles`].
    #[serde(default)]
    pub takes_early_files: bool,
    /// Whether the target can receive pages shared copy-on-write since a fork only once, and share them again.
    #[serde(default)]
    pub shares_memory: bool,
}

/// The reason for a refusal or an abort.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// A message for the user who requested the migration.
    pub reason: String,
}

/// A section: a part of the job's image other than memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SectionKind {
    /// The process tree.
    Tree,
    /// The sockets and the TCP/IP stack.
    Net,
    /// Frames of the output log, in order; may begin before the freeze.
    Output,
    /// The shim's own state (descriptors of standard input and output, counters).
    Shim,
    /// A preview of the running job's open files, which lets the target open them before the freeze. Each chunk is
    /// self-contained and is not part of the image.
    Preview,
    /// Pre-copied sockets of the running job. Each chunk is self-contained. The [`Net`](Self::Net) section lists the
    /// pre-copied sockets that it omits.
    NetPreview,
    /// Pre-copied files of the running job's `/dev/shm`. Each chunk is self-contained.
    EarlyFiles,
}

impl SectionKind {
    const ALL: [SectionKind; 7] = [
        SectionKind::Tree,
        SectionKind::Net,
        SectionKind::Output,
        SectionKind::Shim,
        SectionKind::Preview,
        SectionKind::NetPreview,
        SectionKind::EarlyFiles,
    ];

    fn number(self) -> u16 {
        match self {
            SectionKind::Tree => 1,
            SectionKind::Net => 2,
            SectionKind::Output => 3,
            SectionKind::Shim => 4,
            SectionKind::Preview => 5,
            SectionKind::NetPreview => 6,
            SectionKind::EarlyFiles => 7,
        }
    }
}

/// One message. Bulk variants borrow the bytes they were decoded from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message<'a> {
    /// From both sides: version negotiation.
    Hello(Hello),
    /// From the source: the job to migrate.
    Offer(Offer),
    /// From the target: the offer is accepted.
    Accept,
    /// From the target: it can't run the job.
    Refuse(Reason),
    /// From the source: the address spaces that the following pages belong to.
    Layout(&'a [u8]),
    /// From the source: memory pages.
    Pages {
        /// The process, as numbered by the layout.
        process: u32,
        /// The virtual address of the first page.
        address: u64,
        /// The content of the pages.
        data: &'a [u8],
    },
    /// From the source: the end of a pre-copy round.
    RoundEnd(Round),
    /// From the target: all data of that round has been applied.
    RoundAck(Round),
    /// From the source: the job is being paused, and the residual follows.
    Freezing,
    /// From the source: a chunk of a section.
    Section {
        /// The section that the chunk belongs to.
        kind: SectionKind,
        /// The section's next bytes.
        data: &'a [u8],
    },
    /// From the source: the image is complete.
    ResidualEnd(ResidualEnd),
    /// From the target: the job is restored, and the target is requesting ownership.
    Prepared,
    /// From the target: the job is running.
    Committed(Committed),
    /// From either side: the migration is aborted. This is binding; see the [crate documentation](crate).
    Abort(Reason),
    /// From the target, before [`Accept`](Self::Accept): the files that the source must copy.
    Wanted(Wanted),
}

impl<'a> Message<'a> {
    /// The kind of this message.
    pub fn kind(&self) -> Kind {
        match self {
            Message::Hello(_) => Kind::Hello,
            Message::Offer(_) => Kind::Offer,
            Message::Accept => Kind::Accept,
            Message::Refuse(_) => Kind::Refuse,
            Message::Layout(_) => Kind::Layout,
            Message::Pages { .. } => Kind::Pages,
            Message::RoundEnd(_) => Kind::RoundEnd,
            Message::RoundAck(_) => Kind::RoundAck,
            Message::Freezing => Kind::Freezing,
            Message::Section { .. } => Kind::Section,
            Message::ResidualEnd(_) => Kind::ResidualEnd,
            Message::Prepared => Kind::Prepared,
            Message::Committed(_) => Kind::Committed,
            Message::Abort(_) => Kind::Abort,
            Message::Wanted(_) => Kind::Wanted,
        }
    }

    /// Creates a [`Message::Abort`].
    pub fn abort(reason: impl Into<String>) -> Message<'static> {
        Message::Abort(Reason { reason: reason.into() })
    }

    pub(crate) fn encode_payload(&self, out: &mut Vec<u8>) {
        match self {
            Message::Hello(hello) => pack(hello, out),
            Message::Offer(offer) => pack(offer, out),
            Message::Refuse(reason) | Message::Abort(reason) => pack(reason, out),
            Message::RoundEnd(round) | Message::RoundAck(round) => pack(round, out),
            Message::ResidualEnd(end) => pack(end, out),
            Message::Committed(committed) => pack(committed, out),
            Message::Wanted(wanted) => pack(wanted, out),
            Message::Accept | Message::Freezing | Message::Prepared => {}
            Message::Layout(data) => out.extend_from_slice(data),
            Message::Pages { process, address, data } => {
                out.extend_from_slice(&process.to_be_bytes());
                out.extend_from_slice(&address.to_be_bytes());
                out.extend_from_slice(data);
            }
            Message::Section { kind, data } => {
                out.extend_from_slice(&kind.number().to_be_bytes());
                out.extend_from_slice(data);
            }
        }
    }

    pub(crate) fn decode(kind: Kind, payload: &'a [u8]) -> Result<Message<'a>, DecodeError> {
        Ok(match kind {
            Kind::Hello => Message::Hello(unpack(kind, payload)?),
            Kind::Offer => Message::Offer(unpack(kind, payload)?),
            Kind::Accept => empty(kind, payload, Message::Accept)?,
            Kind::Refuse => Message::Refuse(unpack(kind, payload)?),
            Kind::Layout => Message::Layout(payload),
            Kind::Pages => {
                let (place, data) = payload.split_first_chunk::<PAGES_PREFIX>().ok_or(DecodeError::Length(kind))?;
                let [p0, p1, p2, p3, address @ ..] = *place;
                Message::Pages {
                    process: u32::from_be_bytes([p0, p1, p2, p3]),
                    address: u64::from_be_bytes(address),
                    data,
                }
            }
            Kind::RoundEnd => Message::RoundEnd(unpack(kind, payload)?),
            Kind::RoundAck => Message::RoundAck(unpack(kind, payload)?),
            Kind::Freezing => empty(kind, payload, Message::Freezing)?,
            Kind::Section => {
                let (number, data) = payload.split_first_chunk::<2>().ok_or(DecodeError::Length(kind))?;
                let number = u16::from_be_bytes(*number);
                let kind = SectionKind::ALL.into_iter().find(|kind| kind.number() == number);
                Message::Section { kind: kind.ok_or(DecodeError::Section(number))?, data }
            }
            Kind::ResidualEnd => Message::ResidualEnd(unpack(kind, payload)?),
            Kind::Prepared => empty(kind, payload, Message::Prepared)?,
            Kind::Committed => Message::Committed(unpack(kind, payload)?),
            Kind::Abort => Message::Abort(unpack(kind, payload)?),
            Kind::Wanted => Message::Wanted(unpack(kind, payload)?),
        })
    }
}

fn pack<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    rmp_serde::encode::write_named(out, value).expect("encoding into a Vec cannot fail");
}

/// Decodes a payload that consists of exactly one value.
fn unpack<T: DeserializeOwned>(kind: Kind, mut payload: &[u8]) -> Result<T, DecodeError> {
    /// Skipping an unknown field is recursive, so its nesting must be limited to protect the thread's stack.
    const DEPTH_MAX: usize = 96;
    let mut deserializer = rmp_serde::Deserializer::new(&mut payload);
    deserializer.set_max_depth(DEPTH_MAX);
    let value = T::deserialize(&mut deserializer).map_err(|source| DecodeError::Payload { kind, source })?;
    if !payload.is_empty() {
        let source = serde::de::Error::custom(format_args!("{} trailing bytes", payload.len()));
        return Err(DecodeError::Payload { kind, source });
    }
    Ok(value)
}

fn empty<'a>(kind: Kind, payload: &[u8], message: Message<'a>) -> Result<Message<'a>, DecodeError> {
    if payload.is_empty() { Ok(message) } else { Err(DecodeError::Length(kind)) }
}
