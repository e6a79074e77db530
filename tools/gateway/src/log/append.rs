//! Converts a `POST` to one batch, and appends it to the log or a topic.

use axum::{
    body::Body,
    http::{HeaderMap, StatusCode},
    response::Response,
};
use bytes::Bytes;
use sequor_client::{
    Record,
    protocol::{AppendResponse, batch::BatchBuilder},
};
use serde_json::value::RawValue;

use super::{
    NEXT_OFFSET, RequestContext,
    offset::{HttpOffset, offset_generation},
    producer,
    record_keys::RecordKeySource,
    request_headers::RequestHeaders,
};
use crate::server::{
    error_response::{HttpError, format_error_chain},
    response::ResponseBuilder,
};

/// Appends the records of a request atomically. The status is 200 for new records of a producer, and otherwise 204.
///
/// # Errors
/// Fails if the request is invalid, if the brokers reject the records, or if the outcome is unknown.
pub(super) async fn handle_post(
    context: &RequestContext,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    let RequestContext { user, user_state, .. } = context;
    let (body, _permits) = user.request_body_budget.read_body(headers, body).await?;
    let keys = RecordKeySource::from_headers(headers)?;
    let headers = RequestHeaders(headers);
    headers.require_json()?;
    let tokens = headers.fencing_tokens()?;
    let batch = build_batch(context, &body, keys.as_ref())?;

    let mut response = ResponseBuilder::new(StatusCode::NO_CONTENT);
    let written = if let Some(request) = headers.parse_producer_seq()? {
        let _turn = user_state.producer_request_order.wait_for_turn(&request).await;
        let (written, last_sequence) =
            producer::append_idempotent(&user.client, &request, &batch, &tokens).await?;
        response =
            response.with_header("producer-epoch", request.epoch).with_header("producer-seq", last_sequence);
        if !written.duplicate {
            response.status = StatusCode::OK;
        }
        written
    } else {
        user_state
            .anonymous_sessions
            .append(&user.client, batch, &tokens)
            .await
            .map_err(HttpError::from_call_error)?
    };

    Ok(response.with_header(NEXT_OFFSET, offset_after_append(context, &written).await).build(Body::empty()))
}

async fn offset_after_append(context: &RequestContext, written: &AppendResponse) -> HttpOffset {
    let topic_id = match &context.topic {
        // The records are stored, so a failed lookup must not make the client retry. It gets an offset that no read of
        // the topic accepts instead.
        Some(topic) => context.user.client.bounds(Some(topic)).await.ok().and_then(|bounds| bounds.topic_id),
        None => None,
    };
    let position = written.topic_offset.unwrap_or(written.first).0 + u64::from(written.count);
    HttpOffset::new(position, offset_generation(context.timeline_hash, topic_id))
}

fn build_batch(
    context: &RequestContext,
    body: &Bytes,
    keys: Option<&RecordKeySource>,
) -> Result<BatchBuilder, HttpError> {
    let timestamp = context.user.client.wall_clock_ms();
    let mut batch = BatchBuilder::new();
    for (number, message) in (1..).zip(split_json_messages(body)?) {
        let key = keys.map(|keys| keys.key_for_message(number, message)).transpose()?;
        let value = body.slice_ref(message.get().as_bytes());
        let record = Record { timestamp, key, topic: context.topic.clone(), ..Record::new(value) };
        batch.push(&record).map_err(|error| {
            let error = format_error_chain(&error);
            HttpError::new(413, format!("the records do not fit into one batch: {error}. Split the request"))
        })?;
    }
    Ok(batch)
}

/// Returns the messages of a body: the elements of an array, or any other JSON value as one message.
fn split_json_messages(body: &[u8]) -> Result<Vec<&RawValue>, HttpError> {
    let messages = if body.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice(body)
    } else {
        serde_json::from_slice(body).map(|message| vec![message])
    };
    let messages =
        messages.map_err(|error| HttpError::malformed(format!("the body is not valid JSON: {error}")))?;

    if messages.is_empty() {
        return Err(HttpError::malformed("there is nothing to append: the array is empty"));
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_level_array_is_flattened_by_one_level() {
        let parse =
            |body| split_json_messages(body).unwrap().into_iter().map(RawValue::get).collect::<Vec<_>>();
        assert_eq!(parse(br#" {"a": 1} "#), [r#"{"a": 1}"#]);
        assert_eq!(parse(b"[ 1 , [2, 3] ]"), ["1", "[2, 3]"]);
        assert_eq!(parse(b"[[1,2]]"), ["[1,2]"]);
        for bad in ["", "[]", "{", "1 2", "[1,]", "\u{1}"] {
            assert_eq!(split_json_messages(bad.as_bytes()).unwrap_err().status(), 400, "{bad}");
        }
    }
}
