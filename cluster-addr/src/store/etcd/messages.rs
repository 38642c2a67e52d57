//! The messages of etcd's gRPC interface that the engine needs, with the fields that it uses.
//!
//! They are those of etcd's api/etcdserverpb/rpc.proto and api/mvccpb/kv.proto.

use super::protobuf::{Malformed, Value, Writer, read};

/// A message that is sent.
pub(super) trait Encode {
    fn write(&self, to: &mut Writer);

    fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        self.write(&mut writer);
        writer.into_bytes()
    }
}

/// A message that is received.
pub(super) trait Decode: Default {
    /// Takes one field; others than it knows are skipped.
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed>;

    fn decode(message: &[u8]) -> Result<Self, Malformed> {
        let mut decoded = Self::default();
        read(message, |field, value| decoded.take(field, value))?;
        Ok(decoded)
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct RangeRequest {
    pub key: Vec<u8>,
    /// End of the range, not included; empty for the key alone.
    pub range_end: Vec<u8>,
    /// How many entries to answer at most; 0 for all.
    pub limit: i64,
    /// The revision to read at; 0 for the newest.
    pub revision: i64,
    pub count_only: bool,
    /// Whether to answer what this member has, without asking the others.
    pub serializable: bool,
}

impl Encode for RangeRequest {
    fn write(&self, to: &mut Writer) {
        to.bytes(1, &self.key);
        if !self.range_end.is_empty() {
            to.bytes(2, &self.range_end);
        }
        let flags = [(7, self.serializable.into()), (9, self.count_only.into())];
        for (field, value) in [(3, self.limit), (4, self.revision)].into_iter().chain(flags) {
            if value != 0 {
                to.int(field, value);
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct KeyValue {
    pub key: Vec<u8>,
    pub mod_revision: i64,
    pub value: Vec<u8>,
}

impl Decode for KeyValue {
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed> {
        match field {
            1 => self.key = value.bytes()?.to_vec(),
            3 => self.mod_revision = value.int()?,
            5 => self.value = value.bytes()?.to_vec(),
            _ => {}
        }
        Ok(())
    }
}

/// What every answer begins with.
#[derive(Debug, Default)]
struct ResponseHeader {
    revision: i64,
}

impl Decode for ResponseHeader {
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed> {
        if field == 3 {
            self.revision = value.int()?;
        }
        Ok(())
    }
}

/// The revision that an answer's header tells.
fn revision(header: Value<'_>) -> Result<i64, Malformed> {
    Ok(ResponseHeader::decode(header.bytes()?)?.revision)
}

#[derive(Debug, Default)]
pub(super) struct RangeResponse {
    pub revision: i64,
    pub kvs: Vec<KeyValue>,
    /// Whether the range has more entries than the limit.
    pub more: bool,
}

impl Decode for RangeResponse {
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed> {
        match field {
            1 => self.revision = revision(value)?,
            2 => self.kvs.push(KeyValue::decode(value.bytes()?)?),
            3 => self.more = value.int()? != 0,
            _ => {}
        }
        Ok(())
    }
}

/// A part of a transaction.
#[derive(Debug, Clone)]
pub(super) enum Operation {
    Range(RangeRequest),
    Put { key: Vec<u8>, value: Vec<u8> },
    Delete { key: Vec<u8> },
}

impl Encode for Operation {
    fn write(&self, to: &mut Writer) {
        match self {
            Self::Range(range) => to.message(1, |inner| range.write(inner)),
            Self::Put { key, value } => to.message(2, |put| {
                put.bytes(1, key).bytes(2, value);
            }),
            Self::Delete { key } => to.message(3, |delete| {
                delete.bytes(1, key);
            }),
        };
    }
}

/// A condition of a transaction.
#[derive(Debug, Clone)]
pub(super) struct Compare {
    pub key: Vec<u8>,
    pub equals: Equals,
}

/// What a key is compared with.
#[derive(Debug, Clone)]
pub(super) enum Equals {
    /// The revision at which it was created; 0 if it is not there.
    CreateRevision(i64),
    ModRevision(i64),
    Value(Vec<u8>),
}

impl Encode for Compare {
    fn write(&self, to: &mut Writer) {
        // That the comparison is for equality is etcd's default.
        let target = match self.equals {
            Equals::CreateRevision(_) => 1,
            Equals::ModRevision(_) => 2,
            Equals::Value(_) => 3,
        };
        to.int(2, target).bytes(3, &self.key);
        match &self.equals {
            Equals::CreateRevision(revision) => to.int(5, *revision),
            Equals::ModRevision(revision) => to.int(6, *revision),
            Equals::Value(value) => to.bytes(7, value),
        };
    }
}

#[derive(Debug, Clone)]
pub(super) struct TxnRequest {
    pub compare: Vec<Compare>,
    pub success: Vec<Operation>,
    pub failure: Vec<Operation>,
}

impl Encode for TxnRequest {
    fn write(&self, to: &mut Writer) {
        for compare in &self.compare {
            to.message(1, |inner| compare.write(inner));
        }
        for (field, operations) in [(2, &self.success), (3, &self.failure)] {
            for operation in operations {
                to.message(field, |inner| operation.write(inner));
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct TxnResponse {
    pub revision: i64,
    pub succeeded: bool,
    /// One for each operation.
    pub responses: Vec<ResponseOp>,
}

impl Decode for TxnResponse {
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed> {
        match field {
            1 => self.revision = revision(value)?,
            2 => self.succeeded = value.int()? != 0,
            3 => self.responses.push(ResponseOp::decode(value.bytes()?)?),
            _ => {}
        }
        Ok(())
    }
}

/// The answer to one operation, of which only that to a range is of use.
#[derive(Debug, Default)]
pub(super) struct ResponseOp {
    pub range: Option<RangeResponse>,
}

impl Decode for ResponseOp {
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed> {
        if field == 1 {
            self.range = Some(RangeResponse::decode(value.bytes()?)?);
        }
        Ok(())
    }
}

/// Begins a watch.
#[derive(Debug, Clone)]
pub(super) struct WatchCreateRequest {
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
    pub start_revision: i64,
}

impl Encode for WatchCreateRequest {
    fn write(&self, to: &mut Writer) {
        to.message(1, |create| {
            create.bytes(1, &self.key).bytes(2, &self.range_end).int(3, self.start_revision);
            // An empty answer now and then says up to which revision nothing was missed.
            create.int(4, 1);
        });
    }
}

#[derive(Debug, Default)]
pub(super) struct WatchResponse {
    pub revision: i64,
    pub created: bool,
    pub canceled: bool,
    /// Set when the next changes are no longer kept.
    pub compact_revision: i64,
    pub events: Vec<Event>,
}

impl Decode for WatchResponse {
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed> {
        match field {
            1 => self.revision = revision(value)?,
            3 => self.created = value.int()? != 0,
            4 => self.canceled = value.int()? != 0,
            5 => self.compact_revision = value.int()?,
            11 => self.events.push(Event::decode(value.bytes()?)?),
            _ => {}
        }
        Ok(())
    }
}

/// A key was written or deleted.
#[derive(Debug, Default)]
pub(super) struct Event {
    pub deleted: bool,
    pub kv: KeyValue,
}

impl Decode for Event {
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed> {
        match field {
            1 => self.deleted = value.int()? != 0,
            2 => self.kv = KeyValue::decode(value.bytes()?)?,
            _ => {}
        }
        Ok(())
    }
}

/// A request without fields.
pub(super) struct Nothing;

impl Encode for Nothing {
    fn write(&self, _: &mut Writer) {}
}

/// A member, for requests that say no more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemberId(pub u64);

impl Encode for MemberId {
    fn write(&self, to: &mut Writer) {
        to.int(1, self.0.cast_signed());
    }
}

/// Adds a member that gets all records before it votes.
#[derive(Debug, Clone)]
pub(super) struct MemberAddRequest {
    /// Where the others reach it.
    pub peer_url: String,
}

impl Encode for MemberAddRequest {
    fn write(&self, to: &mut Writer) {
        to.bytes(1, self.peer_url.as_bytes()).int(2, 1);
    }
}

/// A member as the others know it.
#[derive(Debug, Default)]
pub(super) struct MemberView {
    pub id: u64,
    /// Empty until it has started.
    pub name: String,
    pub peer_url: String,
    /// Whether it only receives records so far, and doesn't vote.
    pub is_learner: bool,
}

impl Decode for MemberView {
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed> {
        match field {
            1 => self.id = value.int()?.cast_unsigned(),
            2 => self.name = String::from_utf8_lossy(value.bytes()?).into_owned(),
            3 => self.peer_url = String::from_utf8_lossy(value.bytes()?).into_owned(),
            5 => self.is_learner = value.int()? != 0,
            _ => {}
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
pub(super) struct MemberListResponse {
    pub members: Vec<MemberView>,
}

impl Decode for MemberListResponse {
    fn take(&mut self, field: u32, value: Value<'_>) -> Result<(), Malformed> {
        if field == 2 {
            self.members.push(MemberView::decode(value.bytes()?)?);
        }
        Ok(())
    }
}

/// An answer that only says that the request was carried out.
#[derive(Debug, Default)]
pub(super) struct Done;

impl Decode for Done {
    fn take(&mut self, _: u32, _: Value<'_>) -> Result<(), Malformed> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes of etcd's own client for `if mod("k") = 7 then put "k" "v" else get "k"`, by the wire format's rules.
    #[test]
    fn a_transaction_is_encoded_as_etcd_reads_it() {
        let request = TxnRequest {
            compare: vec![Compare { key: b"k".into(), equals: Equals::ModRevision(7) }],
            success: vec![Operation::Put { key: b"k".into(), value: b"v".into() }],
            failure: vec![Operation::Range(RangeRequest { key: b"k".into(), ..RangeRequest::default() })],
        };
        let expected = [
            &[0x0a, 7, 0x10, 2, 0x1a, 1, b'k', 0x30, 7][..],
            &[0x12, 8, 0x12, 6, 0x0a, 1, b'k', 0x12, 1, b'v'],
            &[0x1a, 5, 0x0a, 3, 0x0a, 1, b'k'],
        ];
        assert_eq!(request.encode(), expected.concat());
    }
}
