//! `POST /v1/ids/NAME` allocates ids from a sequence. `docs/ids.md` describes the request.

use axum::{
    Json,
    extract::Request,
    http::{Method, header::CACHE_CONTROL},
    response::{IntoResponse as _, Response},
};
use percent_encoding::percent_decode_str;
use sequor_client::IdSequenceError;
use serde::{Deserialize, Serialize};

use crate::server::{
    error_response::{HttpError, format_error_chain},
    state::User,
};

/// The URL path prefix of id sequences.
pub(crate) const PATH: &str = "/v1/ids/";

/// The query string of a request.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AllocationParams {
    count: Option<u64>,
    #[serde(default)]
    start: u64,
    #[serde(default)]
    must_exist: bool,
}

/// The ids are strings, because JavaScript would round different numbers above 2^53 to the same one.
#[derive(Debug, Serialize)]
struct AllocationJson {
    first: String,
    last: String,
    count: u64,
}

/// Serves a request whose path starts with [`PATH`].
pub(crate) async fn allocate(user: &User, request: Request) -> Result<Response, HttpError> {
    let (request, body) = request.into_parts();
    if request.method != Method::POST {
        let text = "an id sequence supports only POST. `sequor ids` manages sequences";
        return Err(HttpError::new(405, text).with_header("allow", "POST"));
    }
    // A count in the body would be ignored, and its sender might use ids that it does not have.
    if !user.request_body_budget.read_body(&request.headers, body).await?.0.is_empty() {
        return Err(HttpError::malformed(
            "the request must have no body: pass the options in the URL, as in ?count=10",
        ));
    }

    let name = percent_decode_str(&request.uri.path()[PATH.len()..]).decode_utf8();
    let name = name.map_err(|_| to_http_error(&IdSequenceError::InvalidName))?;
    let params: AllocationParams = serde_urlencoded::from_str(request.uri.query().unwrap_or_default())
        .map_err(|error| HttpError::malformed(format!("invalid query string: {error}")))?;
    let sequence = user.client.ids(name).start_at(params.start);
    let sequence = if params.must_exist { sequence.must_exist() } else { sequence };

    let count = params.count.unwrap_or(1);
    let taken = match request.headers.get("idempotency-key").map(|key| str::from_utf8(key.as_bytes())) {
        Some(Ok(key)) => sequence.take_once(count, key).await,
        Some(Err(_)) => Err(IdSequenceError::InvalidIdempotencyKey),
        None => sequence.take(count).await,
    };
    let ids = taken.map_err(|error| to_http_error(&error))?;
    let json = AllocationJson { first: ids.start.to_string(), last: (ids.end - 1).to_string(), count };
    Ok(([(CACHE_CONTROL, "no-store")], Json(json)).into_response())
}

fn to_http_error(error: &IdSequenceError) -> HttpError {
    let text = format_error_chain(error);
    match error {
        IdSequenceError::InvalidName
        | IdSequenceError::InvalidCount { .. }
        | IdSequenceError::InvalidIdempotencyKey => HttpError::malformed(text),
        IdSequenceError::NotFound { .. } => HttpError::new(404, text),
        IdSequenceError::IdempotencyKeyReused { .. } => HttpError::new(422, text),
        IdSequenceError::TooManyIdempotencyKeys { .. } => HttpError::new(429, text),
        IdSequenceError::Kv(error) => match error.rejection() {
            Some(rejection) => {
                HttpError::from_permission_denied(rejection).unwrap_or_else(|| HttpError::conflict(text))
            }
            None => HttpError::unavailable(text),
        },
        IdSequenceError::Call(_) | IdSequenceError::Paused { .. } => HttpError::unavailable(text),
        _ => HttpError::conflict(text),
    }
}
