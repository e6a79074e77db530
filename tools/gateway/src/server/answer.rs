//! An answer, while its headers are gathered.

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode},
    response::Response,
};

/// A status, and headers.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    headers: HeaderMap,
}

/// Headers of most answers, with those of `door.rs`. Count.
const HEADERS: usize = 12;

impl Answer {
    pub(crate) fn new(status: StatusCode) -> Self {
        Self { status, headers: HeaderMap::with_capacity(HEADERS) }
    }

    /// Adds a header. One that cannot be sent is left out.
    #[expect(clippy::needless_pass_by_value, reason = "its callers have numbers and texts at hand")]
    pub(crate) fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        // What comes from a request was looked at there.
        if let Ok(value) = HeaderValue::try_from(value.to_string()) {
            self.headers.insert(name, value);
        }
        self
    }

    /// A header that says `true`, or is not there.
    pub(crate) fn with_if(self, name: &'static str, is_so: bool) -> Self {
        if is_so { self.with(name, true) } else { self }
    }

    pub(crate) fn done(self, body: Body) -> Response {
        let mut response = Response::new(body);
        (*response.status_mut(), *response.headers_mut()) = (self.status, self.headers);
        response
    }
}
