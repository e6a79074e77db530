//! Maps every write error to an outcome: whether the write was applied.
//!
//! No match here has a catch-all arm, so every new error variant must be classified.

use crate::{
    AclError, AppendError, AppendOnceError, CallError, ConsumerError, IdSequenceError, KvError, LockError,
    OpenProducerError,
};

/// Whether a write that returned an error was applied. Reads change nothing, so their errors have no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write was applied, but its response is no longer available.
    Done,
    /// The write was not applied, and never will be.
    NotDone,
    /// Part of the write may have been applied, and the rest was not.
    Partly,
    /// The write may have been applied, or may still be. Do not retry it unless the error says that this is safe.
    Unknown,
}

impl WriteOutcome {
    /// Returns whether this is [`WriteOutcome::Unknown`].
    #[must_use]
    pub fn is_unknown(self) -> bool {
        self == Self::Unknown
    }

    /// Returns the outcome of a whole multi-part write, given that `self` is the outcome of a part after the first.
    fn after_earlier_parts_written(self) -> Self {
        if self.is_unknown() { self } else { Self::Partly }
    }
}

impl AppendError {
    /// Returns whether the batch was written.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::Record(_)
            | Self::Empty
            | Self::AlreadyClosed
            | Self::BatchTooLarge { .. }
            | Self::MixedTopics { .. }
            | Self::TransactionInProgress
            | Self::TransactionInterrupted
            | Self::ExternalSequence
            | Self::Fenced(_)
            | Self::Broken
            | Self::Rejected(_)
            | Self::TimedOut { .. } => WriteOutcome::NotDone,
            Self::AlreadyCommitted { .. } => WriteOutcome::Done,
            Self::PartlyWritten { source, .. } => source.outcome().after_earlier_parts_written(),
            Self::Unknown { .. } | Self::Closed => WriteOutcome::Unknown,
        }
    }
}

impl CallError {
    /// Returns whether the call was applied.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::Rejected(_)
            | Self::TimedOut { .. }
            | Self::Contended
            | Self::TooManySubscriptions(_)
            | Self::NoSuchBroker { .. } => WriteOutcome::NotDone,
            Self::Unknown { .. } | Self::Closed => WriteOutcome::Unknown,
        }
    }
}

impl OpenProducerError {
    /// Returns [`WriteOutcome::NotDone`], because the producer wrote nothing. The previous writer may still have been
    /// fenced.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        WriteOutcome::NotDone
    }
}

impl KvError {
    /// Returns whether the keys were written.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::Write(error) => error.outcome(),
            Self::Read(error @ CallError::Unknown { .. }) => error.outcome(),
            Self::Read(_)
            | Self::Session(_)
            | Self::NoSuchKey { .. }
            | Self::Decode(_)
            | Self::EmptyPrefix => WriteOutcome::NotDone,
        }
    }
}

impl LockError {
    /// Returns whether a write under the lock was applied. After an error from `acquire`, the caller never holds the
    /// lock.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::Held { .. }
            | Self::SlotsMismatch { .. }
            | Self::TimedOut
            | Self::Lost
            | Self::InvalidName
            | Self::ReservedName(_)
            | Self::InvalidSlots
            | Self::FencedSemaphore
            | Self::EmptyFencePrefix
            | Self::Watch(_) => WriteOutcome::NotDone,
            Self::Call(error) => error.outcome(),
            Self::Kv(error) => error.outcome(),
        }
    }
}

impl ConsumerError {
    /// Returns whether the commit or the change to the group was applied.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::Write(error) => error.outcome(),
            Self::Kv(error) => error.outcome(),
            Self::Call(error) => error.outcome(),
            Self::Lock(error) => error.outcome(),
            Self::Superseded
            | Self::Deleted
            | Self::PartitionCountMismatch(_)
            | Self::FilterMismatch(_)
            | Self::Reconfigured
            | Self::NameTaken(_)
            | Self::Trimmed { .. }
            | Self::DeadLetterIsOnlyCopy(_)
            | Self::TooManyPartitions
            | Self::AlreadyCommitted(_)
            | Self::NotDelivered(_)
            | Self::Skipped(_)
            | Self::NoProgress
            | Self::ShuttingDown
            | Self::ForeignRecord(_)
            | Self::TooManyTopicChanges
            | Self::InvalidName
            | Self::Unprocessed(_)
            | Self::Open(_)
            | Self::Tail(_)
            | Self::TooLarge { .. }
            | Self::Record(_) => WriteOutcome::NotDone,
        }
    }
}

impl AppendOnceError {
    /// Returns whether this call wrote any records.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::Lookup(_)
            | Self::Open(_)
            | Self::TooFewRecords { .. }
            | Self::Changed { .. }
            | Self::Aborted { .. } => WriteOutcome::NotDone,
            Self::Append(error) => error.outcome().after_earlier_parts_written(),
        }
    }
}

impl AclError {
    /// Returns whether the ACL was changed.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::Administrator
            | Self::InvalidClient
            | Self::InvalidRule(_)
            | Self::WildcardInKeyPrefix(_)
            | Self::ConflictingQuotas(..)
            | Self::NoSuchRule { .. } => WriteOutcome::NotDone,
            Self::Kv(error) => error.outcome(),
        }
    }
}

impl IdSequenceError {
    /// Returns whether the ids were allocated, confirmed or released.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::NotReserved
            | Self::AllocatedTwice { .. }
            | Self::InvalidStoredReservation { .. }
            | Self::InvalidName
            | Self::InvalidCount { .. }
            | Self::InvalidTtl { .. }
            | Self::InvalidReservation
            | Self::InvalidIdempotencyKey
            | Self::IdempotencyKeyReused { .. }
            | Self::TooManyIdempotencyKeys { .. }
            | Self::InvalidMax { .. }
            | Self::NotFound { .. }
            | Self::Exists { .. }
            | Self::BelowHighWaterMark { .. }
            | Self::Exhausted { .. }
            | Self::Paused { .. }
            | Self::SkipExceedsMax { .. }
            | Self::CorruptCounter { .. } => WriteOutcome::NotDone,
            Self::ConfirmationUnknown => WriteOutcome::Unknown,
            Self::Call(error) => error.outcome(),
            Self::Kv(error) => error.outcome(),
        }
    }
}
