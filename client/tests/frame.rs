//! Tests the frame codec: every message round-trips however the stream is chunked, and random input is harmless.

use bytes::{BufMut, Bytes, BytesMut};
use proptest::{collection::vec, prelude::*};
use sequor_client::protocol::{
    AppendRequest, GetEndRequest, GetStatusRequest, InvalidRequestPart, ListProducersRequest, Offset,
    ProtocolFeature, Rejection, Request, RequestId, RequestMetadata, Response, Sequence, StoredBatch, Token,
    frame::{
        FRAME_BYTES_MAX, Frame, FrameDecoder, FrameError, HEADER_BYTES, RawFrame, encode_client_hello,
        encode_request, encode_response, encode_server_hello,
    },
    limits::{BATCH_BYTES_MAX, NAME_BYTES_MAX, TOKENS_MAX},
    ops::DELIVERY,
};

use crate::sample_messages;

fn frame_to_bytes(frame: Frame) -> Bytes {
    let mut bytes = BytesMut::with_capacity(frame.len());
    frame.into_chunks().for_each(|chunk| bytes.extend_from_slice(&chunk));
    bytes.freeze()
}

fn decode_one(bytes: Bytes) -> RawFrame {
    let mut decoder = FrameDecoder::new();
    decoder.push(bytes);
    let frame = decoder.next().expect("a valid stream").expect("a complete frame");
    assert!(decoder.is_between_frames());
    frame
}

#[test]
fn every_request_round_trips() {
    for (name, context, request) in sample_messages::requests() {
        let frame = decode_one(frame_to_bytes(encode_request(RequestId(5), &context, &request).unwrap()));
        assert_eq!(frame.into_request(), Ok((RequestId(5), context, request)), "{name}");
    }
}

#[test]
fn every_response_round_trips() {
    for (name, response) in sample_messages::responses() {
        let frame = decode_one(frame_to_bytes(encode_response(RequestId(5), &response).unwrap()));
        assert_eq!(frame.into_response(), Ok((RequestId(5), response)), "{name}");
    }
}

#[test]
fn hellos_round_trip_and_tolerate_trailing_bytes() {
    let client = sample_messages::client_hello();
    let server = sample_messages::server_hello();
    let frame = decode_one(frame_to_bytes(encode_client_hello(&client).unwrap()));
    let longer = RawFrame { body: [&frame.body[..], b"more"].concat().into(), ..frame.clone() };
    assert_eq!(frame.into_client_hello(), Ok(client.clone()));
    assert_eq!(longer.into_client_hello(), Ok(client));
    let frame = decode_one(frame_to_bytes(encode_server_hello(&server).unwrap()));
    assert_eq!(frame.into_server_hello(), Ok(server));
}

#[test]
fn rejected_hello_decodes_as_the_rejection() {
    let rejection = Rejection::Unsupported { what: ProtocolFeature::Version(9) };
    let response = sequor_client::protocol::Response::Rejected(rejection.clone());
    let frame = decode_one(frame_to_bytes(encode_response(RequestId(0), &response).unwrap()));
    assert_eq!(frame.into_server_hello(), Err(rejection));
}

#[test]
fn request_with_trailing_bytes_is_rejected() {
    let frame = decode_one(frame_to_bytes(
        encode_request(RequestId(5), &RequestMetadata::default(), &Request::GetEnd(GetEndRequest::current()))
            .unwrap(),
    ));
    let longer = RawFrame { body: [&frame.body[..], b"!"].concat().into(), ..frame };
    assert_eq!(
        longer.into_request(),
        Err((RequestId(5), Rejection::Malformed { what: InvalidRequestPart::Body }))
    );
}

#[test]
fn unknown_frame_kind_is_rejected_without_ending_the_stream() {
    let unknown =
        RawFrame { kind: 0x7abc, id: RequestId(8), body: Bytes::new(), payload: Bytes::from_static(b"?") };
    let next = frame_to_bytes(
        encode_request(RequestId(9), &RequestMetadata::default(), &Request::GetStatus(GetStatusRequest))
            .unwrap(),
    );
    let mut decoder = FrameDecoder::new();
    decoder.push(raw_bytes(&unknown));
    decoder.push(next);

    let rejection = Rejection::Unsupported { what: ProtocolFeature::Kind(0x7abc) };
    assert_eq!(decoder.next().unwrap().unwrap().into_request(), Err((RequestId(8), rejection)));
    assert_eq!(
        decoder.next().unwrap().unwrap().into_request(),
        Ok((RequestId(9), RequestMetadata::default(), Request::GetStatus(GetStatusRequest)))
    );
}

#[test]
fn delivery_with_a_batch_shorter_than_its_header_is_invalid() {
    let body = Bytes::from_static(&[0, 0, 0]);
    for (length, is_valid) in [(0, false), (63, false), (64, true)] {
        let placed = StoredBatch {
            position: Offset(1).into(),
            first_unacked: Sequence(0),
            batch: vec![1; length].into(),
        };
        let frame = RawFrame { payload: placed.to_bytes(), ..raw_frame(DELIVERY, body.clone()) };
        let Ok((_, Response::Delivery(delivery))) = frame.into_response() else { panic!("not a delivery") };
        assert_eq!(delivery.batches().all(|placed| placed.is_ok()), is_valid, "{length}");
        assert_eq!(delivery.batches().count(), 1);
    }
}

fn raw_frame(kind: u16, body: Bytes) -> RawFrame {
    RawFrame { kind, id: RequestId(1), body, payload: Bytes::new() }
}

