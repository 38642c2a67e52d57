//! The subset of etcd's gRPC messages and fields that the backend uses.
//!
//! Names and tags are those of etcd's `api/etcdserverpb/rpc.proto` and `api/mvccpb/kv.proto`. They are declared here
//! rather than generated, so that the build doesn't need `protoc`.

use prost::{Enumeration, Message, Oneof};

#[derive(Clone, Copy, Message)]
pub(super) struct ResponseHeader {
    #[prost(int64, tag = "3")]
    pub revision: i64,
}

#[derive(Clone, Message)]
pub(super) struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    #[prost(bytes = "vec", tag = "5")]
    pub value: Vec<u8>,
}

#[derive(Clone, Message)]
pub(super) struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    /// Exclusive end of the range; empty to read only `key`.
    #[prost(bytes = "vec", tag = "2")]
    pub range_end: Vec<u8>,
    /// Maximum number of entries to return; 0 for all.
    #[prost(int64, tag = "3")]
    pub limit: i64,
    /// The revision to read at; 0 for the latest.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// Read the member's local data, which may be stale, without a quorum.
    #[prost(bool, tag = "7")]
    pub serializable: bool,
    #[prost(bool, tag = "9")]
    pub count_only: bool,
}

#[derive(Clone, Message)]
pub(super) struct RangeResponse {
    #[prost(message, required, tag = "1")]
    pub header: ResponseHeader,
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<KeyValue>,
    /// Whether the range has more entries than the limit.
    #[prost(bool, tag = "3")]
    pub more: bool,
}

#[derive(Clone, Message)]
pub(super) struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

#[derive(Clone, Message)]
pub(super) struct DeleteRangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
}

/// One operation of a transaction.
#[derive(Clone, Message)]
pub(super) struct RequestOp {
    #[prost(oneof = "Operation", tags = "1, 2, 3")]
    pub request: Option<Operation>,
}

#[derive(Clone, Oneof)]
pub(super) enum Operation {
    #[prost(message, tag = "1")]
    Range(RangeRequest),
    #[prost(message, tag = "2")]
    Put(PutRequest),
    #[prost(message, tag = "3")]
    DeleteRange(DeleteRangeRequest),
}

impl From<Operation> for RequestOp {
    fn from(operation: Operation) -> Self {
        Self { request: Some(operation) }
    }
}

/// The result of one operation of a transaction. The backend needs only the results of reads.
#[derive(Clone, Message)]
pub(super) struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    pub response_range: Option<RangeResponse>,
}

/// A condition of a transaction. The `result` field is omitted, because its default is `EQUAL`.
#[derive(Clone, Message)]
pub(super) struct Compare {
    #[prost(enumeration = "CompareTarget", tag = "2")]
    target: i32,
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    #[prost(oneof = "Operand", tags = "5, 6, 7")]
    target_union: Option<Operand>,
}

#[derive(Debug, Clone, Copy, Enumeration)]
#[repr(i32)]
enum CompareTarget {
    Version = 0,
    Create = 1,
    Mod = 2,
    Value = 3,
}

/// The property of a key that a [`Compare`] checks, and its expected value.
#[derive(Clone, Oneof)]
pub(super) enum Operand {
    /// 0 if the key doesn't exist.
    #[prost(int64, tag = "5")]
    CreateRevision(i64),
    #[prost(int64, tag = "6")]
    ModRevision(i64),
    #[prost(bytes = "vec", tag = "7")]
    Value(Vec<u8>),
}

impl Compare {
    pub(super) fn equal(key: Vec<u8>, operand: Operand) -> Self {
        let target = match operand {
            Operand::CreateRevision(_) => CompareTarget::Create,
            Operand::ModRevision(_) => CompareTarget::Mod,
            Operand::Value(_) => CompareTarget::Value,
        };
        Self { target: target.into(), key, target_union: Some(operand) }
    }
}

#[derive(Clone, Message)]
pub(super) struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    pub compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<RequestOp>,
    #[prost(message, repeated, tag = "3")]
    pub failure: Vec<RequestOp>,
}

