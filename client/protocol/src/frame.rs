//! Framing of requests and responses on a stream.
//!
//! ```text
//!    0  length u32      bytes of the frame after this field: 18 + body + payload
//!    4  kind u16        the opcode (`ops/mod.rs`), with the highest bit set in a response
//!    6  request id u64  chosen by the client, echoed in the response; 0 in a hello
//!   14  body length u32
//!   18  crc u32         CRC-32 of bytes 0 to 17 and the body
//!   22  body            postcard; a request's body starts with the length of its context, and the context
//!       payload         raw: one batch (Append), or a Delivery's batches with their offsets (`stored_batch.rs`)
//! ```
//!
//! Integers in the header are little-endian. The checksum excludes the payload, because a batch has its own end-to-end
//! checksum. A large batch is therefore checksummed only once, when it is validated.
//!
//! There are two kinds of failure. After a [`FrameError`], the start of the next frame is unknown, so the stream is
//! unusable. A [`Rejection`] applies to one complete but invalid frame, such as a frame of an unknown kind: the broker
//! responds, and the stream continues.
//!
//! `frame_body.rs` describes the bodies and how they may evolve.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;

pub use super::frame_body::{
    encode_client_hello, encode_request, encode_response, encode_server_hello, put_response,
};
use super::{
    InvalidRequestPart, Rejection, RequestId,
    limits::{
        BATCH_BYTES_MAX, BODY_BYTES_MAX, DELIVERY_BYTES_MAX, ENTRY_BYTES_MAX, KV_BYTES_MAX, check_limit,
    },
    ops::{
        AppendRequest, BackupChunkRequest, CHANGES, DELIVERY, RESPONSE_BIT, RangeRequest, RpcDescriptor as _,
        StageRequest, TxnRequest,
    },
};

/// Length of a frame's header in bytes.
pub const HEADER_BYTES: usize = 22;
/// Number of header bytes that the length field includes.
const COUNTED_HEADER_BYTES: usize = HEADER_BYTES - 4;
const PAYLOAD_BYTES_MAX: usize =
    if BATCH_BYTES_MAX > DELIVERY_BYTES_MAX { BATCH_BYTES_MAX } else { DELIVERY_BYTES_MAX };
/// Maximum size of a frame in bytes.
pub const FRAME_BYTES_MAX: usize = HEADER_BYTES + BODY_BYTES_MAX + PAYLOAD_BYTES_MAX;

/// The frame kind of a [`ClientHello`](super::ClientHello).
pub const CLIENT_HELLO: u16 = 1;
/// The frame kind of a [`ServerHello`](super::ServerHello).
pub const SERVER_HELLO: u16 = RESPONSE_BIT | 1;

/// One frame, ready to be written. Batches and large values are not copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The header, and the body unless it has large values.
    pub first_chunk: Bytes,
    /// The chunks that follow `first_chunk`: the body if it has large values, and the payload. Empty for most frame
    /// kinds.
    pub remaining_chunks: Vec<Bytes>,
}

impl Frame {
    /// Returns the total length of the frame in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.first_chunk.len() + self.remaining_chunks.iter().map(Bytes::len).sum::<usize>()
    }

    /// Returns false, because a frame always has a header.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Returns the chunks to write, in order.
    pub fn into_chunks(self) -> impl Iterator<Item = Bytes> {
        std::iter::once(self.first_chunk).chain(self.remaining_chunks)
    }

    pub(super) fn build(
        kind: u16,
        id: RequestId,
        remaining_chunks: Vec<Bytes>,
        body: impl FnOnce(&mut BytesMut),
    ) -> Result<Self, Rejection> {
        let mut head = BytesMut::with_capacity(HEAD_BYTES_TYPICAL);
        put_header_and_body(&mut head, kind, id, remaining_chunks.iter().map(Bytes::len).sum(), body)?;
        Ok(Self { first_chunk: head.freeze(), remaining_chunks })
    }
}

/// Initial capacity for the header and body, in bytes. It is enough for most frames.
const HEAD_BYTES_TYPICAL: usize = 128;

