//! What a failed request to a member means.

use super::grpc::CallError;
use crate::store::StoreError;

/// What a failed request implies.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// Every member would answer this.
    Final(StoreError),
    /// The request was not carried out; another member may succeed.
    NotDone(String),
    /// The request may have been carried out.
    Unclear(String),
}

impl Failure {
    pub(super) fn of(error: CallError) -> Self {
        let text = match error {
            CallError::NotSent(reason) => return Self::NotDone(reason),
            CallError::Unclear(reason) => return Self::Unclear(reason),
            CallError::Refused(text) => text,
        };
        // The texts are etcd's interface (api/v3rpc/rpctypes/error.go): its own clients tell errors apart by them.
        let says = |known: &[&str]| known.iter().any(|known| text.contains(known));
        if says(&["required revision has been compacted"]) {
            return Self::Final(StoreError::Compacted(0));
        }
        // etcd says this before making a change, but also after making the one that used up the space (etcd's
        // quotaApplierV3).
        if is_full(&text) {
            return Self::Final(StoreError::Unknown(text));
        }
        if says(&["duplicate key given", "too many operations", "request is too large", "key is not provided"]) {
            return Self::Final(StoreError::Invalid(text));
        }
        if says(&["etcdserver: no leader", "not capable", "too many requests", "rpc not supported for learner"]) {
            return Self::NotDone(text);
        }
        Self::Unclear(text)
    }
}

/// Whether etcd says that it has no space left.
pub(super) fn is_full(message: &str) -> bool {
    message.contains("database space exceeded")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(message: &str) -> Failure {
        Failure::of(CallError::Refused(message.to_owned()))
    }

    #[test]
    fn only_what_is_certain_is_taken_for_certain() {
        assert!(matches!(of("etcdserver: no leader"), Failure::NotDone(_)));
        assert!(matches!(of("etcdserver: request timed out"), Failure::Unclear(_)));
        assert!(matches!(of("etcdserver: leader changed"), Failure::Unclear(_)));
        assert!(matches!(of("transport is closing"), Failure::Unclear(_)));
        let full = of("etcdserver: mvcc: database space exceeded");
        assert!(matches!(full, Failure::Final(StoreError::Unknown(_))), "{full:?}");
    }
}