#[derive(Clone, Message)]
pub(super) struct TxnResponse {
    #[prost(message, required, tag = "1")]
    pub header: ResponseHeader,
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
    /// One for each operation of the branch that was executed.
    #[prost(message, repeated, tag = "3")]
    pub responses: Vec<ResponseOp>,
}

#[derive(Clone, Message)]
pub(super) struct WatchRequest {
    #[prost(message, required, tag = "1")]
    pub create_request: WatchCreateRequest,
}

#[derive(Clone, Message)]
pub(super) struct WatchCreateRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub start_revision: i64,
    /// Request periodic responses without events, which report the revision up to which the watch is complete.
    #[prost(bool, tag = "4")]
    pub progress_notify: bool,
}

#[derive(Clone, Message)]
pub(super) struct WatchResponse {
    #[prost(message, required, tag = "1")]
    pub header: ResponseHeader,
    #[prost(bool, tag = "3")]
    pub created: bool,
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    /// Nonzero if the next events were removed by compaction.
    #[prost(int64, tag = "5")]
    pub compact_revision: i64,
    #[prost(message, repeated, tag = "11")]
    pub events: Vec<Event>,
}

#[derive(Clone, Message)]
pub(super) struct Event {
    #[prost(enumeration = "EventType", tag = "1")]
    pub r#type: i32,
    #[prost(message, required, tag = "2")]
    pub kv: KeyValue,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(super) enum EventType {
    Put = 0,
    Delete = 1,
}

#[derive(Clone, Copy, Message)]
pub(super) struct StatusResponse {
    #[prost(message, required, tag = "1")]
    pub header: MemberHeader,
    /// The ID of the leader that this member knows; 0 for none.
    #[prost(uint64, tag = "4")]
    pub leader: u64,
}

impl StatusResponse {
    pub(super) fn is_leader(&self) -> bool {
        self.leader == self.header.member_id
    }
}

/// The field of a `ResponseHeader` that identifies the responding member.
#[derive(Clone, Copy, Message)]
pub(super) struct MemberHeader {
    #[prost(uint64, tag = "2")]
    pub member_id: u64,
}

/// `MemberRemoveRequest`, `MemberPromoteRequest` and `MoveLeaderRequest`, which have the same single field.
#[derive(Clone, Copy, Message)]
pub(super) struct MemberIdRequest {
    #[prost(uint64, tag = "1")]
    pub id: u64,
}

#[derive(Clone, Message)]
pub(super) struct MemberAddRequest {
    #[prost(string, repeated, tag = "1")]
    pub peer_urls: Vec<String>,
    #[prost(bool, tag = "2")]
    pub is_learner: bool,
}

#[derive(Clone, Message)]
pub(super) struct Member {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Empty until the member has started.
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, repeated, tag = "3")]
    pub peer_urls: Vec<String>,
    #[prost(bool, tag = "5")]
    pub is_learner: bool,
}

#[derive(Clone, Message)]
pub(super) struct MemberListResponse {
    #[prost(message, repeated, tag = "2")]
    pub members: Vec<Member>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected bytes encode `if mod("k") = 7 then put "k" "v" else get "k"`.
    #[test]
    fn transaction_matches_the_wire_format() {
        let request = TxnRequest {
            compare: vec![Compare::equal(b"k".into(), Operand::ModRevision(7))],
            success: vec![Operation::Put(PutRequest { key: b"k".into(), value: b"v".into() }).into()],
            failure: vec![Operation::Range(RangeRequest { key: b"k".into(), ..RangeRequest::default() }).into()],
        };
        let expected = [
            &[0x0a, 7, 0x10, 2, 0x1a, 1, b'k', 0x30, 7][..],
            &[0x12, 8, 0x12, 6, 0x0a, 1, b'k', 0x12, 1, b'v'],
            &[0x1a, 5, 0x0a, 3, 0x0a, 1, b'k'],
        ];
        assert_eq!(request.encode_to_vec(), expected.concat());
    }
}
