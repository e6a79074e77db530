//! HTTP error responses: a status, a human-readable message, and headers for programs to act on.

use std::{error::Error, fmt};

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use sequor_cli_common::exit_codes;
use sequor_client::{
    AppendError, CallError, KvError, OpenProducerError, WriteOutcome,
    core::{NotAppliedError, OpenProducerFailure},
    protocol::{KeyValue, LimitedResourceKind, Rejection as BrokerRejection},
};

use crate::server::response::ResponseBuilder;

/// A missing ACL permission. It is attached to the response's extensions.
#[derive(Clone, Debug)]
pub(crate) struct MissingPermission {
    /// The principal that lacks the permission: the sender of the request, or the gateway.
    pub(crate) client: String,
    rule: String,
}

/// An HTTP error response, with the reason why a request failed.
#[derive(Clone, Debug)]
pub(crate) struct HttpError {
    response: Box<ResponseBuilder>,
    text: String,
    /// An error code and extra fields for a JSON body. Subscriptions use this format.
    code: Option<(&'static str, serde_json::Value)>,
    missing_permission: Option<Box<MissingPermission>>,
}

impl HttpError {
    pub(crate) fn new(status: u16, text: impl Into<String>) -> Self {
        let status = StatusCode::from_u16(status).expect("the status is a valid HTTP status code");
        Self {
            response: ResponseBuilder::new(status).into(),
            text: text.into(),
            code: None,
            missing_permission: None,
        }
    }

    /// Creates an error response with a JSON body that contains an error code.
    pub(crate) fn with_code(status: u16, code: &'static str, text: impl Into<String>) -> Self {
        Self::with_code_and_fields(status, code, text, serde_json::json!({}))
    }

    /// Like `with_code`, with the fields of the JSON object `fields` added to the body.
    pub(crate) fn with_code_and_fields(
        status: u16,
        code: &'static str,
        text: impl Into<String>,
        fields: serde_json::Value,
    ) -> Self {
        Self { code: Some((code, fields)), ..Self::new(status, text) }
    }

    /// Returns 400: the request is malformed.
    pub(crate) fn malformed(text: impl Into<String>) -> Self {
        Self::new(400, text)
    }

    /// Returns 409: the request conflicts with the current state.
    pub(crate) fn conflict(text: impl Into<String>) -> Self {
        Self::new(409, text)
    }

    /// Converts a permission error from the brokers to HTTP 424, and returns `None` for other errors. The status is not
    /// a 5xx, because clients retry those. `auth.rs` changes it to 403 for clients that interpret 403 correctly.
    pub(crate) fn from_permission_denied(rejected: &BrokerRejection) -> Option<Self> {
        let missing = match rejected {
            BrokerRejection::PermissionDenied { client, missing_rule } => {
                MissingPermission { client: client.clone(), rule: missing_rule.clone() }
            }
            BrokerRejection::CannotImpersonateAdmin { client } => {
                MissingPermission { client: client.clone(), rule: String::new() }
            }
            _ => return None,
        };
        Some(Self { missing_permission: Some(Box::new(missing)), ..Self::new(424, rejected.to_string()) })
    }

    pub(crate) fn is_permission_denied(&self) -> bool {
        self.missing_permission.is_some()
    }

    /// Changes a missing read permission for the stream `name` into a missing write permission, for a request that
    /// writes this stream. The read permission is checked first, but granting it would not suffice. A missing read
    /// permission for another stream, such as the source of a fork, is reported unchanged.
    pub(crate) fn for_write(self, name: &str) -> Self {
        match self.missing_permission.as_deref() {
            Some(MissingPermission { client, rule }) if rule.strip_prefix("read stream:") == Some(name) => {
                let (client, missing_rule) = (client.clone(), rule.replacen("read", "write", 1));
                Self::from_permission_denied(&BrokerRejection::PermissionDenied { client, missing_rule })
                    .unwrap_or(self)
            }
            _ => self,
        }
    }

    pub(crate) fn stream_not_found() -> Self {
        Self::new(404, "there is no such stream: create it with PUT")
    }

    pub(crate) fn gone() -> Self {
        Self::new(410, "this stream was deleted, and is kept only for its forks")
    }

