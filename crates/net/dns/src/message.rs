//! Inspects and frames DNS messages. Only the header and the question of a forwarded message are decoded, so that
//! records of any type pass unchanged.

use std::io;

use hickory_proto::op::{Header, Message, MessageType, Metadata, Query, ResponseCode};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The largest UDP response that every client accepts, in bytes (RFC 1035, 4.2.1).
const UDP_DEFAULT_BYTES: u16 = 512;

/// The protocol over which a query arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A datagram. The response is truncated if it exceeds the size that the query allows.
    Udp,
    /// A stream.
    Tcp,
}

/// The beginning of a message.
pub(crate) struct Head {
    pub metadata: Metadata,
    /// `None` unless the message has exactly one valid question.
    pub question: Option<Query>,
}

impl Head {
    pub fn of(message: &[u8]) -> Option<Head> {
        let mut decoder = BinDecoder::new(message);
        let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
        let question = if counts.queries == 1 { Query::read(&mut decoder).ok() } else { None };
        Some(Head { metadata, question })
    }

    /// A response without records.
    pub fn response(&self, code: ResponseCode) -> Message {
        let mut response = Message::error_msg(self.metadata.id, self.metadata.op_code, code);
        response.metadata.recursion_desired = self.metadata.recursion_desired;
        response.metadata.checking_disabled = self.metadata.checking_disabled;
        response.queries.extend(self.question.clone());
        response
    }
}

/// Whether `response` has the ID and the question of `query` (RFC 5452, 9.1). An error may lack the question.
pub fn is_response_to(query: &[u8], response: &[u8]) -> bool {
    let (Some(query), Some(Head { metadata, question })) = (Head::of(query), Head::of(response)) else { return false };
    let is_error = !matches!(metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
    metadata.message_type == MessageType::Response
        && metadata.id == query.metadata.id
        && (question == query.question || question.is_none() && (is_error || metadata.truncation))
}

/// The size of the largest response that the sender of `query` accepts, in bytes.
pub(crate) fn size_limit(query: &[u8], transport: Transport) -> usize {
    usize::from(match transport {
        Transport::Udp => Message::from_vec(query).map_or(UDP_DEFAULT_BYTES, |query| query.max_payload()),
        Transport::Tcp => u16::MAX,
    })
}

/// Reads a message with its length prefix (RFC 1035, 4.2.2).
pub(crate) async fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes a message with its length prefix, in one segment (RFC 7766, 8).
pub(crate) async fn write(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}
