//! Classifies failed requests by whether etcd may have applied them.

use std::error::Error;

use crate::store::StoreError;

/// The reason why a gRPC call failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    /// No part of the request was sent.
    #[error("{0}")]
    NotSent(String),
    /// The call ended with a gRPC error status, which has this message.
    #[error("{0}")]
    Status(String),
    /// The request may have been sent, and its outcome is unknown.
    #[error("{0}")]
    Unknown(String),
}

impl From<tonic::Status> for CallError {
    fn from(status: tonic::Status) -> Self {
        // tonic wraps transport errors in a status; a status sent by the member has no source.
        match status.source().map(|source| source.downcast_ref::<Self>()) {
            Some(Some(Self::NotSent(reason))) => Self::NotSent(reason.clone()),
            Some(_) => Self::Unknown(status.message().to_owned()),
            None if status.message().is_empty() => Self::Status(format!("gRPC status {:?}", status.code())),
            None => Self::Status(status.message().to_owned()),
        }
    }
}

/// The consequence of a failed request for retries.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// Every member would return this error, so a retry is pointless.
    Final(StoreError),
    /// The request was not applied; another member may succeed.
    NotApplied(String),
    /// The request may have been applied, so only a read may be retried.
    MaybeApplied(String),
}

impl Failure {
    pub(super) fn of(error: CallError) -> Self {
        let text = match error {
            CallError::NotSent(reason) => return Self::NotApplied(reason),
            CallError::Unknown(reason) => return Self::MaybeApplied(reason),
            CallError::Status(text) => text,
        };
        // These messages are part of etcd's API (api/v3rpc/rpctypes/error.go); its own clients match on them too.
        let contains_any = |known: &[&str]| known.iter().any(|known| text.contains(known));
        if contains_any(&["required revision has been compacted"]) {
            return Self::Final(StoreError::Compacted(0));
        }
        // etcd reports this both when it rejects a write and after applying the write that exceeded the quota (see
        // quotaApplierV3 in etcd).
        if is_full(&text) {
            return Self::Final(StoreError::Unknown(text));
        }
        if contains_any(&["duplicate key given", "too many operations", "request is too large", "key is not provided"])
        {
            return Self::Final(StoreError::Invalid(text));
        }
        if is_future_revision(&text) {
            return Self::Final(StoreError::Invalid(text));
        }
        if contains_any(&["etcdserver: permission denied", "user name is empty", "invalid auth token"]) {
            let remedy = "migd logs in only as the common name of its client certificate, whose role needs read and \
                          write access to the key prefix";
            return Self::Final(StoreError::Invalid(format!("{text}; {remedy}")));
        }
        if contains_any(&["etcdserver: corrupt cluster"]) {
            return Self::Final(StoreError::Storage(text));
        }
        if contains_any(&["etcdserver: no leader", "not capable", "too many requests", "rpc not supported for learner"])
        {
            return Self::NotApplied(text);
        }
        Self::MaybeApplied(text)
    }
}

/// Whether an error message says that etcd has not reached the requested revision.
pub(super) fn is_future_revision(message: &str) -> bool {
    message.contains("required revision is a future revision")
}

/// Whether an error message says that etcd has exceeded its space quota.
pub(super) fn is_full(message: &str) -> bool {
    message.contains("database space exceeded")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn of(message: &str) -> Failure {
        Failure::of(tonic::Status::unavailable(message).into())
    }

    #[test]
    fn transport_errors_keep_their_class_inside_a_status() {
        let wrapped = |error: CallError| Failure::of(tonic::Status::from_error(Box::new(error)).into());
        assert_eq!(wrapped(CallError::NotSent("closed".into())), Failure::NotApplied("closed".into()));
        assert_eq!(wrapped(CallError::Unknown("not capable".into())), Failure::MaybeApplied("not capable".into()));
    }

    #[test]
    fn only_known_rejections_count_as_not_applied() {
        assert_matches!(of("etcdserver: no leader"), Failure::NotApplied(_));
        assert_matches!(of("etcdserver: request timed out"), Failure::MaybeApplied(_));
        assert_matches!(of("etcdserver: leader changed"), Failure::MaybeApplied(_));
        assert_matches!(of("transport is closing"), Failure::MaybeApplied(_));
        for certain in ["permission denied", "user name is empty", "mvcc: required revision is a future revision"] {
            assert_matches!(of(&format!("etcdserver: {certain}")), Failure::Final(StoreError::Invalid(_)));
        }
        assert_matches!(of("etcdserver: corrupt cluster"), Failure::Final(StoreError::Storage(_)));
        let full = of("etcdserver: mvcc: database space exceeded");
        assert_matches!(full, Failure::Final(StoreError::Unknown(_)));
    }
}
