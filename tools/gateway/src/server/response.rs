//! A builder for HTTP responses.

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode},
    response::Response,
};

/// Collects the status and the headers of an HTTP response.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBuilder {
    pub(crate) status: StatusCode,
    headers: HeaderMap,
}

/// Number of headers in a typical response, including those that `auth.rs` adds.
const HEADER_CAPACITY: usize = 12;

impl ResponseBuilder {
    pub(crate) fn new(status: StatusCode) -> Self {
        Self { status, headers: HeaderMap::with_capacity(HEADER_CAPACITY) }
    }

    /// Adds a header. A value that is not a valid header value is dropped.
    #[expect(clippy::needless_pass_by_value, reason = "callers pass owned numbers and strings")]
    pub(crate) fn with_header(mut self, name: &'static str, value: impl ToString) -> Self {
        // Header values that come from a request were already validated when it was parsed.
        if let Ok(value) = HeaderValue::try_from(value.to_string()) {
            self.headers.insert(name, value);
        }
        self
    }

    /// Adds the header with the value `true` if the condition holds, and omits it otherwise.
    pub(crate) fn with_flag_header(self, name: &'static str, condition: bool) -> Self {
        if condition { self.with_header(name, true) } else { self }
    }

    pub(crate) fn build(self, body: Body) -> Response {
        let mut response = Response::new(body);
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers;
        response
    }
}
