//! Encodes and decodes the body and payload of each kind of frame.
//!
//! ```text
//!   hello     ClientHello or ServerHello
//!   request   context length varint | Context | message            payload: the batch of an Append or a Stage
//!   response  message                                              payload: the batches of a Delivery
//! ```
//!
//! Bodies use postcard: fields in declaration order, integers as varints, no names. A message can therefore only grow
//! at its end, and a peer sends new fields only to a peer whose protocol version has them. Hellos and responses may
//! have trailing bytes that the reader does not know. Requests may not, because a broker must not ignore a part of a
//! request. The context is length-prefixed so that it can grow too.

use std::{collections::VecDeque, mem};

use bytes::{BufMut as _, Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::Serialize;

use super::{
    ClientHello, InvalidRequestPart, ProtocolFeature, Rejection, Request, RequestId, RequestMetadata,
    Response, ServerHello, StageRequest,
    encoding::{ALWAYS_SERIALIZES, decode_exact, decode_prefix, encode_into, encoded_size},
    frame::{
        CLIENT_HELLO, COALESCE_BYTES_MAX, Frame, FrameError, RawFrame, SERVER_HELLO, WriteBuffer,
        encode_header, payload_bytes_max, put_header_and_body,
    },
    kv::{KeyPage, KeyValue},
    limits::{CLIENT_NAME_BYTES_MAX, SOFTWARE_BYTES_MAX, check_limit},
    ops::{BackupChunkResponse, CheckpointChunk, LogChunk, OpResult, REJECTED},
};

/// Encodes the first frame that a client sends.
///
/// # Errors
///
/// Returns [`Rejection::TooLarge`] if the hello does not fit in a frame.
pub fn encode_client_hello(hello: &ClientHello) -> Result<Frame, Rejection> {
    Frame::build(CLIENT_HELLO, RequestId::NONE, Vec::new(), |body| encode_into(hello, body))
}

/// Encodes the broker's response to a client hello.
///
/// # Errors
///
/// Returns [`Rejection::TooLarge`] if the hello does not fit in a frame.
pub fn encode_server_hello(hello: &ServerHello) -> Result<Frame, Rejection> {
    Frame::build(SERVER_HELLO, RequestId::NONE, Vec::new(), |body| encode_into(hello, body))
}

/// Encodes a request as a frame.
///
/// # Errors
///
/// Returns the rejection that a broker would send for an invalid request, such as [`Rejection::TooLarge`] or
/// [`Rejection::Malformed`].
pub fn encode_request(
    id: RequestId,
    context: &RequestMetadata,
    request: &Request,
) -> Result<Frame, Rejection> {
    context.check()?;
    request.check()?;
    let payload = match request {
        Request::Append(append) | Request::Stage(StageRequest { append, .. }) => vec![append.batch.clone()],
        _ => Vec::new(),
    };
    Frame::build(request.opcode(), id, payload, |body| {
        encode_into(&(encoded_size(context) as u32), body);
        encode_into(context, body);
        request.encode(body);
    })
}

/// Encodes a response as a frame.
///
/// # Errors
///
/// Returns [`Rejection::TooLarge`] if the response does not fit in a frame. Only a delivery can be that large.
pub fn encode_response(id: RequestId, response: &Response) -> Result<Frame, Rejection> {
    if let Some(body) = encode_with_large_values(response) {
        let head = encode_header(response.frame_kind(), id, body.iter().map(|chunk| &chunk[..]), 0)?;
        return Ok(Frame { first_chunk: Bytes::copy_from_slice(&head), remaining_chunks: body });
    }
    let payload = match response {
        Response::Delivery(delivery) => delivery.chunks.clone(),
        _ => Vec::new(),
    };
    Frame::build(response.frame_kind(), id, payload, |body| response.encode(body))
}

/// Appends the frame of a response to `into`, without a separate allocation.
///
/// # Errors
///
/// Returns [`Rejection::ResponseTooLarge`] if the response does not fit in a frame. Nothing is appended then.
///
/// # Panics
///
/// Panics if the response is a delivery, whose payload must not be copied.
pub fn put_response(into: &mut WriteBuffer, id: RequestId, response: &Response) -> Result<(), Rejection> {
    assert!(!matches!(response, Response::Delivery(_)), "a delivery has a payload");
    let too_large = |rejection| match rejection {
        Rejection::TooLarge { found, limit, .. } => Rejection::ResponseTooLarge { found, limit },
        other => other,
    };
    if let Some(body) = encode_with_large_values(response) {
        let head = encode_header(response.frame_kind(), id, body.iter().map(|chunk| &chunk[..]), 0)
            .map_err(too_large)?;
        into.push(Bytes::copy_from_slice(&head));
        body.into_iter().for_each(|chunk| into.push(chunk));
        return Ok(());
    }

    put_header_and_body(&mut into.coalescing_buffer, response.frame_kind(), id, 0, |body| {
        response.encode(body);
    })
    .map_err(too_large)
}

/// Encodes a response that has large values as chunks, without copying the values. A broker can have thousands of such
/// responses in flight, and the values are already in its log. Returns `None` for all other responses.
fn encode_with_large_values(response: &Response) -> Option<Vec<Bytes>> {
    fn all(page: &KeyPage) -> impl Iterator<Item = &KeyValue> {
        page.items.iter()
    }
    match response {
        Response::Range(read) => encode_chunks(read, values(all(&read.page))),
        Response::Changes(changes) => {
            let items = changes.items.iter();
            encode_chunks(
                changes,
                values(items.flat_map(|changed| [&changed.current].into_iter().chain(&changed.previous))),
            )
        }
        Response::Txn(done) => {
            let found = done.failed_compare.iter().flat_map(|failed_compare| &failed_compare.found);
            let results = done.results.iter().flat_map(|result| -> Box<dyn Iterator<Item = &KeyValue>> {
                match result {
                    OpResult::Put { previous } => Box::new(previous.iter()),
                    OpResult::Deleted { previous, .. } => Box::new(previous.iter()),
                    OpResult::Get(page) => Box::new(all(page)),
                    OpResult::Fenced { .. }
                    | OpResult::Unfenced
                    | OpResult::Added { .. }
                    | OpResult::Staged
                    | OpResult::Unavailable => Box::new(std::iter::empty()),
                }
            });
            encode_chunks(done, values(found.chain(results)))
        }
        Response::BackupChunk(chunk) => match chunk {
            BackupChunkResponse::Checkpoint(CheckpointChunk { bytes, .. }) => {
                encode_chunks(chunk, [bytes].into_iter())
            }
            BackupChunkResponse::Log(LogChunk { entries, .. }) => encode_chunks(chunk, [entries].into_iter()),
            BackupChunkResponse::Held { .. } | BackupChunkResponse::Released => None,
        },
        _ => None,
    }
}

fn values<'a>(items: impl Iterator<Item = &'a KeyValue>) -> impl Iterator<Item = &'a Bytes> {
    items.filter_map(|item| item.value.as_ref())
}

