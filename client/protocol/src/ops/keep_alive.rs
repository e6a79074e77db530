//! Keeping sessions alive.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    InvalidRequestPart, ProducerId, Rejection, StreamKind,
    limits::{RENEWALS_MAX, check_limit},
};

/// Renews these sessions. A client can renew all of its leases with one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepAliveRequest {
    /// The ids of the sessions. At most [`RENEWALS_MAX`].
    pub sessions: Vec<ProducerId>,
}

impl Rpc for KeepAliveRequest {
    const STREAM: StreamKind = StreamKind::Control;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        check_limit(InvalidRequestPart::Sessions, self.sessions.len(), RENEWALS_MAX)
    }
}

/// The TTLs of the renewed sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepAliveResponse {
    /// The TTL of each session in milliseconds, in request order. 0 if the session has ended or never existed.
    pub ttls_ms: Vec<u64>,
}
