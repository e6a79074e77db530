//! Listing live sessions with their TTLs and attached keys.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    InvalidRequestPart, ProducerId, Rejection, SessionPurpose, StreamKind,
    limits::{KV_KEY_BYTES_MAX, check_limit},
};

/// Requests a page of the live sessions, ordered by id. To look up one session, request a page of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListLeasesRequest {
    /// The first session id to list, or 0 to start at the beginning.
    pub from: ProducerId,
    /// Maximum number of sessions. The response may have fewer, and has a cursor for the next page.
    pub limit: u32,
    /// The first key to list for each session, or empty to start at the beginning.
    pub keys_from: Bytes,
    /// Maximum number of keys per session.
    pub keys: u32,
}

impl ListLeasesRequest {
    /// Returns the requested session, if this is a lookup. Its response has no other session.
    #[must_use]
    pub fn wanted_session(&self) -> Option<ProducerId> {
        (self.limit == 1 && self.from != ProducerId(0)).then_some(self.from)
    }

    /// Requests one session, with its keys starting at `keys_from`.
    #[must_use]
    pub fn for_session(session: ProducerId, keys_from: Bytes) -> Self {
        Self { from: session, limit: 1, keys_from, keys: u32::MAX }
    }
}

/// A page of the live sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListLeasesResponse {
    /// The sessions.
    pub leases: Vec<LeaseInfo>,
    /// The first session of the next page, or `None` if this is the last page.
    pub next: Option<ProducerId>,
}

impl ListLeasesResponse {
    /// Returns the first item, which must be the given session.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::NoSuchLease`] if the page does not start with `session`.
    pub fn into_lease_info(self, session: ProducerId) -> Result<LeaseInfo, Rejection> {
        let first = self.leases.into_iter().next().filter(|first| first.session == session);
        first.ok_or(Rejection::NoSuchLease { lease: session.into() })
    }
}

/// The TTL and attached keys of a live session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseInfo {
    /// The id of the session.
    pub session: ProducerId,
    /// The TTL in milliseconds.
    pub ttl_ms: u64,
    /// The time until the session expires without another keep-alive, in milliseconds.
    pub remaining_ms: u64,
    /// The purpose of the session.
    pub purpose: SessionPurpose,
    /// The attached keys, in ascending order.
    pub keys: Vec<Bytes>,
    /// The first attached key that is not listed, or `None` if the list is complete.
    pub next: Option<Bytes>,
}

impl Rpc for ListLeasesRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        check_limit(InvalidRequestPart::Key, self.keys_from.len(), KV_KEY_BYTES_MAX)
    }
}
