//! Converts an HTTP request to one batch, and appends it to the log or a topic.

use std::sync::Arc;

use bytes::Bytes;
use sequor_client::{
    Record,
    protocol::{Token, batch::BatchBuilder},
};
use serde_json::value::RawValue;

use super::{JSON, log_producer};
use crate::{
    server::error_response::{HttpError, error_chain},
    streams::{
        StreamStore,
        offset::StreamOffset,
        storage::{message_chunk::PART_BYTES_MAX, metadata::is_json},
        stream_name::StreamName,
        write::append::{AppendRequest, AppendResult, StreamAppendAck},
    },
};

impl StreamStore {
    /// Appends the records of one request atomically. `keys` has a key for each record, or is empty.
    ///
    /// # Errors
    /// Fails if the records were rejected, or if the outcome is unknown.
    pub(crate) async fn append_to_log(
        &self,
        name: &StreamName,
        append: &AppendRequest,
        keys: &[Bytes],
        tokens: &[Token],
    ) -> AppendResult {
        check(append, keys)?;
        let client = &self.shared.client;
        let batch = build_batch(name.topic(), &append.data, keys, client.wall_clock_ms())?;
        let (written, producer) = match &append.producer_seq {
            None => (
                self.shared
                    .log_sessions
                    .append(client, batch, tokens)
                    .await
                    .map_err(HttpError::from_call_error)?,
                None,
            ),
            Some(request) => {
                let _turn = self.shared.log_order.wait_for_turn(request).await;
                let (written, last) = log_producer::append(client, request, &batch, tokens).await?;
                (written, Some((request.epoch, last)))
            }
        };
        let topic = match name.topic() {
            // The records are stored, so a failed lookup must not make the client retry. It gets an offset that no
            // read accepts instead.
            Some(topic) => client.bounds(Some(topic)).await.ok().and_then(|bounds| bounds.topic_id),
            None => None,
        };
        let position = written.topic_offset.unwrap_or(written.first).0 + append.count;
        let next_offset = StreamOffset { position, generation: self.generation(topic) };
        Ok(StreamAppendAck { next_offset, is_closed: false, is_duplicate: written.duplicate, producer })
    }
}

/// Rejects a request that is too large, or that needs a feature that only streams have.
fn check(append: &AppendRequest, keys: &[Bytes]) -> Result<(), HttpError> {
    if append.closes {
        return Err(HttpError::new(405, "the log cannot be closed"));
    }
    if append.seq.is_some() {
        return Err(HttpError::malformed("the log does not support Stream-Seq: use Producer-Seq"));
    }
    if let Some(other) = append.content_type.as_ref().filter(|given| !is_json(given)) {
        return Err(HttpError::conflict(format!("this stream is {JSON}, and not {other}")));
    }
    if append.data.len() + keys.iter().map(Bytes::len).sum::<usize>() > PART_BYTES_MAX {
        let text = format!(
            "a request to the log is limited to {PART_BYTES_MAX} bytes, including its keys: split the records into \
             several requests"
        );
        return Err(HttpError::new(413, text));
    }
    Ok(())
}

fn build_batch(
    topic: Option<&str>,
    messages: &[u8],
    keys: &[Bytes],
    timestamp: i64,
) -> Result<BatchBuilder, HttpError> {
    let array = [b"[", messages, b"]"].concat();
    let parsed: Vec<&RawValue> =
        serde_json::from_slice(&array).map_err(|_| HttpError::malformed("the log accepts only JSON"))?;
    let (mut batch, topic) = (BatchBuilder::new(), topic.map(Arc::from));
    for (at, message) in parsed.into_iter().enumerate() {
        let (key, topic) = (keys.get(at).cloned(), topic.clone());
        batch.push(&Record { timestamp, key, topic, ..Record::new(message.get().to_owned()) }).map_err(
            |error| {
                HttpError::new(413, format!("the records do not fit into one batch: {}", error_chain(&error)))
            },
        )?;
    }
    Ok(batch)
}
