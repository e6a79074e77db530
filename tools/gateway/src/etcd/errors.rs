//! etcd's errors. etcd clients match on the code and the text, so both must be exact.

use sequor_client::{
    CallError, KvError, TailError,
    protocol::{InvalidRequestPart, Rejection},
};
use tonic::{Code, Status};

use crate::server::{
    error_response::format_error_chain, shared_limit::ShareExceeded, watch_limit::TooManyWatches,
};

pub(super) type Result<T> = std::result::Result<T, Status>;

pub(super) fn etcd_status(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}

pub(super) fn invalid_argument(text: &str) -> Status {
    etcd_status(Code::InvalidArgument, text)
}

pub(super) fn revision_compacted() -> Status {
    etcd_status(Code::OutOfRange, "mvcc: required revision has been compacted")
}

pub(super) fn lease_not_found() -> Status {
    etcd_status(Code::NotFound, "requested lease not found")
}

pub(super) fn no_leader() -> Status {
    etcd_status(Code::Unavailable, "no leader")
}

/// The request timed out. A write may still have been applied.
pub(super) fn timed_out() -> Status {
    etcd_status(Code::Unavailable, "request timed out")
}

/// The leader was lost while a write was in flight. The write may be committed.
pub(super) fn leader_lost() -> Status {
    etcd_status(Code::Unavailable, "request timed out, possibly due to previous leader failure")
}

/// Returns the error for an etcd feature that sequor provides differently, with a hint at the alternative.
pub(super) fn unsupported(advice: &str) -> Status {
    Status::unimplemented(format!("not supported by the sequor gateway: {advice}"))
}

/// Converts a cluster error into the status that an etcd client expects.
pub(super) fn to_status(failure: impl Into<KvError>) -> Status {
    let failure = failure.into();
    let Some(rejection) = failure.rejection() else {
        tracing::warn!("etcd request failed: {}", format_error_chain(&failure));
        return timed_out();
    };
    rejection_to_status(rejection)
}

/// Converts a broker's rejection into the status that an etcd client expects.
pub(super) fn rejection_to_status(rejection: &Rejection) -> Status {
    let status = match rejection {
        Rejection::Compacted { .. } => return revision_compacted(),
        Rejection::FutureRevision { .. } => {
            return etcd_status(Code::OutOfRange, "mvcc: required revision is a future revision");
        }
        Rejection::NoSuchLease { .. } => return lease_not_found(),
        Rejection::LeaseExists { .. } => {
            return etcd_status(Code::FailedPrecondition, "lease already exists");
        }
        Rejection::DuplicateKey { .. } => return invalid_argument("duplicate key given in txn request"),
        Rejection::TooLarge {
            what: InvalidRequestPart::Transaction | InvalidRequestPart::Batch | InvalidRequestPart::Body,
            ..
        } => invalid_argument("request is too large"),
        // etcd does not have these limits, so no client depends on their text.
        Rejection::TooLarge { .. } | Rejection::ResponseTooLarge { .. } => {
            Status::invalid_argument(format!("sequor: {rejection}"))
        }
        Rejection::TooMany { .. } | Rejection::ShareExceeded { .. } => {
            Status::resource_exhausted(format!("sequor: {rejection}"))
        }
        Rejection::PermissionDenied { .. } | Rejection::CannotImpersonateAdmin { .. } => {
            etcd_status(Code::PermissionDenied, "permission denied")
        }
        Rejection::StorageQuotaExceeded { .. }
        | Rejection::ResourceExhausted { .. }
        | Rejection::DiskFull { .. } => etcd_status(Code::ResourceExhausted, "mvcc: database space exceeded"),
        Rejection::QuotaExceeded { .. } => etcd_status(Code::ResourceExhausted, "too many requests"),
        Rejection::Internal { .. } => Status::internal(format!("sequor: {rejection}")),
        // etcd has no equivalent error.
        _ => return Status::failed_precondition(format!("sequor: {rejection}")),
    };

    // etcd's fixed error texts cannot name the limit or the missing ACL rule, so log the details.
    tracing::warn!("etcd request rejected: {rejection}");
    status
}

impl From<TooManyWatches> for Status {
    fn from(error: TooManyWatches) -> Self {
        Self::resource_exhausted(format!("sequor: {error}"))
    }
}

/// etcd clients retry an unavailable member at another one.
impl From<ShareExceeded> for Status {
    fn from(error: ShareExceeded) -> Self {
        Self::unavailable(format!("sequor: {error}"))
    }
}

/// Converts the error of a client library result into a gRPC status, for use with `?`.
pub(super) trait StatusResultExt<T> {
    fn or_status(self) -> Result<T>;
}

macro_rules! impl_status_result_ext {
    ($($error:ty),*) => {$(
        impl<T> StatusResultExt<T> for std::result::Result<T, $error> {
            fn or_status(self) -> Result<T> {
                self.map_err(to_status)
            }
        }
    )*};
}

impl_status_result_ext!(KvError, CallError, TailError);
