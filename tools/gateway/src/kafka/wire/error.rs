//! The error of a request, or of one of its partitions.

use kafka_protocol::{ResponseError, protocol::StrBytes};

pub(in crate::kafka) type Result<T, E = KafkaError> = std::result::Result<T, E>;

/// An error code with its explanation. Many responses have no field for the explanation, so the gateway logs those that
/// an operator has to act on.
#[derive(Clone, Debug)]
pub(in crate::kafka) struct KafkaError {
    pub(in crate::kafka) code: ResponseError,
    pub(in crate::kafka) message: String,
    /// The positions of the records for which a batch is rejected, if the error names any (KIP-467).
    pub(in crate::kafka) record_indexes: Vec<i32>,
}

impl KafkaError {
    pub(in crate::kafka) fn new(code: ResponseError, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), record_indexes: Vec::new() }
    }

    /// Like [`KafkaError::new`], but also logs the explanation.
    pub(in crate::kafka) fn new_logged(code: ResponseError, message: impl Into<String>) -> Self {
        let error = Self::new(code, message);
        // The log limits repeats by their message, so the client's input is a field.
        tracing::warn!(reason = error.message, "rejected a Kafka request");
        error
    }

    /// Returns an error that clients retry, for a request that has changed nothing.
    pub(in crate::kafka) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ResponseError::NotLeaderOrFollower, message)
    }

    /// Replaces the codes about topics with those that clients expect from a coordinator.
    pub(in crate::kafka) fn into_coordinator_error(self) -> Self {
        let code = match self.code {
            ResponseError::TopicAuthorizationFailed => ResponseError::GroupAuthorizationFailed,
            ResponseError::NotLeaderOrFollower
            | ResponseError::RequestTimedOut
            | ResponseError::KafkaStorageError => ResponseError::CoordinatorNotAvailable,
            // An earlier batch has exceeded the limits of the transaction.
            ResponseError::InvalidRecord => ResponseError::TransactionAbortable,
            other => other,
        };
        Self { code, ..self }
    }
}

/// The error fields of a response.
pub(in crate::kafka) trait ErrorFields {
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

impl From<ResponseError> for KafkaError {
    fn from(code: ResponseError) -> Self {
        Self::new(code, code.to_string())
    }
}
