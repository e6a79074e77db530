//! The one question that the error of every write answers: was it done?
//!
//! No match here has a catch-all arm. So whoever adds an error has to answer it.

use crate::{
    AppendError, AppendOnceError, CallError, ConsumerError, IdsError, KvError, LockError, OpenError,
    RebootLockError, steps::OnceError,
};

/// What became of an operation that has ended with an error. Errors of reads have none: these change nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It is done, and only its answer is not known any more.
    Done,
    /// It is not done, and never will be.
    NotDone,
    /// A part of it may be done, and the rest is not.
    Partly,
    /// It may be done, or may still be. Do not repeat it, unless its error says that this is safe.
    Unknown,
}

impl Outcome {
    /// Whether it is [`Outcome::Unknown`].
    #[must_use]
    pub fn is_unknown(self) -> bool {
        self == Self::Unknown
    }

    /// The outcome of an operation of several steps, if this is that of a later one.
    fn after_others(self) -> Self {
        if self.is_unknown() { self } else { Self::Partly }
    }
}

impl AppendError {
    /// Whether the batch is written.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Record(_)
            | Self::Empty
            | Self::Fenced { .. }
            | Self::Broken
            | Self::Failed(_)
            | Self::Unanswered { .. } => Outcome::NotDone,
            Self::AlreadyCommitted { .. } => Outcome::Done,
            Self::PartlyWritten { source, .. } => source.outcome().after_others(),
            Self::Unknown { .. } | Self::Closed => Outcome::Unknown,
        }
    }
}

impl CallError {
    /// Whether the call has changed something.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Refused(_)
            | Self::Unanswered { .. }
            | Self::Contended
            | Self::TooManySubscriptions(_)
            | Self::NoSuchBroker { .. } => Outcome::NotDone,
            Self::Unknown { .. } | Self::Closed => Outcome::Unknown,
        }
    }
}

impl OpenError {
    /// Nothing is written under the name. Its earlier holder may be fenced all the same.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        Outcome::NotDone
    }
}

impl KvError {
    /// Whether keys were written.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Write(error) => error.outcome(),
            Self::Read(error @ CallError::Unknown { .. }) => error.outcome(),
            Self::Read(_) | Self::Session(_) | Self::NoSuchKey { .. } | Self::Unreadable { .. } => {
                Outcome::NotDone
            }
        }
    }
}

impl LockError {
    /// Whether a write under the lock was done. After an error of `acquire`, the caller never has the lock.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Held { .. }
            | Self::Slots { .. }
            | Self::TooLate
            | Self::Lost
            | Self::Name
            | Self::Watch(_) => Outcome::NotDone,
            Self::Call(error) => error.outcome(),
            Self::Kv(error) => error.outcome(),
        }
    }
}

impl ConsumerError {
    /// Whether the commit, or the change of the group, was done.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Write(error) => error.outcome(),
            Self::Kv(error) => error.outcome(),
            Self::Call(error) => error.outcome(),
            Self::Lock(error) => error.outcome(),
            Self::Superseded
            | Self::Divided(_)
            | Self::OtherFilter(_)
            | Self::Changed
            | Self::Taken(_)
            | Self::Trimmed { .. }
            | Self::TooMany
            | Self::Open(_)
            | Self::Tail(_)
            | Self::TooLarge { .. }
            | Self::Record(_) => Outcome::NotDone,
        }
    }
}

impl AppendOnceError {
    /// Whether this call has written records.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Lookup(_) | Self::Open(_) | Self::Fewer { .. } => Outcome::NotDone,
            Self::Append(error) => error.outcome().after_others(),
        }
    }
}

impl IdsError {
    /// Whether numbers were taken, confirmed or returned.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Gone | Self::GivenTwice { .. } | Self::Range => Outcome::NotDone,
            Self::Call(error) => error.outcome(),
            Self::Kv(error) => error.outcome(),
        }
    }
}

impl RebootLockError {
    /// Whether a slot was taken or given back.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Full { .. } | Self::Namesake { .. } | Self::Watch(_) => Outcome::NotDone,
            Self::Lock(error) => error.outcome(),
            Self::Call(error) => error.outcome(),
            Self::Kv(error) => error.outcome(),
        }
    }
}

impl<E> OnceError<E> {
    /// Whether the work is done. It is always safe to call again.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Name | Self::Other(_) | Self::Failed(_) => Outcome::NotDone,
            Self::BrokenOff(_) | Self::Lock(_) => Outcome::Unknown,
        }
    }
}