/// Builds the header of a frame whose body consists of these chunks.
///
/// # Errors
/// Returns [`Rejection::TooLarge`] if the body or the payload exceeds the limit for `kind`.
pub(super) fn encode_header<'a>(
    kind: u16,
    id: RequestId,
    body: impl Iterator<Item = &'a [u8]> + Clone,
    payload_bytes: usize,
) -> Result<[u8; HEADER_BYTES], Rejection> {
    let body_bytes = body.clone().map(<[u8]>::len).sum();
    check_limit(InvalidRequestPart::Body, body_bytes, body_bytes_max(kind))?;
    check_limit(InvalidRequestPart::Batch, payload_bytes, payload_bytes_max(kind))?;
    let mut header = [0; HEADER_BYTES];
    let (counted, mut crc) = header.split_at_mut(COUNTED_HEADER_BYTES);
    let mut fields = &mut *counted;
    fields.put_u32_le((COUNTED_HEADER_BYTES + body_bytes + payload_bytes) as u32);
    fields.put_u16_le(kind);
    fields.put_u64_le(id.0);
    fields.put_u32_le(body_bytes as u32);
    crc.put_u32_le(checksum(counted, body));
    Ok(header)
}

/// Appends a frame's header and the body that `body` writes to `into`.
///
/// # Errors
/// Returns [`Rejection::TooLarge`] if the body or the payload exceeds the limit for `kind`. Nothing is appended then.
pub(super) fn put_header_and_body(
    into: &mut BytesMut,
    kind: u16,
    id: RequestId,
    payload_bytes: usize,
    body: impl FnOnce(&mut BytesMut),
) -> Result<(), Rejection> {
    let start = into.len();
    into.put_bytes(0, HEADER_BYTES);
    body(into);
    let header = encode_header(kind, id, std::iter::once(&into[start + HEADER_BYTES..]), payload_bytes);
    match header {
        Ok(header) => into[start..start + HEADER_BYTES].copy_from_slice(&header),
        Err(_) => into.truncate(start),
    }
    header.map(drop)
}

/// Maximum size in bytes of a chunk that is copied into a shared buffer.
pub(super) const COALESCE_BYTES_MAX: usize = 4 << 10;
/// Size in bytes of the shared buffer for small chunks.
const COALESCE_BUFFER_BYTES: usize = 8 << 10;

/// A write buffer for frames that coalesces small chunks and does not copy large ones.
///
/// The transport iterates over its chunks for each packet. Without coalescing, a thousand small requests in flight
/// would be thousands of chunks.
#[derive(Debug, Default)]
pub struct WriteBuffer {
    chunks: Vec<Bytes>,
    /// Total size of `chunks` in bytes.
    total_chunk_bytes: usize,
    pub(super) coalescing_buffer: BytesMut,
}

impl WriteBuffer {
    /// Appends a chunk. Small chunks are copied into the shared buffer.
    pub fn push(&mut self, chunk: Bytes) {
        if chunk.len() <= COALESCE_BYTES_MAX {
            self.coalescing_buffer.extend_from_slice(&chunk);
        } else {
            self.flush_coalesced();
            self.push_uncoalesced(chunk);
        }
    }

    fn push_uncoalesced(&mut self, chunk: Bytes) {
        self.total_chunk_bytes += chunk.len();
        self.chunks.push(chunk);
    }

    fn flush_coalesced(&mut self) {
        if !self.coalescing_buffer.is_empty() {
            let small = self.coalescing_buffer.split().freeze();
            self.push_uncoalesced(small);
        }
    }

    /// Returns the total size of all chunks in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.total_chunk_bytes + self.coalescing_buffer.len()
    }

    /// Returns whether the buffer is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes and returns all chunks. Keeps the unused capacity for later chunks.
    pub fn take_chunks(&mut self) -> Vec<Bytes> {
        self.flush_coalesced();
        if self.coalescing_buffer.capacity() == 0 {
            self.coalescing_buffer.reserve(COALESCE_BUFFER_BYTES);
        }
        self.total_chunk_bytes = 0;
        std::mem::take(&mut self.chunks)
    }
}

/// Converts frames into chunks, and coalesces the small ones as [`WriteBuffer`] does.
pub fn coalesce(frames: impl Iterator<Item = Frame>) -> Vec<Bytes> {
    let mut chunks = WriteBuffer::default();
    frames.flat_map(Frame::into_chunks).for_each(|chunk| chunks.push(chunk));
    chunks.flush_coalesced();
    chunks.chunks
}

/// Returns the body limit for a frame kind. It is higher for kinds whose body contains values or backup chunks.
fn body_bytes_max(kind: u16) -> usize {
    match kind & !RESPONSE_BIT {
        _ if kind == CHANGES => KV_BYTES_MAX + BODY_BYTES_MAX,
        TxnRequest::OPCODE | RangeRequest::OPCODE => KV_BYTES_MAX + BODY_BYTES_MAX,
        BackupChunkRequest::OPCODE => ENTRY_BYTES_MAX + BODY_BYTES_MAX,
        _ => BODY_BYTES_MAX,
    }
}

