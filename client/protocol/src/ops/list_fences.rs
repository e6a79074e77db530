//! Listing fences.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{FenceScope, LeaseId, Rejection, StreamKind, Token};

/// Requests a page of the fences with their fencing tokens. To look up one scope, request a page of one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListFencesRequest {
    /// The first scope to list, or `None` to start at the beginning.
    pub from: Option<FenceScope>,
    /// Maximum number of fences. The response may have fewer, and has a cursor for the next page.
    pub limit: u32,
}

impl ListFencesRequest {
    /// Returns the requested scope, if this is a lookup. Its response has no other fence.
    #[must_use]
    pub fn wanted_scope(&self) -> Option<&FenceScope> {
        self.from.as_ref().filter(|_| self.limit == 1)
    }
}

/// A page of the fences, ordered by scope.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListFencesResponse {
    /// The fences.
    pub fences: Vec<FenceStatus>,
    /// The first scope of the next page, or `None` if this is the last page.
    pub next: Option<FenceScope>,
}

/// A fence: a scope that accepts only writes with the current fencing token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceStatus {
    /// The protected keys or producer.
    pub scope: FenceScope,
    /// The fencing token that writes to the scope must carry.
    pub token: Token,
    /// The lease of the holder.
    pub lease: LeaseId,
    /// Whether that lease is alive. If not, all writes to the scope are rejected.
    pub is_held: bool,
}

impl Rpc for ListFencesRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        self.from.as_ref().map_or(Ok(()), FenceScope::check)
    }
}