    /// Returns 503 with `Retry-After`: a retry may succeed.
    pub(crate) fn unavailable(text: impl Into<String>) -> Self {
        Self::new(503, text).with_header("retry-after", 1)
    }

    /// Returns 500 for a key whose value cannot be decoded.
    pub(crate) fn corrupt_value(item: &KeyValue, error: &dyn fmt::Display) -> Self {
        let key = item.key.escape_ascii();
        Self::new(500, format!("the key {key} cannot be read: a newer gateway may have written it: {error}"))
    }

    /// Converts the error of a failed read. Nothing was changed.
    pub(crate) fn from_read_error(error: impl Into<KvError>) -> Self {
        let error = &error.into();
        if let Some(missing) = broker_rejection(error).and_then(Self::from_permission_denied) {
            return missing;
        }
        tracing::warn!("cannot read: {}", error_chain(error));
        Self::unavailable(format!("the cluster is not responding: {}", error_chain(error)))
    }

    /// Converts the error of a failed call that modifies state.
    pub(crate) fn from_call_error(error: CallError) -> Self {
        Self::from_write_error(match error {
            CallError::Unknown { last, source } => KvError::Write(AppendError::Unknown { last, source }),
            other => other.into(),
        })
    }

    /// Converts the error of a failed transaction.
    pub(crate) fn from_write_error(error: impl Into<KvError>) -> Self {
        let error = &error.into();
        if let Some(missing) = broker_rejection(error).and_then(Self::from_permission_denied) {
            return missing;
        }
        tracing::warn!("cannot write: {}", error_chain(error));
        match broker_rejection(error) {
            Some(rejected @ BrokerRejection::FencingTokenRequired { .. }) => {
                Self::new(423, format!("nothing was stored: {rejected}"))
            }
            Some(rejected @ BrokerRejection::Retired) => {
                Self::new(410, format!("nothing was stored: {rejected}"))
            }
            Some(rejected @ BrokerRejection::StorageQuotaExceeded { .. }) => {
                Self::new(413, rejected.to_string())
            }
            Some(rejected @ BrokerRejection::TooMany { of: LimitedResourceKind::Topics, .. }) => {
                Self::conflict(format!("nothing was stored: {rejected}"))
            }
            Some(BrokerRejection::TooLarge { .. }) => {
                Self::new(413, format!("the request is too large: {}", error_chain(error)))
            }
            _ if error.outcome() != WriteOutcome::NotDone => Self::unavailable(
                "the outcome is unknown, because the cluster did not respond in time. Retry with the same \
                 Producer-Seq, and the data is stored exactly once",
            ),
            _ => Self::unavailable(format!("nothing was stored: {}", error_chain(error))),
        }
    }

    /// Adds a header.
    pub(crate) fn with_header(self, name: &'static str, value: impl ToString) -> Self {
        Self { response: self.response.with_header(name, value).into(), ..self }
    }

    pub(crate) fn status(&self) -> u16 {
        self.response.status.as_u16()
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let (content_type, body) = match self.code {
            None => ("text/plain; charset=utf-8", self.text + "\n"),
            Some((code, mut error)) => {
                (error["code"], error["message"]) = (code.into(), self.text.into());
                ("application/json", serde_json::json!({ "error": error }).to_string())
            }
        };
        let response =
            self.response.with_header("content-type", content_type).with_header("cache-control", "no-store");
        let mut response = response.build(body.into());
        if let Some(missing) = self.missing_permission {
            response.extensions_mut().insert(*missing);
        }
        response
    }
}

/// Returns the brokers' rejection, if that is the cause of `error`.
pub(crate) fn broker_rejection(error: &KvError) -> Option<&BrokerRejection> {
    match error {
        KvError::Write(AppendError::Failed(NotAppliedError::Rejected(rejected)))
        | KvError::Read(CallError::Rejected(rejected))
        | KvError::Session(OpenProducerError::Failed(OpenProducerFailure::Rejected(rejected))) => {
            Some(rejected)
        }
        _ => None,
    }
}

/// Formats an error with its chain of causes.
pub(crate) fn error_chain(error: &(dyn Error + 'static)) -> String {
    [vec![error.to_string()], exit_codes::causes(error)].concat().join(": ")
}
