//! Fuzzes the frame decoder with a stream that arrives at once and in chunks.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::protocol::{
    Rejection, RequestId, Response, StoredBatch, SubscriptionBatches,
    frame::{
        FRAME_BYTES_MAX, Frame, FrameDecoder, FrameError, HEADER_BYTES, RawFrame, encode_client_hello,
        encode_request, encode_response, encode_server_hello,
    },
    limits::BODY_BYTES_MAX,
};

/// Size of the length prefix, which the frame length excludes.
const LENGTH_BYTES: usize = 4;
const BODY_LENGTH_OFFSET: usize = 14;
const CRC_OFFSET: usize = 18;

/// Decodes the input as a stream of frames, first unchanged and then with valid lengths and checksums.
pub fn frames(data: &[u8]) {
    check_stream(data);
    let mut sealed = data.to_vec();
    fix_lengths_and_checksums(&mut sealed);
    check_stream(&sealed);
}

/// Fixes up a stream so that its last frame ends with the stream and all checksums are valid.
pub(super) fn fix_lengths_and_checksums(stream: &mut [u8]) {
    let mut rest = stream;
    while rest.len() >= HEADER_BYTES {
        let counted = HEADER_BYTES - LENGTH_BYTES;
        let available = rest.len() - LENGTH_BYTES;
        let length = (u32_at(rest, 0) as usize).clamp(counted, FRAME_BYTES_MAX - LENGTH_BYTES).min(available);
        let body = (u32_at(rest, BODY_LENGTH_OFFSET) as usize).min(length - counted).min(BODY_BYTES_MAX);
        let (frame, after) = rest.split_at_mut(LENGTH_BYTES + length);
        frame[..4].copy_from_slice(&(length as u32).to_le_bytes());
        frame[BODY_LENGTH_OFFSET..CRC_OFFSET].copy_from_slice(&(body as u32).to_le_bytes());

        let mut crc = crc32fast::Hasher::new();
        crc.update(&frame[..CRC_OFFSET]);
        crc.update(&frame[HEADER_BYTES..][..body]);
        frame[CRC_OFFSET..HEADER_BYTES].copy_from_slice(&crc.finalize().to_le_bytes());
        rest = after;
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Decodes a stream that arrives in the given chunks. Returns the frames, and either the error or whether the stream
/// ends at a frame boundary.
pub(super) fn decode(input_chunks: &[Bytes]) -> (Vec<RawFrame>, Result<bool, FrameError>) {
    let mut decoder = FrameDecoder::new();
    let mut frames = Vec::new();
    for chunk in input_chunks {
        decoder.push(chunk.clone());
        loop {
            match decoder.next() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => {
                    assert_eq!(decoder.next(), Err(error.clone()), "a decoder error is permanent");
                    return (frames, Err(error));
                }
            }
        }
    }
    (frames, Ok(decoder.is_between_frames()))
}

fn check_stream(stream: &[u8]) {
    let whole = decode(&[Bytes::copy_from_slice(stream)]);
    assert_eq!(decode(&split_into_chunks(stream)), whole, "the result does not depend on chunk boundaries");
    let (frames, end) = whole;
    let mut rest = stream;
    for frame in frames {
        let bytes;
        (bytes, rest) = rest.split_at(HEADER_BYTES + frame.body.len() + frame.payload.len());
        check_frame(&frame, bytes);
    }

    match end {
        Ok(between) => assert_eq!(between, rest.is_empty()),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Splits a stream into chunks at pseudo-random positions derived from its content.
fn split_into_chunks(stream: &[u8]) -> Vec<Bytes> {
    let mut chunks = Vec::new();
    let mut rest = stream;
    let mut hash = xxh3_64(stream);
    while !rest.is_empty() {
        let len_max = if hash & 3 == 0 { 512 } else { 24 };
        let chunk;
        (chunk, rest) = rest.split_at((1 + (hash >> 8) as usize % len_max).min(rest.len()));
        chunks.push(Bytes::copy_from_slice(chunk));
        hash = xxh3_64(&hash.to_le_bytes());
    }
    chunks
}

/// Checks that each message decoded from a frame survives a round trip and has one canonical encoding. (The input
/// itself may be non-canonical: postcard accepts overlong integers.)
fn check_frame(frame: &RawFrame, bytes: &[u8]) {
    let body_end = HEADER_BYTES + frame.body.len();
    assert_eq!((&bytes[HEADER_BYTES..body_end], &bytes[body_end..]), (&frame.body[..], &frame.payload[..]));
    match frame.clone().into_request() {
        Ok((id, context, request)) => {
            let written = encode_request(id, &context, &request).expect("a decoded request can be encoded");
            assert_eq!(check_canonical(written, bytes).into_request(), Ok((id, context, request)));
        }
        Err((id, rejection)) => check_rejection(id, rejection),
    }

    if let Ok((id, response)) = frame.clone().into_response() {
        let written = encode_response(id, &response).expect("a decoded response can be encoded");
        if let Response::Delivery(delivery) = &response {
            check_delivery(delivery);
        }
        match response {
            // A known rejection is encoded with this version's class and message, whatever the sender's were.
            Response::Rejected(rejection) => check_rejection(id, rejection),
            _ => assert_eq!(check_canonical(written, bytes).into_response(), Ok((id, response))),
        }
    }

    match frame.clone().into_client_hello() {
        Ok(hello) => {
            let written = encode_client_hello(&hello).expect("a hello that was read fits a frame");
            assert_eq!(decode_written_frame(written).into_client_hello(), Ok(hello));
        }
        Err(rejection) => check_rejection(frame.id, rejection),
    }

    if let Ok(hello) = frame.clone().into_server_hello() {
        let written = encode_server_hello(&hello).expect("a hello that was read fits a frame");
        assert_eq!(decode_written_frame(written).into_server_hello(), Ok(hello));
    }
}

/// Checks that a delivery's batches re-encode to its chunks, up to the first invalid batch.
fn check_delivery(delivery: &SubscriptionBatches) {
    let valid: Vec<_> = delivery.batches().map_while(Result::ok).collect();
    let again: Vec<u8> = valid.iter().flat_map(StoredBatch::to_bytes).collect();
    let chunks = delivery.chunks.concat();
    assert!(chunks.starts_with(&again));
    assert_eq!(chunks.len() == again.len(), delivery.batches().all(|placed| placed.is_ok()));
}

/// Checks that a rejection has a message, and survives a round trip.
fn check_rejection(id: RequestId, rejection: Rejection) {
    assert!(matches!(rejection, Rejection::Unrecognized { .. }) || !rejection.to_string().is_empty());
    let written =
        encode_response(id, &Response::Rejected(rejection.clone())).expect("a rejection fits a frame");
    assert_eq!(decode_written_frame(written).into_response(), Ok((id, Response::Rejected(rejection))));
}

/// Checks that `written`, the re-encoding of `bytes`, is identical to it or shorter (if `bytes` was overlong). Returns
/// the decoded frame.
fn check_canonical(written: Frame, bytes: &[u8]) -> RawFrame {
    let again: Vec<u8> = written.clone().into_chunks().flatten().collect();
    assert!(
        again.len() < bytes.len() || again == bytes,
        "the canonical encoding is the shortest, and is unique"
    );
    decode_written_frame(written)
}

fn decode_written_frame(written: Frame) -> RawFrame {
    let bytes: Vec<u8> = written.into_chunks().flatten().collect();
    let (frames, end) = decode(&[bytes.into()]);
    let [frame] = <[RawFrame; 1]>::try_from(frames).expect("the encoded bytes are exactly one frame");
    assert_eq!(end, Ok(true));
    frame
}
