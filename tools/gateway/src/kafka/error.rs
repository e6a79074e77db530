//! Kafka's error codes for sequor's errors.

use kafka_protocol::{ResponseError, protocol::StrBytes};
use sequor_client::{
    CallError, KvError, TailError,
    core::SubscriptionFailure,
    protocol::{Rejection, TopicError},
};

use crate::server::error_response::error_chain;

pub(super) type Result<T, E = KafkaError> = std::result::Result<T, E>;

/// An error code with its explanation. Many responses have no field for the explanation, so the gateway logs those that
/// an operator has to act on.
#[derive(Clone, Debug)]
pub(super) struct KafkaError {
    pub(super) code: ResponseError,
    pub(super) message: String,
}

impl KafkaError {
    pub(super) fn new(code: ResponseError, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// Like [`KafkaError::new`], but also logs the explanation.
    pub(super) fn logged(code: ResponseError, message: impl Into<String>) -> Self {
        let error = Self::new(code, message);
        tracing::warn!("rejected a Kafka request: {}", error.message.escape_debug());
        error
    }

    /// Returns the error for any use of transactions. It is the only code that no client retries.
    pub(super) fn no_transactions() -> Self {
        let text = "sequor does not support Kafka transactions: remove `transactional.id`";
        Self::logged(ResponseError::TransactionalIdAuthorizationFailed, text)
    }

    /// Returns an error that clients retry, for a request that has changed nothing.
    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ResponseError::NotLeaderOrFollower, message)
    }

    /// Replaces the codes about topics with those that clients expect from a group coordinator.
    pub(super) fn for_group(self) -> Self {
        let code = match self.code {
            ResponseError::TopicAuthorizationFailed => ResponseError::GroupAuthorizationFailed,
            ResponseError::NotLeaderOrFollower | ResponseError::RequestTimedOut => {
                ResponseError::CoordinatorNotAvailable
            }
            other => other,
        };
        Self { code, ..self }
    }
}

/// The error fields of a response.
pub(super) trait ErrorFields {
    /// Returns the error code, or 0 for a success.
    fn error_code(&self) -> i16;
    fn error_message(&self) -> Option<StrBytes>;
}

impl<T> ErrorFields for Result<T> {
    fn error_code(&self) -> i16 {
        self.as_ref().err().map_or(0, |error| error.code.code())
    }

    fn error_message(&self) -> Option<StrBytes> {
        // A message may quote a client's input, and a string in a response is limited to 32 KiB.
        self.as_ref().err().map(|error| error.message.chars().take(1000).collect::<String>().into())
    }
}

/// Checks that a partition exists.
pub(super) fn check_partition(index: i32) -> Result<()> {
    match index {
        0 => Ok(()),
        _ => Err(KafkaError::new(ResponseError::UnknownTopicOrPartition, "a topic has only partition 0")),
    }
}

impl From<ResponseError> for KafkaError {
    fn from(code: ResponseError) -> Self {
        Self::new(code, code.to_string())
    }
}

impl From<Rejection> for KafkaError {
    fn from(rejection: Rejection) -> Self {
        let text = rejection.to_string();
        match rejection {
            Rejection::Topic { reason: TopicError::InvalidName, .. } => {
                Self::new(ResponseError::InvalidTopicException, text)
            }
            Rejection::Topic { reason: TopicError::Exists, .. } => {
                Self::new(ResponseError::TopicAlreadyExists, text)
            }
            Rejection::Topic { .. } => Self::new(ResponseError::UnknownTopicOrPartition, text),
            Rejection::OffsetOutOfRange { .. } => Self::new(ResponseError::OffsetOutOfRange, text),
            Rejection::PermissionDenied { .. } | Rejection::CannotImpersonateAdmin { .. } => {
                Self::logged(ResponseError::TopicAuthorizationFailed, text)
            }
            Rejection::FencingTokenRequired { .. }
            | Rejection::TooLarge { .. }
            | Rejection::TooMany { .. }
            | Rejection::TopicInUse { .. }
            | Rejection::Retired
            | Rejection::StorageQuotaExceeded { .. } => Self::logged(ResponseError::PolicyViolation, text),
            Rejection::SessionExpired | Rejection::DeadlinePassed { .. } => Self::unavailable(text),
            _ => Self::logged(ResponseError::UnknownServerError, text),
        }
    }
}

impl From<CallError> for KafkaError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Rejected(rejection) => rejection.into(),
            CallError::Unknown { .. } => Self::new(ResponseError::RequestTimedOut, error_chain(&error)),
            _ => Self::unavailable(error_chain(&error)),
        }
    }
}

impl From<KvError> for KafkaError {
    fn from(error: KvError) -> Self {
        match error.rejection() {
            Some(rejection) => rejection.clone().into(),
            None => Self::new(ResponseError::RequestTimedOut, error_chain(&error)),
        }
    }
}

impl From<TailError> for KafkaError {
    fn from(error: TailError) -> Self {
        match error {
            // With any other code, a consumer keeps its offset, and skips the start of a new topic with the same name.
            TailError::Failed(SubscriptionFailure::Rejected(
                deleted @ Rejection::Topic { reason: TopicError::Deleted, .. },
            )) => Self::new(ResponseError::OffsetOutOfRange, deleted.to_string()),
            TailError::Failed(SubscriptionFailure::Rejected(rejection)) => rejection.into(),
            TailError::Closed => Self::unavailable(error_chain(&error)),
            _ => Self::logged(ResponseError::NotLeaderOrFollower, error_chain(&error)),
        }
    }
}
