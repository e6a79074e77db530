//! Releasing the shared resources that a revoked principal holds.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    FenceScope, InvalidRequestPart, LimitedResourceKind, ProducerId, Rejection, StreamKind, TransactionId,
    limits::{CLIENT_NAME_BYTES_MAX, check_limit},
};

/// Releases one page of the resources of a principal that has no ACL rule. The request is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseRequest {
    /// The name of the principal.
    pub principal: String,
    /// Whether to delete the principal's producer names that have used a sequence number, too.
    pub deletes_producers: bool,
    /// Where the page starts. `None` releases nothing, and only reports what the principal holds.
    pub from: Option<ReleaseCursor>,
}

/// The position of a release in the tables, which it visits in the order of the variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseCursor {
    /// At this lease, lock or anonymous producer.
    Sessions(ProducerId),
    /// At this staged transaction.
    Transactions(TransactionId),
    /// At this producer name.
    Producers(String),
    /// At this fence, or at the first one.
    Fences(Option<FenceScope>),
}

impl ReleaseCursor {
    /// The start of a release.
    pub const FIRST: Self = Self::Sessions(ProducerId(0));
}

impl Rpc for ReleaseRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        check_limit(InvalidRequestPart::Name, self.principal.len(), CLIENT_NAME_BYTES_MAX)
    }
}

/// The response to a [`ReleaseRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseResponse {
    /// Each resource of which the principal still holds some, with the amount.
    pub held: Vec<(LimitedResourceKind, u64)>,
    /// Where the next page starts, or `None` after the last one.
    pub next: Option<ReleaseCursor>,
}