pub(super) fn payload_bytes_max(kind: u16) -> usize {
    match kind {
        AppendRequest::OPCODE | StageRequest::OPCODE => BATCH_BYTES_MAX,
        DELIVERY => DELIVERY_BYTES_MAX,
        _ => 0,
    }
}

/// An error that makes a stream unusable. Close the stream. The outcome of its in-flight requests is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The lengths in a frame's header contradict each other.
    #[error("inconsistent frame header: the frame has {length} bytes, but its body has {body}")]
    Lengths {
        /// The frame length in the header, in bytes.
        length: usize,
        /// The body length in the header, in bytes.
        body: usize,
    },
    /// A length in the frame header exceeds its limit.
    #[error("{what} is {found} bytes, but the limit is {limit}")]
    TooLarge {
        /// The part that is too large.
        what: InvalidRequestPart,
        /// The size in bytes that the frame header specifies.
        found: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// The checksum of the header and body does not match.
    #[error("frame checksum mismatch: expected {expected:#010x}, computed {found:#010x}")]
    BadChecksum {
        /// The checksum that was sent.
        expected: u32,
        /// The checksum of the received bytes.
        found: u32,
    },
    /// A response cannot be decoded, or is not valid on this stream.
    #[error("cannot decode the frame of kind {kind:#06x} as a response")]
    InvalidResponse {
        /// The frame's kind.
        kind: u16,
    },
}

/// Splits a byte stream into frames, regardless of how the bytes are chunked.
///
/// Invariants: a length is checked against its limit before it is used, and the checksum is verified before the payload
/// is buffered. The decoder holds at most one frame and the chunks pushed since the last `next`. Errors are permanent.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    chunks: VecDeque<Bytes>,
    buffered_bytes: usize,
    partial_frame: Option<PartialFrame>,
    error: Option<FrameError>,
}

#[derive(Debug)]
struct PartialFrame {
    kind: u16,
    id: RequestId,
    body_bytes: usize,
    payload_bytes: usize,
    crc: u32,
    header: [u8; COUNTED_HEADER_BYTES],
    verified_body: Option<Bytes>,
}

impl FrameDecoder {
    /// Creates a decoder that is at the start of a frame.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the next bytes of the stream. Call [`FrameDecoder::next`] until it returns `None` before the next push.
    pub fn push(&mut self, chunk: Bytes) {
        if !chunk.is_empty() {
            self.buffered_bytes += chunk.len();
            self.chunks.push_back(chunk);
        }
    }

