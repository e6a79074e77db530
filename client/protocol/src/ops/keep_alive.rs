//! Keeping sessions alive.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Field, ProducerId, Refusal, StreamKind, limits::{RENEWALS_MAX, within}};

/// Keep these sessions alive. One request of a client does for all of its leases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepAlive {
    /// The producers of the sessions. At most [`RENEWALS_MAX`].
    pub sessions: Vec<ProducerId>,
}

impl Op for KeepAlive {
    const STREAM: StreamKind = StreamKind::Control;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        within(Field::Sessions, self.sessions.len(), RENEWALS_MAX)
    }
}

/// How long the sessions live from now on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alive {
    /// How long each session lives without being kept alive again, in the order of the request. 0 if it is over, or
    /// never was. Milliseconds.
    pub ttls_ms: Vec<u64>,
}