/// Produces the same bytes as [`put`], as chunks. `values` are the potentially large values, in message order.
fn encode_chunks<'a, T: Serialize>(
    message: &T,
    values: impl Iterator<Item = &'a Bytes>,
) -> Option<Vec<Bytes>> {
    let large: VecDeque<_> = values.filter(|value| value.len() > COALESCE_BYTES_MAX).cloned().collect();
    let writer =
        ChunkWriter { pending_large_values: large, chunks: Vec::new(), coalescing_buffer: BytesMut::new() };
    (!writer.pending_large_values.is_empty())
        .then(|| postcard::serialize_with_flavor(message, writer).expect(ALWAYS_SERIALIZES))
}

/// A postcard output that keeps large values as separate, uncopied chunks.
struct ChunkWriter {
    /// The large values that have not been written yet.
    pending_large_values: VecDeque<Bytes>,
    chunks: Vec<Bytes>,
    coalescing_buffer: BytesMut,
}

impl ChunkWriter {
    fn flush_coalesced(&mut self) {
        if !self.coalescing_buffer.is_empty() {
            self.chunks.push(self.coalescing_buffer.split().freeze());
        }
    }
}

impl Flavor for ChunkWriter {
    type Output = Vec<Bytes>;

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.coalescing_buffer.put_u8(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        let is_next = |value: &mut Bytes| value.as_ptr() == bytes.as_ptr() && value.len() == bytes.len();
        match self.pending_large_values.pop_front_if(is_next) {
            Some(value) => {
                self.flush_coalesced();
                self.chunks.push(value);
            }
            None => self.coalescing_buffer.put_slice(bytes),
        }
        Ok(())
    }