    /// Returns the next complete frame, or `None` if more bytes are needed. A payload within one chunk is not copied.
    ///
    /// # Errors
    ///
    /// Returns a [`FrameError`] if a header is invalid or a checksum does not match. The stream is then unusable.
    #[allow(
        clippy::should_implement_trait,
        reason = "unlike in an iterator, `None` means that more bytes are needed"
    )]
    pub fn next(&mut self) -> Result<Option<RawFrame>, FrameError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        let next = self.decode_next();
        if let Err(error) = &next {
            self.error = Some(error.clone());
            self.chunks.clear();
        }
        next
    }

    /// Returns whether no partial frame is buffered, so that the stream may end here.
    #[must_use]
    pub fn is_between_frames(&self) -> bool {
        self.partial_frame.is_none() && self.buffered_bytes == 0
    }

    fn decode_next(&mut self) -> Result<Option<RawFrame>, FrameError> {
        if self.partial_frame.is_none() {
            let Some(header) = self.take_header() else { return Ok(None) };
            self.partial_frame = Some(PartialFrame::parse_header(&header)?);
        }

        let head = self.partial_frame.as_ref().expect("the header has been read");
        if head.verified_body.is_none() {
            let len = head.body_bytes;
            let Some(body) = self.take_bytes(len) else { return Ok(None) };
            self.partial_frame.as_mut().expect("as above").verify_body(body)?;
        }

        let len = self.partial_frame.as_ref().expect("as above").payload_bytes;
        let Some(payload) = self.take_bytes(len) else { return Ok(None) };
        let PartialFrame { kind, id, verified_body: checked, .. } =
            self.partial_frame.take().expect("as above");
        let body = checked.expect("checked before the payload is taken");
        Ok(Some(RawFrame { kind, id, body, payload }))
    }

    /// Removes and returns the next header, if it is fully buffered.
    fn take_header(&mut self) -> Option<[u8; HEADER_BYTES]> {
        if self.buffered_bytes < HEADER_BYTES {
            return None;
        }

        self.buffered_bytes -= HEADER_BYTES;
        let mut header = [0; HEADER_BYTES];
        let mut filled = 0;
        while filled < HEADER_BYTES {
            let chunk = self.chunks.front_mut().expect("`buffered` counts the bytes in `chunks`");
            let bytes = chunk.len().min(HEADER_BYTES - filled);
            chunk.copy_to_slice(&mut header[filled..filled + bytes]);
            filled += bytes;
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
        Some(header)
    }

    /// Removes and returns the next `len` bytes, if they are buffered. Copies them only if they span several chunks.
    fn take_bytes(&mut self, len: usize) -> Option<Bytes> {
        if self.buffered_bytes < len {
            return None;
        }

        self.buffered_bytes -= len;
        if len == 0 {
            return Some(Bytes::new());
        }
        let first = self.chunks.front_mut().expect("`buffered` counts the bytes in `chunks`");
        if first.len() > len {
            return Some(first.split_to(len));
        }
        if first.len() == len {
            return self.chunks.pop_front();
        }

        let mut joined = BytesMut::with_capacity(len);
        while joined.len() < len {
            let chunk = self.chunks.front_mut().expect("`buffered` counts the bytes in `chunks`");
            joined.put(chunk.split_to(chunk.len().min(len - joined.len())));
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
        Some(joined.freeze())
    }
}

impl PartialFrame {
    fn parse_header(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let counted = *bytes.first_chunk().expect("the header is longer");
        let mut fields = &bytes[..];
        let length = fields.get_u32_le() as usize;
        let kind = fields.get_u16_le();
        let id = RequestId(fields.get_u64_le());
        let body = fields.get_u32_le() as usize;
        let crc = fields.get_u32_le();
        let limit = FRAME_BYTES_MAX - 4;
        if length > limit {
            return Err(FrameError::TooLarge { what: InvalidRequestPart::FrameHeader, found: length, limit });
        }

        let limit = body_bytes_max(kind);
        if body > limit {
            return Err(FrameError::TooLarge { what: InvalidRequestPart::Body, found: body, limit });
        }

        let payload = length.checked_sub(COUNTED_HEADER_BYTES + body);
        let payload = payload.ok_or(FrameError::Lengths { length, body })?;
        if payload > PAYLOAD_BYTES_MAX {
            return Err(FrameError::TooLarge {
                what: InvalidRequestPart::Batch,
                found: payload,
                limit: PAYLOAD_BYTES_MAX,
            });
        }

        Ok(Self {
            kind,
            id,
            body_bytes: body,
            payload_bytes: payload,
            crc,
            header: counted,
            verified_body: None,
        })
    }

    fn verify_body(&mut self, body: Bytes) -> Result<(), FrameError> {
        let expected = self.crc;
        let found = checksum(&self.header, std::iter::once(&body[..]));
        if expected != found {
            return Err(FrameError::BadChecksum { expected, found });
        }
        self.verified_body = Some(body);
        Ok(())
    }
}

/// A complete frame whose body has not been decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawFrame {
    /// The frame kind. It may be unknown to this version.
    pub kind: u16,
    /// The id of the request, or of the request that this frame responds to.
    pub id: RequestId,
    /// The frame's postcard-encoded body.
    pub body: Bytes,
    /// The frame's raw payload: the batches that follow the body.
    pub payload: Bytes,
}

fn checksum<'a>(header: &[u8], body: impl Iterator<Item = &'a [u8]>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    body.for_each(|chunk| hasher.update(chunk));
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_chunks_are_coalesced_and_large_chunks_are_not_copied() {
        let small = [1; 10];
        let most = [2; COALESCE_BYTES_MAX];
        let large = Bytes::from(vec![3; COALESCE_BYTES_MAX + 1]);
        let head = |byte: u8| Bytes::from(vec![byte; 3]);
        let frames = [
            Frame {
                first_chunk: head(4),
                remaining_chunks: vec![small.to_vec().into(), most.to_vec().into()],
            },
            Frame { first_chunk: head(5), remaining_chunks: vec![large.clone()] },
            Frame { first_chunk: head(6), remaining_chunks: vec![] },
        ];
        let chunks = coalesce(frames.into_iter());
        let first = [&[4; 3][..], &small, &most, &[5; 3]].concat();
        assert_eq!(chunks, [first.into(), large.clone(), head(6)]);
        assert_eq!(chunks[1].as_ptr(), large.as_ptr());
    }
}
