//! Beginning a session, to write without a name.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Field, Instance, Limited, ProducerId, Refusal, StreamKind, limits::{LEASE_TTL_MS_MAX, LEASES_MAX, LOCKS_MAX, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN, WRITERS_MAX}};

/// Begin a session, to write without a name. The answer is that of an `open`: a producer of epoch 1, without a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSession {
    /// Who opens. Repeating an `open` with the same instance is harmless.
    pub instance: Instance,
    /// How long the session lives without being kept alive. Milliseconds,
    /// [`SESSION_TTL_MS_MIN`](crate::limits::SESSION_TTL_MS_MIN) to [`Purpose::ttl_ms_max`].
    pub ttl_ms: u64,
    /// What it is for.
    pub purpose: Purpose,
    /// For a lease: the number that it is to have, one of [`OpenSession::CHOSEN`]. None: the brokers draw one.
    pub chosen: Option<ProducerId>,
}

impl OpenSession {
    /// The numbers that a client can choose. The brokers never draw them. Unlike other numbers, one of them can be used
    /// again when its lease has ended: so such a lease holds keys, and nobody writes or guards under it.
    pub const CHOSEN: Range<ProducerId> = ProducerId(1 << 63)..ProducerId(u64::MAX);
}

/// What a session is for. Each purpose has a limit of its own: leases that somebody forgets keep nobody from writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Purpose {
    /// A client writes under it, without a name.
    Writer,
    /// A client holds a lock with it, or waits for one.
    Lock,
    /// A user has granted it as a lease.
    Lease,
}

impl Purpose {
    /// All purposes.
    pub const ALL: [Self; 3] = [Self::Writer, Self::Lock, Self::Lease];

    /// What the sessions of this purpose are to a user.
    #[must_use]
    pub fn limited(self) -> Limited {
        match self {
            Self::Writer => Limited::Writers,
            Self::Lock => Limited::Locks,
            Self::Lease => Limited::Leases,
        }
    }

    /// How many sessions of this purpose there can be at one time. Count.
    #[must_use]
    pub fn limit(self) -> usize {
        match self {
            Self::Writer => WRITERS_MAX,
            Self::Lock => LOCKS_MAX,
            Self::Lease => LEASES_MAX,
        }
    }

    /// How long a session of this purpose may live without being kept alive. Milliseconds.
    #[must_use]
    pub fn ttl_ms_max(self) -> u64 {
        match self {
            Self::Writer | Self::Lock => SESSION_TTL_MS_MAX,
            Self::Lease => LEASE_TTL_MS_MAX,
        }
    }
}

impl Op for OpenSession {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        if self.chosen.is_some_and(|id| self.purpose != Purpose::Lease || !Self::CHOSEN.contains(&id)) {
            return Err(Refusal::Malformed { what: Field::Sessions });
        }
        let (least, most) = (SESSION_TTL_MS_MIN, self.purpose.ttl_ms_max());
        if (least..=most).contains(&self.ttl_ms) {
            return Ok(());
        }
        Err(Refusal::TtlOutOfRange { found: self.ttl_ms, least, most })
    }
}
