//! etcd's errors. Its clients know them by code and text, so both have to be exact.

use sequor_client::{
    CallError, KvError, TailError,
    protocol::{Field, Refusal},
};
use tonic::{Code, Status};

use crate::server::{refusal::causes, watch_limit::TooManyWatches};

pub(super) type Result<T> = std::result::Result<T, Status>;

pub(super) fn error(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}

pub(super) fn invalid(text: &str) -> Status {
    error(Code::InvalidArgument, text)
}

pub(super) fn compacted() -> Status {
    error(Code::OutOfRange, "mvcc: required revision has been compacted")
}

pub(super) fn no_lease() -> Status {
    error(Code::NotFound, "requested lease not found")
}

pub(super) fn no_leader() -> Status {
    error(Code::Unavailable, "no leader")
}

/// A write may have been done all the same.
pub(super) fn timed_out() -> Status {
    error(Code::Unavailable, "request timed out")
}

/// The leader was lost while a write was in flight. The write may be committed.
pub(super) fn leader_lost() -> Status {
    error(Code::Unavailable, "request timed out, possibly due to previous leader failure")
}

/// What sequor does in another way.
pub(super) fn instead(advice: &str) -> Status {
    Status::unimplemented(format!("this is a gateway of sequor: {advice}"))
}

/// What a client of etcd is told of an error of the cluster.
pub(super) fn told(failure: impl Into<KvError>) -> Status {
    let failure = failure.into();
    let Some(refusal) = failure.refusal() else {
        tracing::warn!("a client of etcd gets no answer: {}", causes(&failure));
        return timed_out();
    };
    let status = match refusal {
        Refusal::Compacted { .. } => return compacted(),
        Refusal::FutureRevision { .. } => {
            return error(Code::OutOfRange, "mvcc: required revision is a future revision");
        }
        Refusal::NoSuchLease { .. } => return no_lease(),
        Refusal::LeaseExists { .. } => return error(Code::FailedPrecondition, "lease already exists"),
        Refusal::KeyTwice { .. } => return invalid("duplicate key given in txn request"),
        Refusal::TooLarge { what: Field::Transaction | Field::Batch | Field::Body, .. } => {
            invalid("request is too large")
        }
        // etcd does not have these limits, so no client depends on their text.
        Refusal::TooLarge { .. } | Refusal::AnswerTooLarge { .. } => {
            Status::invalid_argument(format!("sequor: {refusal}"))
        }
        Refusal::TooMany { .. } => Status::resource_exhausted(format!("sequor: {refusal}")),
        Refusal::NotAllowed { .. } | Refusal::Administrator { .. } => {
            error(Code::PermissionDenied, "permission denied")
        }
        Refusal::NoRoom { .. } | Refusal::Full { .. } => {
            error(Code::ResourceExhausted, "mvcc: database space exceeded")
        }
        Refusal::AtLimit { .. } => error(Code::ResourceExhausted, "too many requests"),
        Refusal::Internal { .. } => Status::internal(format!("sequor: {refusal}")),
        // etcd has nothing like it.
        _ => return Status::failed_precondition(format!("sequor: {refusal}")),
    };
    // etcd's text has no room for the limit, or for the rule that is missing.
    tracing::warn!("a client of etcd is refused: {refusal}");
    status
}

impl From<TooManyWatches> for Status {
    fn from(error: TooManyWatches) -> Self {
        Self::resource_exhausted(format!("sequor: {error}"))
    }
}

/// For `?`.
pub(super) trait Told<T> {
    fn told(self) -> Result<T>;
}

macro_rules! told {
    ($($error:ty),*) => {$(
        impl<T> Told<T> for std::result::Result<T, $error> {
            fn told(self) -> Result<T> {
                self.map_err(told)
            }
        }
    )*};
}

told!(KvError, CallError, TailError);
