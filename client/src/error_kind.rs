//! Maps every error to a kind: what the caller should do next.
//!
//! No match on an error of this crate has a catch-all arm, so every new variant must be classified.

use crate::{
    AclError, AppendError, AppendOnceError, CallError, ConnectError, ConsumerError, ElectionError,
    IdSequenceError, KvError, LoadTopicError, LockError, OpenProducerError, SubscriptionFailure, TailError,
    TokenValidatorError,
    backup::BackupError,
    error::is_outage,
    protocol::{Rejection, RetryClass, TopicError, TransactionError},
    recovery::RecoveryError,
};

/// What the caller should do about an error. Each error of a call to the cluster has the method `kind`.
/// The [`WriteOutcome`](crate::WriteOutcome) of a write's error says whether that write was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The cluster did not complete the call in time, because of an outage or an overload. It is safe to repeat the
    /// call later.
    Unavailable,
    /// The write may have been applied, in whole or in part, and repeating it can duplicate it. Find out first.
    OutcomeUnknown,
    /// The caller's right to write has ended, or belongs to another client: a producer name, a lock, a lease or a
    /// group's membership. Stop the work that depends on it. To continue, acquire the right again.
    Fenced,
    /// The state of the cluster or of a handle does not allow the call: for example, a lock is held, a topic is
    /// missing, or records were trimmed. A retry fails until that state changes. The variant says what to change.
    FailedPrecondition,
    /// The brokers do not accept the client's certificate, an ACL denies the call, or a quota or a limit on resources
    /// is reached. Ask an administrator, or release resources.
    NotAllowed,
    /// An argument, a setting or the order of the calls is wrong. Change the program or its input.
    Invalid,
    /// The client was closed, or the consumer is shutting down. Stop.
    Closed,
    /// Data is corrupt or from a newer version, a local resource has failed, or sequor has a bug. Tell an operator.
    Internal,
}

impl ErrorKind {
    fn of_rejection(rejection: &Rejection) -> Self {
        match rejection {
            Rejection::Fenced { .. }
            | Rejection::FencingTokenRequired { .. }
            | Rejection::SessionExpired
            | Rejection::NoSuchLease { .. }
            | Rejection::Transaction { reason: TransactionError::ProducerFenced } => Self::Fenced,
            Rejection::PermissionDenied { .. }
            | Rejection::CannotImpersonateAdmin { .. }
            | Rejection::QuotaExceeded { .. }
            | Rejection::StorageQuotaExceeded { .. }
            | Rejection::ShareExceeded { .. }
            | Rejection::TooMany { .. }
            | Rejection::TooManyAborts { .. } => Self::NotAllowed,
            Rejection::TooLarge { .. }
            | Rejection::ResponseTooLarge { .. }
            | Rejection::Malformed { .. }
            | Rejection::DuplicateKey { .. }
            | Rejection::InvalidStoredValue { .. }
            | Rejection::TtlOutOfRange { .. }
            | Rejection::TransactionTimeoutOutOfRange { .. }
            | Rejection::Topic { reason: TopicError::InvalidName | TopicError::IsSubtopic, .. }
            | Rejection::Transaction {
                reason: TransactionError::TooLarge { .. } | TransactionError::TooManyRuns,
            } => Self::Invalid,
            Rejection::BadChecksum { .. } | Rejection::Internal { .. } => Self::Internal,
            Rejection::DeadlinePassed { .. } => Self::Unavailable,
            other if other.retry_class() == RetryClass::Permanent => Self::FailedPrecondition,
            _ => Self::Unavailable,
        }
    }

    /// Returns the kind of a call that has ended without a final response, from the last rejection of an attempt.
    fn of_timeout(last: Option<&Rejection>) -> Self {
        match last {
            // The brokers forget a producer's batches in flight only after a newer epoch has opened it.
            Some(Rejection::AlreadyCommitted { .. }) => Self::Fenced,
            Some(rejection) if rejection.is_producer_fenced() => Self::Fenced,
            _ if is_outage(last) => Self::Unavailable,
            _ => Self::NotAllowed,
        }
    }

    /// Returns the kind of a failure after which some of the records may be written.
    fn with_records_in_doubt(self) -> Self {
        if self == Self::Unavailable { Self::OutcomeUnknown } else { self }
    }
}

impl ConnectError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Tls(_) | Self::NoBroker | Self::InvalidTimeout(_) => ErrorKind::Invalid,
            Self::Socket(_) => ErrorKind::Internal,
            Self::Rejected(_) => ErrorKind::NotAllowed,
            Self::NotListening { .. } | Self::Unreachable { .. } => ErrorKind::Unavailable,
        }
    }
}