/// Encodes a frame by hand, following the layout documented in `frame.rs`.
fn raw_bytes(frame: &RawFrame) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u32_le((18 + frame.body.len() + frame.payload.len()) as u32);
    bytes.put_u16_le(frame.kind);
    bytes.put_u64_le(frame.id.0);
    bytes.put_u32_le(frame.body.len() as u32);

    let mut crc = crc32fast::Hasher::new();
    crc.update(&bytes);
    crc.update(&frame.body);
    bytes.put_u32_le(crc.finalize());
    bytes.put_slice(&frame.body);
    bytes.put_slice(&frame.payload);
    bytes.freeze()
}

#[test]
fn encoder_enforces_request_limits() {
    let long =
        Request::ListProducers(ListProducersRequest { from: "x".repeat(NAME_BYTES_MAX + 1), limit: 1 });
    let rejection = encode_request(RequestId(1), &RequestMetadata::default(), &long).unwrap_err();
    assert!(matches!(rejection, Rejection::TooLarge { what: InvalidRequestPart::Name, .. }));

    let reserved = Request::ListProducers(ListProducersRequest { from: "\0system".into(), limit: 1 });
    let rejection = encode_request(RequestId(1), &RequestMetadata::default(), &reserved).unwrap_err();
    assert_eq!(rejection, Rejection::Malformed { what: InvalidRequestPart::Name });

    let context = RequestMetadata { tokens: vec![Token(1); TOKENS_MAX + 1], ..RequestMetadata::default() };
    let rejection =
        encode_request(RequestId(1), &context, &Request::GetEnd(GetEndRequest::current())).unwrap_err();
    assert!(matches!(rejection, Rejection::TooLarge { what: InvalidRequestPart::Tokens, .. }));

    let batch = Bytes::from(vec![0; BATCH_BYTES_MAX + 1]);
    let append = AppendRequest::new(batch, Default::default());
    let rejection =
        encode_request(RequestId(1), &RequestMetadata::default(), &Request::Append(append)).unwrap_err();
    assert!(matches!(rejection, Rejection::TooLarge { what: InvalidRequestPart::Batch, .. }));
}

#[test]
fn oversized_frame_fails_without_waiting_for_its_payload() {
    let mut header = BytesMut::new();
    header.put_u32_le(FRAME_BYTES_MAX as u32);
    header.put_slice(&[0; HEADER_BYTES - 4]);
    let mut decoder = FrameDecoder::new();
    decoder.push(header.freeze());
    assert!(matches!(
        decoder.next(),
        Err(FrameError::TooLarge { what: InvalidRequestPart::FrameHeader, .. })
    ));
    assert!(matches!(decoder.next(), Err(FrameError::TooLarge { .. })), "a decoder error is permanent");
}

#[test]
fn payload_within_one_chunk_is_not_copied() {
    let (_, context, request) =
        sample_messages::requests().into_iter().find(|(name, ..)| *name == "append").expect("it is there");
    let bytes = frame_to_bytes(encode_request(RequestId(1), &context, &request).unwrap());
    let within = bytes.as_ptr_range();
    let frame = decode_one(bytes);
    assert!(within.contains(&frame.payload.as_ptr()));
}

proptest! {
    #[test]
    fn decoding_is_independent_of_chunk_boundaries(cuts in vec(1usize..40, 1..200)) {
        let mut stream = BytesMut::new();
        let requests = sample_messages::requests();
        for (at, (_, context, request)) in requests.iter().enumerate() {
            let frame = encode_request(RequestId(at as u64), context, request).unwrap();
            frame.into_chunks().for_each(|chunk| stream.extend_from_slice(&chunk));
        }
        let mut stream = stream.freeze();
        let mut decoder = FrameDecoder::new();
        let mut seen = Vec::new();
        for cut in cuts.into_iter().cycle() {
            decoder.push(stream.split_to(cut.min(stream.len())));
            while let Some(frame) = decoder.next().unwrap() {
                seen.push(frame.into_request().unwrap());
            }
            if stream.is_empty() {
                break;
            }
        }
        prop_assert!(decoder.is_between_frames());
        prop_assert_eq!(seen.len(), requests.len());
        for (at, (id, context, request)) in seen.into_iter().enumerate() {
            prop_assert_eq!((id, context, request), (RequestId(at as u64), requests[at].1.clone(), requests[at].2.clone()));
        }
    }

    #[test]
    fn flipped_bit_in_header_or_body_is_detected(which: prop::sample::Index, at: prop::sample::Index, bit in 0..8) {
        let requests = sample_messages::requests();
        let (_, context, request) = &requests[which.index(requests.len())];
        let frame = encode_request(RequestId(3), context, request).unwrap();
        let head = frame.first_chunk.len();
        let mut bytes = frame_to_bytes(frame).to_vec();
        bytes[at.index(head)] ^= 1u8 << bit;
        let mut decoder = FrameDecoder::new();
        decoder.push(bytes.into());
        prop_assert!(!matches!(decoder.next(), Ok(Some(_))));
    }

    #[test]
    fn random_bytes_do_not_panic_the_decoder(noise in vec(any::<u8>(), 0..400)) {
        let mut decoder = FrameDecoder::new();
        decoder.push(noise.into());
        while let Ok(Some(_)) = decoder.next() {}
    }

    /// Wraps random bodies in valid frames of every kind, so that they reach the message parsers.
    #[test]
    fn random_bodies_do_not_panic_the_message_parsers(
        kind in prop_oneof![0u16..0x30, 0x8000u16..0x8020],
        body in vec(any::<u8>(), 0..100),
        payload in vec(any::<u8>(), 0..100),
    ) {
        let frame = RawFrame { kind, id: RequestId(1), body: body.into(), payload: payload.into() };
        let frame = decode_one(raw_bytes(&frame));
        let _ = frame.clone().into_request();
        let _ = frame.clone().into_response();
        let _ = frame.clone().into_client_hello();
        let _ = frame.into_server_hello();
    }
}
