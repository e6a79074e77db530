//! The errors of id generators.

use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;

use super::IDS_PER_RANGE_MAX;
use crate::{
    error::CallError,
    keys::kv::KvError,
    protocol::{
        Revision,
        limits::{NAME_BYTES_MAX, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN},
    },
    stored::DecodeError,
};

/// The reason why ids could not be allocated or confirmed.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum IdAllocationError {
    /// The reservation has expired, or was already confirmed or released. Another caller may have the range.
    #[error("the id reservation has expired, or was already confirmed or released")]
    NotReserved,
    /// The generator's counter key was reset to a lower value, so ids were allocated twice.
    #[error(
        "the id generator's counter was reset, so the ids from {from} on were allocated twice: before revision \
         {revision}, and again in that revision"
    )]
    AllocatedTwice {
        /// The first id that was allocated twice.
        from: u64,
        /// The revision of the second allocation.
        revision: Revision,
    },
    /// The generator's name is empty, too long, or has control characters.
    #[error("the name of an id generator must have 1 to {NAME_BYTES_MAX} bytes, and no control characters")]
    InvalidName,
    /// The number of requested ids is 0, or above 2^40.
    #[error("cannot allocate {count} ids: a range has 1 to {IDS_PER_RANGE_MAX} ids")]
    InvalidCount {
        /// The number of requested ids.
        count: u64,
    },
    /// The TTL of a reservation is below 500 ms, or above an hour.
    #[error(
        "the TTL of an id reservation must be between {SESSION_TTL_MS_MIN} and {SESSION_TTL_MS_MAX} ms, but is {} ms",
        .ttl.as_millis()
    )]
    InvalidTtl {
        /// The requested TTL.
        ttl: Duration,
    },
    /// A text is not in the format that [`IdReservation`](super::IdReservation) displays.
    #[error("expected an id reservation in the form FIRST-LAST/LEASE, such as 42-42/4711")]
    InvalidReservation,
    /// Fewer ids are left than were requested. The highest id is 2^64 - 2.
    #[error(
        "cannot allocate {count} more: the next id is {next}, and the highest id is {}. Use another id generator",
        u64::MAX - 1
    )]
    Exhausted {
        /// The first id that was never allocated.
        next: u64,
        /// The number of requested ids.
        count: u64,
    },
    /// A key that holds the generator's next id or its start value is not a number.
    #[error(
        "the id generator's key {} is not a number: a newer version has written it, or another program has \
         overwritten it. Upgrade, or use another id generator with a start value above all ids in use",
        .key.escape_ascii()
    )]
    CorruptCounter {
        /// The key whose value is not a number.
        key: Bytes,
    },
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// Keys could not be read or written. The ids of a request with an unknown outcome are never returned to any
    /// caller.
    #[error(transparent)]
    Kv(#[from] KvError),
}

impl From<DecodeError> for IdAllocationError {
    fn from(error: DecodeError) -> Self {
        KvError::from(error).into()
    }
}