impl OpenProducerError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Gap { .. } => ErrorKind::FailedPrecondition,
            Self::Fenced(_) => ErrorKind::Fenced,
            Self::Rejected(rejection) => ErrorKind::of_rejection(rejection),
            Self::TimedOut { last, .. } => ErrorKind::of_timeout(last.as_ref()),
            Self::Closed => ErrorKind::Closed,
        }
    }
}

impl AppendError {
    /// Returns what the caller should do next. [`AppendError::outcome`] says whether the batch was written.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Record(_)
            | Self::Empty
            | Self::BatchTooLarge { .. }
            | Self::MixedTopics { .. }
            | Self::ExternalSequence => ErrorKind::Invalid,
            Self::TransactionInProgress
            | Self::TransactionInterrupted
            | Self::Broken
            | Self::AlreadyCommitted { .. } => ErrorKind::FailedPrecondition,
            Self::Fenced(_) => ErrorKind::Fenced,
            Self::Rejected(rejection) => ErrorKind::of_rejection(rejection),
            Self::TimedOut { last, .. } => ErrorKind::of_timeout(last.as_ref()),
            Self::Unknown { last, .. } => ErrorKind::of_timeout(last.as_ref()).with_records_in_doubt(),
            Self::PartlyWritten { source, .. } => source.kind().with_records_in_doubt(),
            Self::AlreadyClosed | Self::Closed => ErrorKind::Closed,
        }
    }
}

impl CallError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Rejected(rejection) => ErrorKind::of_rejection(rejection),
            Self::TimedOut { last, .. } | Self::Unknown { last, .. } => ErrorKind::of_timeout(last.as_ref()),
            Self::Contended => ErrorKind::Unavailable,
            Self::TooManySubscriptions(_) => ErrorKind::NotAllowed,
            Self::NoSuchBroker { .. } => ErrorKind::FailedPrecondition,
            Self::Closed => ErrorKind::Closed,
        }
    }
}

impl TailError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Failed(SubscriptionFailure::Rejected(rejection)) => ErrorKind::of_rejection(rejection),
            Self::Failed(
                SubscriptionFailure::Unreadable { .. } | SubscriptionFailure::UnexpectedOffset { .. },
            ) => ErrorKind::Internal,
            Self::TooManySubscriptions(_) => ErrorKind::NotAllowed,
            Self::Closed => ErrorKind::Closed,
        }
    }
}

impl LoadTopicError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Trimmed { .. } => ErrorKind::FailedPrecondition,
            Self::Call(error) => error.kind(),
            Self::Tail(error) => error.kind(),
        }
    }
}

impl KvError {
    /// Returns what the caller should do next. [`KvError::outcome`] says whether the keys were written.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Read(error) => error.kind(),
            Self::Session(error) => error.kind(),
            Self::Write(error) => error.kind(),
            Self::EmptyPrefix => ErrorKind::Invalid,
            Self::NoSuchKey { .. } => ErrorKind::FailedPrecondition,
            Self::Decode(_) => ErrorKind::Internal,
        }
    }
}

impl LockError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Held { .. } | Self::SlotsMismatch { .. } | Self::TimedOut => ErrorKind::FailedPrecondition,
            Self::Lost => ErrorKind::Fenced,
            Self::InvalidName
            | Self::ReservedName(_)
            | Self::InvalidSlots
            | Self::FencedSemaphore
            | Self::EmptyFencePrefix => ErrorKind::Invalid,
            Self::Call(error) => error.kind(),
            Self::Kv(error) => error.kind(),
            Self::Watch(error) => error.kind(),
        }
    }
}

impl TokenValidatorError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Stale { .. } => ErrorKind::Fenced,
            Self::Busy { .. } => ErrorKind::FailedPrecondition,
            Self::File { .. } => ErrorKind::Internal,
        }
    }
}

