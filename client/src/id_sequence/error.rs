//! The errors of id sequences.

use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;

use super::{IDS_PER_RANGE_MAX, IdReservation, admin::ID_MAX, idempotency::DAILY_KEY_BYTES_MAX};
use crate::{
    error::CallError,
    keys::kv::KvError,
    protocol::{
        Revision,
        limits::{NAME_BYTES_MAX, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN},
    },
    stored::DecodeError,
};

/// The reason why ids could not be allocated or confirmed, or a sequence could not be changed.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum IdSequenceError {
    /// The reservation has expired, or was already confirmed or released. Another caller may have the range.
    #[error("the id reservation has expired, or was already confirmed or released")]
    NotReserved,
    /// The reservation has ended, and the key history that shows who has confirmed its ids is compacted.
    #[error(
        "the id reservation has ended, and it is unknown whether it was confirmed, because the key history is \
         compacted. If no earlier confirmation was sent, do not use the ids. Otherwise check in your own data who has \
         used them. `sequor kv retain` extends the history"
    )]
    ConfirmationUnknown,
    /// The sequence's counter key was reset to a lower value, so ids were allocated twice.
    #[error(
        "the id sequence was set back in revision {revision}, so the ids from {from} on can be allocated twice"
    )]
    AllocatedTwice {
        /// The first id that was allocated twice.
        from: u64,
        /// The revision that has lowered the counter.
        revision: Revision,
    },
    /// A reservation has ids that were allocated before, or that another allocation will return.
    #[error(
        "the id sequence {name} has the reservation {reservation}, whose ids can be allocated twice: they were \
         used before, or are not below the high-water mark, or another reservation has them"
    )]
    InvalidStoredReservation {
        /// The name of the sequence.
        name: String,
        /// The reservation. [`IdSequence::confirm`](super::IdSequence::confirm) removes it.
        reservation: IdReservation,
    },
    /// The sequence's name is empty, too long, or has control characters.
    #[error("the name of an id sequence must have 1 to {NAME_BYTES_MAX} bytes, and no control characters")]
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
    /// An idempotency key is empty, too long, or has control characters.
    #[error("an idempotency key must have 1 to {NAME_BYTES_MAX} bytes, and no control characters")]
    InvalidIdempotencyKey,
    /// An earlier request with the same idempotency key has asked for another number of ids.
    #[error(
        "the idempotency key belongs to a request with the count {first_count}, not {count}. Use a new key"
    )]
    IdempotencyKeyReused {
        /// The number of ids in the earlier request.
        first_count: u64,
        /// The number of ids in this request.
        count: u64,
    },
    /// The sequence has stored 64 MiB of idempotency keys since midnight UTC. Nothing was allocated, and the stored
    /// keys still return their ranges.
    #[error(
        "the id sequence {name} has reached its limit of {} MiB of new idempotency keys per day. Allocate without a \
         key, or retry after midnight UTC",
        DAILY_KEY_BYTES_MAX >> 20
    )]
    TooManyIdempotencyKeys {
        /// The name of the sequence.
        name: String,
    },
    /// The cluster was restored or has lost commits, and no operator has [resumed](crate::recovery) the sequence.
    /// Nothing was changed.
    #[error(
        "the id sequence {name} is paused: the cluster was restored or has lost commits, and does not know all ids \
         that were allocated. An operator can skip them with `sequor recovery resume-ids --skip COUNT`"
    )]
    Paused {
        /// The name of the sequence.
        name: String,
    },
    /// The ids that the recovery after a restore would skip include the sequence's last one. Nothing was changed.
    #[error(
        "the id sequence {name} would reach its maximum if it skipped {skip} ids after the restore. Give it its own \
         count first: `sequor recovery resume-ids {name} --skip COUNT`. If it is already resumed, --allow-reuse \
         sets an exact start value"
    )]
    SkipExceedsMax {
        /// The name of the sequence.
        name: String,
        /// The number of ids to skip.
        skip: u64,
    },
    /// The sequence was never created, or is deleted.
    #[error("the id sequence {name} does not exist")]
    NotFound {
        /// The name of the sequence.
        name: String,
    },
    /// The sequence to create exists with other settings.
    #[error("the id sequence {name} already exists, with the start value {start} and the maximum {max}")]
    Exists {
        /// The name of the sequence.
        name: String,
        /// Its start value.
        start: u64,
        /// Its highest id.
        max: u64,
    },
    /// The start value is below the sequence's next id: see
    /// [`IdSequenceOptions::allow_reuse`](super::IdSequenceOptions::allow_reuse).
    #[error(
        "nothing was changed: the start value {start} is below the high-water mark {next}, so ids could repeat"
    )]
    BelowHighWaterMark {
        /// The requested start value.
        start: u64,
        /// The first id that was never allocated or skipped.
        next: u64,
    },
    /// The maximum is below the start value or an allocated id, or above 2^64 - 2.
    #[error(
        "nothing was changed: a sequence that has the id {lowest} needs a maximum from there to {ID_MAX}, not {max}"
    )]
    InvalidMax {
        /// The requested or current maximum.
        max: u64,
        /// The start value or the highest allocated id.
        lowest: u64,
    },
    /// Fewer ids are left than were requested. Nothing was allocated.
    #[error(
        "cannot allocate {count} more: the next id of the sequence {name} is {next}, and its maximum is {max}"
    )]
    Exhausted {
        /// The name of the sequence.
        name: String,
        /// The highest id that may be allocated.
        max: u64,
        /// The first id that was never allocated.
        next: u64,
        /// The number of requested ids.
        count: u64,
    },
    /// A key that holds the sequence's next id or its start value is not a number.
    #[error(
        "the id sequence's key {} is not a number: a newer version has written it, or another program has \
         overwritten it. Upgrade, or use another id sequence with a start value above all ids in use",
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

impl From<DecodeError> for IdSequenceError {
    fn from(error: DecodeError) -> Self {
        KvError::from(error).into()
    }
}

impl IdSequenceError {
    /// Returns whether the cluster did not respond in time. A repeated allocation gets other ids, and may leave a gap.
    #[must_use]
    #[doc(hidden)]
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Call(error) => error.is_outage(),
            Self::Kv(error) => error.is_outage(),
            _ => false,
        }
    }
}
