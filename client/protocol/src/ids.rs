//! Newtypes for the protocol's integers and ids, so that an offset cannot be passed as a sequence number.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::byte_array_serde;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl $name {
            /// Returns this number plus `by`. The addition saturates, although no counter in the system can reach
            /// `u64::MAX`.
            #[must_use]
            pub fn plus(self, by: u64) -> Self {
                Self(self.0.saturating_add(by))
            }
        }
    };
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(#[serde(with = "byte_array_serde")] pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }
    };
}

number! {
    /// The position of a record in the log, or in its topic. Offsets start at 0 and have no gaps.
    Offset
}
number! {
    /// The id of a topic. It is never reused, so it distinguishes a topic from a deleted one with the same name.
    TopicId
}
number! {
    /// Numbers the removals of records from topics, by retention, trim or deletion. The first removal has the id 1.
    RemovalId
}
number! {
    /// The id of a staged transaction. Ids start at 1, and are never reused.
    TransactionId
}
number! {
    /// The position of a record among the records of its producer. Sequence numbers start at 0, are contiguous, and
    /// continue across epochs.
    Sequence
}
number! {
    /// The epoch of a producer, which increases each time the producer is opened. 0 means never opened. The first open
    /// grants 1.
    Epoch
}
number! {
    /// The numeric id of a producer or session, used in batches instead of the name. It is allocated from the token
    /// counter.
    ProducerId
}
number! {
    /// The id of a lease. A lease is a session, so it converts to and from the session's [`ProducerId`].
    LeaseId
}
number! {
    /// A fencing token: the revision that granted it. A later grant has a higher token, and tokens are never reused.
    Token
}
number! {
    /// A revision of the key-value view. It increases by one with each transaction that changes keys.
    Revision
}
number! {
    /// The id of a broker. It is never reused for another data directory.
    BrokerId
}
number! {
    /// The id of a request. The client chooses it, it is unique on a stream, and the response echoes it.
    RequestId
}

impl From<ProducerId> for LeaseId {
    fn from(session: ProducerId) -> Self {
        Self(session.0)
    }
}

impl From<LeaseId> for ProducerId {
    fn from(lease: LeaseId) -> Self {
        Self(lease.0)
    }
}

impl TopicId {
    /// The id of the [unnamed topic](crate::UNNAMED_TOPIC).
    pub const UNNAMED: Self = Self(0);
}

impl RemovalId {
    /// Precedes all removals.
    pub const NONE: Self = Self(0);
    /// Follows all removals, also future ones.
    pub const ALL: Self = Self(u64::MAX);
}

impl RequestId {
    /// The id of frames that belong to no request: hellos and unsolicited messages from a broker.
    pub const NONE: Self = Self(0);
}

id! {
    /// Identifies a cluster. `certs init` generates it once.
    ClusterId
}
id! {
    /// Identifies one history of a cluster. Offsets, fencing tokens and cursors are only valid within their timeline.
    Timeline
}
id! {
    /// Identifies one data directory of a broker. The first `serve` generates it.
    Incarnation
}
id! {
    /// Identifies the client instance that opens a producer. An open request with the same instance is idempotent.
    Instance
}

impl From<u64> for Offset {
    fn from(offset: u64) -> Self {
        Self(offset)
    }
}