impl ConsumerError {
    /// Returns what the caller should do next. After `Unavailable`, `OutcomeUnknown` and `Fenced`, join the group
    /// again, as [`ConsumerBuilder::run`](crate::ConsumerBuilder::run) does. It continues after the last commit.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Superseded => ErrorKind::Fenced,
            Self::Deleted
            | Self::PartitionCountMismatch(_)
            | Self::FilterMismatch(_)
            | Self::Reconfigured
            | Self::NameTaken(_)
            | Self::Trimmed { .. }
            | Self::Unprocessed(_)
            | Self::DeadLetterIsOnlyCopy(_) => ErrorKind::FailedPrecondition,
            Self::InvalidName
            | Self::TooManyPartitions
            | Self::AlreadyCommitted(_)
            | Self::NotDelivered(_)
            | Self::Skipped(_)
            | Self::NoProgress
            | Self::TooLarge { .. }
            | Self::TooManyTopicChanges
            | Self::ForeignRecord(_)
            | Self::Record(_) => ErrorKind::Invalid,
            Self::ShuttingDown => ErrorKind::Closed,
            Self::Lock(error) => error.kind(),
            Self::Open(error) => error.kind(),
            Self::Kv(error) => error.kind(),
            Self::Call(error) => error.kind(),
            Self::Tail(error) => error.kind(),
            Self::Write(error) => error.kind(),
        }
    }
}

impl ElectionError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Lock(error) => error.kind(),
            Self::Open(error) => error.kind(),
            Self::Aborted(_) => ErrorKind::FailedPrecondition,
            Self::Append(error) => error.kind(),
        }
    }
}

impl AppendOnceError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Lookup(error) => error.kind(),
            Self::Open(error) => error.kind(),
            Self::TooFewRecords { .. } | Self::Changed { .. } | Self::Aborted { .. } => {
                ErrorKind::FailedPrecondition
            }
            // A repeated call continues after the records that are written.
            Self::Append(error) if error.kind() == ErrorKind::OutcomeUnknown => ErrorKind::Unavailable,
            Self::Append(error) => error.kind(),
        }
    }
}

impl AclError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Administrator
            | Self::InvalidClient
            | Self::InvalidRule(_)
            | Self::WildcardInKeyPrefix(_)
            | Self::ConflictingQuotas(..) => ErrorKind::Invalid,
            Self::NoSuchRule { .. } => ErrorKind::FailedPrecondition,
            Self::Kv(error) => error.kind(),
        }
    }
}

impl IdSequenceError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotReserved => ErrorKind::Fenced,
            Self::InvalidName
            | Self::InvalidCount { .. }
            | Self::InvalidTtl { .. }
            | Self::InvalidReservation
            | Self::InvalidIdempotencyKey => ErrorKind::Invalid,
            Self::ConfirmationUnknown => ErrorKind::OutcomeUnknown,
            Self::IdempotencyKeyReused { .. }
            | Self::InvalidMax { .. }
            | Self::NotFound { .. }
            | Self::Exists { .. }
            | Self::BelowHighWaterMark { .. }
            | Self::Exhausted { .. }
            | Self::Paused { .. }
            | Self::SkipExceedsMax { .. } => ErrorKind::FailedPrecondition,
            Self::TooManyIdempotencyKeys { .. } => ErrorKind::NotAllowed,
            Self::AllocatedTwice { .. }
            | Self::InvalidStoredReservation { .. }
            | Self::CorruptCounter { .. } => ErrorKind::Internal,
            Self::Call(error) => error.kind(),
            Self::Kv(error) => error.kind(),
        }
    }
}

impl BackupError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Call(error) => error.kind(),
            Self::SourceUnavailable => ErrorKind::Unavailable,
            Self::LogTrimmed { .. } => ErrorKind::FailedPrecondition,
        }
    }
}

impl RecoveryError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotRecovering | Self::IdsNotPaused | Self::StillPaused => ErrorKind::FailedPrecondition,
            Self::Ids(error) => error.kind(),
            Self::Kv(error) => error.kind(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Epoch, Offset, Sequence, WriteOutcome};

    #[test]
    fn append_is_unavailable_only_if_repeating_it_cannot_duplicate_records() {
        let timed_out = AppendError::TimedOut { last: None, source: None };
        assert_eq!(timed_out.kind(), ErrorKind::Unavailable);

        let unknown = AppendError::Unknown { last: None, source: None };
        let partly =
            AppendError::PartlyWritten { first: Sequence(1), last: Sequence(1), source: timed_out.into() };
        for error in [unknown, partly] {
            assert_eq!(error.kind(), ErrorKind::OutcomeUnknown);
            assert_eq!(AppendOnceError::Append(error).kind(), ErrorKind::Unavailable);
        }
    }

    #[test]
    fn fenced_batch_that_may_be_written_keeps_its_unknown_outcome() {
        let fenced = Rejection::Fenced { by: Epoch(2), at: Offset(1), next: Sequence(1) };
        for last in [fenced, Rejection::AlreadyCommitted { next: Sequence(9) }] {
            let error = AppendError::Unknown { last: Some(last), source: None };
            assert_eq!((error.kind(), error.outcome()), (ErrorKind::Fenced, WriteOutcome::Unknown));
        }
    }
}
