//! The errors of a handler loop.

use thiserror::Error;

use crate::{ErrorKind, groups::error::ConsumerError, protocol::Offset};

/// The error of a handler. The operator `?` converts other errors into it, including `anyhow::Error` and strings.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// The reason why a [`HandlerLoop`](crate::HandlerLoop) has ended. An outage of the cluster is none.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum HandlerLoopError {
    /// The handler has failed, or its results exceed a limit, and the loop has no
    /// [`max_attempts`](crate::HandlerLoop::max_attempts). All earlier records are committed.
    #[error("the handler of group {group} has failed at offset {offset}, and the loop has no `max_attempts`")]
    Handler {
        /// The name of the group or the partition.
        group: String,
        /// The offset of the first uncommitted record.
        offset: Offset,
        /// The handler's error, or a [`ConsumerError`] if its results cannot be committed.
        source: HandlerError,
    },
    /// A loop with an end offset has reached its limit of
    /// [consecutive dead letters](crate::HandlerLoop::max_consecutive_dead_letters), and the next record fails too.
    #[error(
        "the handler of group {group} has failed at offset {offset}, and on the records before it. If the records are \
         at fault, raise `max_consecutive_dead_letters`"
    )]
    TooManyDeadLetters {
        /// The name of the group or the partition.
        group: String,
        /// The offset of the first uncommitted record.
        offset: Offset,
        /// The handler's error.
        source: HandlerError,
    },
    /// This group or partition stores state, but the handler takes none. No record was processed.
    #[error("group {0} stores state, which this handler would not update. Use a handler with state")]
    UnusedState(String),
    /// The stored state is not the JSON of the handler's type, or a new state cannot be serialized.
    #[error("the state of the consumer group cannot be converted from or to JSON")]
    State(#[source] serde_json::Error),
    /// The group cannot be joined, read or committed to. It is [`ConsumerError::Deleted`] if it was deleted.
    #[error(transparent)]
    Consumer(#[from] ConsumerError),
}

impl HandlerLoopError {
    /// Returns the kind of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Handler { .. }
            | Self::TooManyDeadLetters { .. }
            | Self::UnusedState(_)
            | Self::State(_) => ErrorKind::FailedPrecondition,
            Self::Consumer(error) => error.kind(),
        }
    }
}
