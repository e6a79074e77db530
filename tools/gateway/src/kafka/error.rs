//! Kafka's error codes for sequor's errors.

use kafka_protocol::ResponseError;
use sequor_client::{
    CallError, KvError, TailError,
    core::SubscriptionFailure,
    protocol::{InvalidRequestPart, Rejection, TopicError, TransactionError},
    stored::DecodeError,
};

pub(super) use super::wire::error::{ErrorFields, KafkaError, Result};
use crate::server::error_response::format_error_chain;

/// Returns the rule of `docs/kafka.md` that covers a missing one. The brokers would name one producer id, which is new
/// in each run of a client, or one partition of a group.
fn covering_acl_rule(missing: String) -> String {
    let first_segment = |prefix| missing.strip_prefix(prefix).and_then(|rest: &str| rest.split('/').next());
    let covering = [("append producer:kafka/", "/*"), ("group kafka/", ""), ("manage group kafka/", "")]
        .into_iter()
        .find_map(|(prefix, rest)| Some(format!("{prefix}{}{rest}", first_segment(prefix)?)));
    covering.unwrap_or(missing)
}

impl From<Rejection> for KafkaError {
    fn from(rejection: Rejection) -> Self {
        let text = rejection.to_string();
        match rejection {
            Rejection::Topic { reason: TopicError::InvalidName | TopicError::IsSubtopic, .. } => {
                Self::new(ResponseError::InvalidTopicException, text)
            }
            Rejection::Topic { reason: TopicError::Exists, .. } => {
                Self::new(ResponseError::TopicAlreadyExists, text)
            }
            Rejection::Topic { .. } => Self::new(ResponseError::UnknownTopicOrPartition, text),
            Rejection::TooLarge { what: InvalidRequestPart::Batch, .. } => {
                Self::new(ResponseError::MessageTooLarge, text)
            }
            Rejection::OffsetOutOfRange { .. } => Self::new(ResponseError::OffsetOutOfRange, text),
            Rejection::PermissionDenied { client, missing_rule } => {
                let denied =
                    Rejection::PermissionDenied { client, missing_rule: covering_acl_rule(missing_rule) };
                Self::new_logged(ResponseError::TopicAuthorizationFailed, denied.to_string())
            }
            Rejection::CannotImpersonateAdmin { .. } => {
                Self::new_logged(ResponseError::TopicAuthorizationFailed, text)
            }
            Rejection::FencingTokenRequired { .. }
            | Rejection::TooLarge { .. }
            | Rejection::TooMany { .. }
            | Rejection::ShareExceeded { .. }
            | Rejection::TopicInUse { .. }
            | Rejection::Retired
            | Rejection::StorageQuotaExceeded { .. } => {
                Self::new_logged(ResponseError::PolicyViolation, text)
            }
            Rejection::Transaction { reason } => {
                let code = match reason {
                    TransactionError::TooLarge { .. } | TransactionError::TooManyRuns => {
                        ResponseError::InvalidRecord
                    }
                    TransactionError::TopicDeleted => ResponseError::TransactionAbortable,
                    _ => ResponseError::InvalidProducerEpoch,
                };
                Self::new_logged(code, text)
            }
            Rejection::DiskFull { .. } => Self::new_logged(ResponseError::KafkaStorageError, text),
            Rejection::Unsupported { .. } => Self::new_logged(ResponseError::UnsupportedVersion, text),
            Rejection::SessionExpired | Rejection::DeadlinePassed { .. } => Self::unavailable(text),
            _ => Self::new_logged(ResponseError::UnknownServerError, text),
        }
    }
}

impl From<CallError> for KafkaError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Rejected(rejection)
            | CallError::TimedOut { last: Some(rejection @ Rejection::DiskFull { .. }), .. } => {
                rejection.into()
            }
            CallError::Unknown { .. } => {
                Self::new(ResponseError::RequestTimedOut, format_error_chain(&error))
            }
            _ => Self::unavailable(format_error_chain(&error)),
        }
    }
}

impl From<DecodeError> for KafkaError {
    fn from(error: DecodeError) -> Self {
        Self::new_logged(ResponseError::UnknownServerError, error.to_string())
    }
}

impl From<KvError> for KafkaError {
    fn from(error: KvError) -> Self {
        if let KvError::Decode(error) = error {
            return error.into();
        }
        match error.rejection() {
            Some(rejection) => rejection.clone().into(),
            None => Self::new(ResponseError::RequestTimedOut, format_error_chain(&error)),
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
            TailError::Closed => Self::unavailable(format_error_chain(&error)),
            _ => Self::new_logged(ResponseError::NotLeaderOrFollower, format_error_chain(&error)),
        }
    }
}
