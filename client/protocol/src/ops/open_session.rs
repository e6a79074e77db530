//! Opening a session for an anonymous producer, a lock or a lease.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    Instance, InvalidRequestPart, LimitedResourceKind, ProducerId, Rejection, StreamKind,
    limits::{LEASE_TTL_MS_MAX, LEASES_MAX, LOCKS_MAX, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN, WRITERS_MAX},
};

/// Opens a session. The response describes an anonymous producer with epoch 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSessionRequest {
    /// Identifies the opening client. A retry with the same instance is idempotent.
    pub instance: Instance,
    /// The TTL in milliseconds, from [`SESSION_TTL_MS_MIN`](crate::limits::SESSION_TTL_MS_MIN) to
    /// [`SessionPurpose::ttl_ms_max`].
    pub ttl_ms: u64,
    /// The purpose of the session.
    pub purpose: SessionPurpose,
    /// The id that a lease should have, from [`OpenSessionRequest::CLIENT_CHOSEN_IDS`]. If `None`, the brokers allocate
    /// an id.
    pub requested_id: Option<ProducerId>,
}

impl OpenSessionRequest {
    /// The lease ids that a client can choose. The brokers never allocate them. Unlike other ids, they can be reused
    /// after the lease has ended. Keys can therefore be attached to such a lease, but it cannot act as a producer or
    /// hold a fence.
    pub const CLIENT_CHOSEN_IDS: Range<ProducerId> = ProducerId(1 << 63)..ProducerId(u64::MAX);
}

/// The purpose of a session. Each purpose has its own limit, so leaked leases cannot block writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SessionPurpose {
    /// An anonymous producer writes under the session.
    Writer,
    /// A client holds or waits for a lock with the session.
    Lock,
    /// A user granted the session as a lease.
    Lease,
}

impl SessionPurpose {
    /// All purposes.
    pub const ALL: [Self; 3] = [Self::Writer, Self::Lock, Self::Lease];

    /// Returns the resource kind that sessions of this purpose count against.
    #[must_use]
    pub fn resource_kind(self) -> LimitedResourceKind {
        match self {
            Self::Writer => LimitedResourceKind::Writers,
            Self::Lock => LimitedResourceKind::Locks,
            Self::Lease => LimitedResourceKind::Leases,
        }
    }

    /// Returns the maximum number of live sessions of this purpose.
    #[must_use]
    pub fn sessions_max(self) -> usize {
        match self {
            Self::Writer => WRITERS_MAX,
            Self::Lock => LOCKS_MAX,
            Self::Lease => LEASES_MAX,
        }
    }

    /// Returns the maximum TTL for this purpose in milliseconds.
    #[must_use]
    pub fn ttl_ms_max(self) -> u64 {
        match self {
            Self::Writer | Self::Lock => SESSION_TTL_MS_MAX,
            Self::Lease => LEASE_TTL_MS_MAX,
        }
    }
}

impl Rpc for OpenSessionRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        if self
            .requested_id
            .is_some_and(|id| self.purpose != SessionPurpose::Lease || !Self::CLIENT_CHOSEN_IDS.contains(&id))
        {
            return Err(Rejection::Malformed { what: InvalidRequestPart::Sessions });
        }

        let min = SESSION_TTL_MS_MIN;
        let max = self.purpose.ttl_ms_max();
        if (min..=max).contains(&self.ttl_ms) {
            return Ok(());
        }
        Err(Rejection::TtlOutOfRange { found: self.ttl_ms, min, max })
    }
}
