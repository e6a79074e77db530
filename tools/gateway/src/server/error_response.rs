//! HTTP error responses: a status, a human-readable message, and headers for programs to act on.

use std::error::Error;

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use sequor_cli_common::exit_codes;
use sequor_client::{
    AppendError, CallError, KvError, WriteOutcome,
    protocol::{LimitedResourceKind, Rejection as BrokerRejection},
};

use crate::server::response::ResponseBuilder;

/// A missing ACL permission. It is attached to the response's extensions.
#[derive(Clone, Debug)]
pub(crate) struct MissingPermission {
    /// The principal that lacks the permission: the sender of the request, or the gateway.
    pub(crate) principal: String,
}

/// An HTTP error response, with the reason why a request failed.
#[derive(Clone, Debug)]
pub(crate) struct HttpError {
    response: Box<ResponseBuilder>,
    message: String,
    missing_permission: Option<MissingPermission>,
}

impl HttpError {
    pub(crate) fn new(status: u16, text: impl Into<String>) -> Self {
        let status = StatusCode::from_u16(status).expect("the status is a valid HTTP status code");
        Self { response: ResponseBuilder::new(status).into(), message: text.into(), missing_permission: None }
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
        let (BrokerRejection::PermissionDenied { client, .. }
        | BrokerRejection::CannotImpersonateAdmin { client }) = rejected
        else {
            return None;
        };
        let missing_permission = Some(MissingPermission { principal: client.clone() });
        Some(Self { missing_permission, ..Self::new(424, rejected.to_string()) })
    }

    /// Returns 503 with `Retry-After`: a retry may succeed.
    pub(crate) fn unavailable(text: impl Into<String>) -> Self {
        Self::new(503, text).with_header("retry-after", 1)
    }

    /// Converts the error of a failed read. Nothing was changed.
    pub(crate) fn from_read_error(error: impl Into<KvError>) -> Self {
        let error = &error.into();
        if let Some(missing) = error.rejection().and_then(Self::from_permission_denied) {
            return missing;
        }
        tracing::warn!("cannot read: {}", format_error_chain(error));
        Self::unavailable(format!("the cluster is not responding: {}", format_error_chain(error)))
    }

    /// Converts the error of a failed call that modifies state.
    pub(crate) fn from_call_error(error: CallError) -> Self {
        let error = &match error {
            CallError::TimedOut {
                last: Some(full @ BrokerRejection::DiskFull { is_temporary: false }),
                ..
            } => {
                tracing::warn!("cannot write: {full}");
                return Self::new(507, format!("nothing was stored: {full}"));
            }
            CallError::Unknown { last, source } => KvError::Write(AppendError::Unknown { last, source }),
            other => other.into(),
        };
        if let Some(missing) = error.rejection().and_then(Self::from_permission_denied) {
            return missing;
        }

        tracing::warn!("cannot write: {}", format_error_chain(error));
        match error.rejection() {
            Some(rejected @ BrokerRejection::FencingTokenRequired { .. }) => {
                Self::new(423, format!("nothing was stored: {rejected}"))
            }
            Some(rejected @ BrokerRejection::Retired) => {
                Self::new(410, format!("nothing was stored: {rejected}"))
            }
            Some(
                rejected @ (BrokerRejection::TooMany { of: LimitedResourceKind::Topics, .. }
                | BrokerRejection::ShareExceeded { of: LimitedResourceKind::Topics, .. }),
            ) => Self::conflict(format!("nothing was stored: {rejected}")),
            Some(rejected @ BrokerRejection::Topic { .. }) => {
                Self::new(404, format!("nothing was stored: {rejected}"))
            }
            Some(BrokerRejection::TooLarge { .. }) => {
                Self::new(413, format!("the request is too large: {}", format_error_chain(error)))
            }
            _ if error.outcome() != WriteOutcome::NotDone => Self::unavailable(
                "the outcome is unknown, because the cluster did not respond in time. Retry with the same \
                 Producer-Seq, and the data is stored exactly once",
            ),
            _ => Self::unavailable(format!("nothing was stored: {}", format_error_chain(error))),
        }
    }

    /// Adds a header.
    pub(crate) fn with_header(self, name: &'static str, value: impl ToString) -> Self {
        Self { response: self.response.with_header(name, value).into(), ..self }
    }

    #[cfg(test)]
    pub(crate) fn status(&self) -> u16 {
        self.response.status.as_u16()
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let response = self
            .response
            .with_header("content-type", "text/plain; charset=utf-8")
            .with_header("cache-control", "no-store");
        let mut response = response.build((self.message + "\n").into());
        if let Some(missing) = self.missing_permission {
            response.extensions_mut().insert(missing);
        }
        response
    }
}

/// Formats an error with its chain of causes.
pub(crate) fn format_error_chain(error: &(dyn Error + 'static)) -> String {
    [vec![error.to_string()], exit_codes::cause_messages(error)].concat().join(": ")
}