    fn finalize(mut self) -> postcard::Result<Vec<Bytes>> {
        self.flush_coalesced();
        Ok(mem::take(&mut self.chunks))
    }
}

impl RawFrame {
    /// Decodes the frame as a request.
    ///
    /// # Errors
    ///
    /// Returns the rejection to send if the request is invalid or unsupported. The stream stays usable.
    pub fn into_request(self) -> Result<(RequestId, RequestMetadata, Request), (RequestId, Rejection)> {
        let id = self.id;
        let (context, request) = self.read_request().map_err(|rejection| (id, rejection))?;
        Ok((id, context, request))
    }

    fn read_request(mut self) -> Result<(RequestMetadata, Request), Rejection> {
        let malformed = Rejection::Malformed { what: InvalidRequestPart::Body };
        let split = || {
            let (context_len, rest) = postcard::take_from_bytes::<u32>(&self.body).ok()?;
            rest.split_at_checked(context_len as usize)
        };
        let (context, message) = split().unwrap_or_default();
        let request = Request::decode(self.kind, message);
        let request = request.ok_or(Rejection::Unsupported { what: ProtocolFeature::Kind(self.kind) })?;
        self.check_payload_size()?;

        let context: RequestMetadata =
            if context.is_empty() { Err(malformed) } else { decode_exact(context) }?;
        context.check()?;
        let mut request = request?;
        if let Request::Append(append) | Request::Stage(StageRequest { append, .. }) = &mut request {
            append.batch = std::mem::take(&mut self.payload);
        }
        request.check()?;
        Ok((context, request))
    }

    /// Decodes the frame as a response.
    ///
    /// # Errors
    ///
    /// Returns [`FrameError::InvalidResponse`] if the frame is not a response that this version can decode. The caller
    /// must close the stream.
    pub fn into_response(self) -> Result<(RequestId, Response), FrameError> {
        let id = self.id;
        let kind = self.kind;
        self.read_response().map(|response| (id, response)).ok_or(FrameError::InvalidResponse { kind })
    }

    fn read_response(self) -> Option<Response> {
        self.check_payload_size().ok()?;
        let mut response = Response::decode(self.kind, &self.body)?;
        if let Response::Delivery(delivery) = &mut response {
            delivery.chunks = vec![self.payload];
        }
        Some(response)
    }

    /// Decodes the frame as a client hello.
    ///
    /// # Errors
    ///
    /// Returns the rejection to send if the frame is not a valid hello. The broker then closes the connection.
    pub fn into_client_hello(self) -> Result<ClientHello, Rejection> {
        if self.kind != CLIENT_HELLO {
            return Err(Rejection::Unsupported { what: ProtocolFeature::Kind(self.kind) });
        }

        self.check_payload_size()?;
        let hello: ClientHello =
            decode_prefix(&self.body).ok_or(Rejection::Malformed { what: InvalidRequestPart::Hello })?;
        check_limit(InvalidRequestPart::Hello, hello.software.len(), SOFTWARE_BYTES_MAX)?;
        let client = hello.impersonates.as_deref();
        check_limit(InvalidRequestPart::Hello, client.map_or(0, str::len), CLIENT_NAME_BYTES_MAX)?;
        if client.is_some_and(|name| name.is_empty() || name.contains(char::is_control)) {
            return Err(Rejection::Malformed { what: InvalidRequestPart::Hello });
        }
        Ok(hello)
    }

    /// Decodes the frame as a broker's hello.
    ///
    /// # Errors
    ///
    /// Returns the broker's rejection if it rejected the client hello. Returns [`Rejection::Malformed`] or
    /// [`Rejection::Unsupported`] if the frame is not a hello.
    pub fn into_server_hello(self) -> Result<ServerHello, Rejection> {
        let malformed = Rejection::Malformed { what: InvalidRequestPart::Hello };
        self.check_payload_size()?;
        match self.kind {
            SERVER_HELLO => decode_prefix(&self.body).ok_or(malformed),
            REJECTED => Err(Rejection::decode(&self.body).unwrap_or(malformed)),
            other => Err(Rejection::Unsupported { what: ProtocolFeature::Kind(other) }),
        }
    }

    /// Checks the payload against the limit for the frame's kind. Most kinds allow no payload.
    fn check_payload_size(&self) -> Result<(), Rejection> {
        check_limit(InvalidRequestPart::Batch, self.payload.len(), payload_bytes_max(self.kind))
    }
}
