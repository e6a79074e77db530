//! The two encodings of an etcd call: gRPC, and JSON over HTTP. Handlers see only decoded messages.
//!
//! In JSON, each message of a stream is sent as one line and as one HTTP chunk, because some clients split messages by
//! line and others by chunk.

use std::{convert::Infallible, future::ready, io::Read as _, marker::PhantomData};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use bytes::{Buf as _, BufMut as _, Bytes};
use flate2::bufread::GzDecoder;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use http_body_util::{BodyExt as _, LengthLimitError, Limited, StreamBody};
use hyper::body::Frame;
use sequor_client::protocol::limits::KV_KEY_BYTES_MAX;
use serde_json::{Deserializer, Value, json};
use tonic::{
    Code, Status, Streaming,
    codec::{BufferSettings, Codec, CompressionEncoding, DecodeBuf, Decoder},
    server::Grpc,
};
use tonic_prost::ProstEncoder;

use super::{errors::Result, messages::JsonCodec};
use crate::server::request_body::{BodyMemoryExhausted, BodyMeter};

/// Maximum size of a request in bytes, as in etcd. The brokers' own limit is slightly less than half of this.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Maximum size in bytes of a request in a streaming call. A valid one has at most two keys.
const STREAM_REQUEST_BYTES_MAX: usize = 16 << 10;
const _: () = assert!(STREAM_REQUEST_BYTES_MAX > 2 * KV_KEY_BYTES_MAX);
/// Size in bytes of gRPC's length prefix.
const PREFIX_BYTES: usize = 5;
/// Initial size of a codec buffer in bytes. Most messages are small, and each call has two buffers.
const BUFFER_BYTES: usize = 512;
/// Maximum number of bytes of already available stream messages that are coalesced into one write.
const COALESCE_BYTES: usize = 32 << 10;

pub(super) trait EtcdMessage: prost::Message + JsonCodec + 'static {}
impl<M: prost::Message + JsonCodec + 'static> EtcdMessage for M {}

pub(super) type EtcdMessageStream<M> = BoxStream<'static, Result<M>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WireEncoding {
    Grpc,
    Json,
}

impl WireEncoding {
    /// Serves a call with one request and one response. Both count against the meter.
    pub(super) async fn serve_unary<Q: EtcdMessage, A: EtcdMessage, F>(
        self,
        request: Request,
        meter: BodyMeter,
        handle: impl FnOnce(Q) -> F + Send + 'static,
    ) -> Response
    where
        F: Future<Output = Result<A>> + Send,
    {
        let body = metered_body(request.into_body(), &meter);
        let message = match self {
            Self::Grpc => decode_unary(body, &meter).await,
            Self::Json => {
                decode_json_stream(body, REQUEST_BYTES_MAX).try_next().await.map(Option::unwrap_or_default)
            }
        };
        let response = match message {
            Ok(message) => handle(message).await,
            Err(status) => Err(status),
        };
        let encoded = response.and_then(|response| {
            let encoded =
                if self == Self::Grpc { encode_grpc(&response) } else { encode_json("", &response, "") };
            // Clients take most other codes to mean that the request had no effect.
            meter
                .attach(encoded)
                .map_err(|full| Status::unknown(format!("sequor: the request was executed, but {full}")))
        });
        match (self, encoded) {
            (_, Err(status)) => self.error_response(status),
            (Self::Grpc, Ok(encoded)) => grpc_response(encoded),
            (Self::Json, Ok(encoded)) => json_response(encoded.into()),
        }
    }

    /// Serves a bidirectional streaming call. Its largest request counts against the meter until the call ends.
    pub(super) async fn serve_stream<Q: EtcdMessage, A: EtcdMessage>(
        self,
        request: Request,
        meter: BodyMeter,
        handle: impl FnOnce(EtcdMessageStream<Q>) -> EtcdMessageStream<A> + Send + 'static,
    ) -> Response {
        let request = request.map(|body| metered_body(body, &meter));
        let codec = Protobuf(meter.clone(), PhantomData);
        let response_meter = meter.clone();
        let attach =
            move |frame: Frame<Bytes>| frame.map_data(|data| response_meter.attach_reservations(data));
        let handle =
            |requests: EtcdMessageStream<Q>| handle(requests.inspect(move |_| meter.end_message()).boxed());
        let response = match self {
            Self::Grpc => serve_grpc_stream(request, codec, handle).await,
            Self::Json => {
                let requests = decode_json_stream(request.into_body(), STREAM_REQUEST_BYTES_MAX);
                let lines = handle(requests).scan(false, |has_failed, response| {
                    let line = match response {
                        _ if *has_failed => return ready(None),
                        Ok(response) => encode_json("{\"result\":", &response, "}\n"),
                        Err(status) => {
                            *has_failed = true;
                            format!("{}\n", json!({ "error": status_json(&status) })).into()
                        }
                    };
                    ready(Some(Ok::<_, Infallible>(line)))
                });
                json_response(Body::from_stream(lines))
            }
        };
        response.map(|body| Body::new(body.map_frame(attach)))
    }

    /// Returns the response for a failed call.
    pub(super) fn error_response(self, status: Status) -> Response {
        if self == Self::Grpc {
            return status.into_http();
        }

        let code = match status.code() {
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (code, json_response(status_json(&status).to_string().into())).into_response()
    }
}

impl From<BodyMemoryExhausted> for Status {
    fn from(full: BodyMemoryExhausted) -> Self {
        Self::resource_exhausted(format!("sequor: {full}"))
    }
}

/// Returns a body that fails with `ResourceExhausted` when the meter has no memory for its next chunk.
fn metered_body(body: Body, meter: &BodyMeter) -> Body {
    let meter = meter.clone();
    let count = move |chunk: std::result::Result<Bytes, axum::Error>| {
        let chunk = chunk.map_err(|error| Status::cancelled(error.to_string()))?;
        meter.add(chunk.len())?;
        Ok::<_, Status>(chunk)
    };
    Body::from_stream(body.into_data_stream().map(count))
}

/// Decodes the single request of a unary gRPC call: a compression flag byte, a four-byte length, and the protobuf
/// message.
///
/// Unary calls bypass tonic's streams, which took an eighth of the gateway's CPU time.
async fn decode_unary<Q: EtcdMessage>(body: Body, meter: &BodyMeter) -> Result<Q> {
    let exceeds_limit =
        || Status::resource_exhausted(format!("the request exceeds the limit of {REQUEST_BYTES_MAX} bytes"));
    let mut bytes =
        Limited::new(body, PREFIX_BYTES + REQUEST_BYTES_MAX)
            .collect()
            .await
            .map_err(|error| {
                if error.is::<LengthLimitError>() { exceeds_limit() } else { Status::from_error(error) }
            })?
            .to_bytes();

    match (bytes.try_get_u8(), bytes.try_get_u32()) {
        (Ok(0), Ok(length)) if length as usize == bytes.len() => {
            Q::decode(bytes).map_err(|error| Status::internal(error.to_string()))
        }
        (Ok(1), Ok(length)) if length as usize == bytes.len() => {
            let mut message = Vec::new();
            match GzDecoder::new(&bytes[..]).take(REQUEST_BYTES_MAX as u64 + 1).read_to_end(&mut message) {
                Ok(..=REQUEST_BYTES_MAX) => {
                    meter.hold_at_least(message.len())?;
                    Q::decode(Bytes::from(message)).map_err(|error| Status::internal(error.to_string()))
                }
                Ok(_) => Err(exceeds_limit()),
                Err(_) => Err(Status::unimplemented(
                    "the request is not compressed with gzip, the only supported encoding",
                )),
            }
        }
        _ => Err(Status::internal("the call does not contain exactly one complete request")),
    }
}

fn encode_grpc(response: &impl EtcdMessage) -> Bytes {
    let length = response.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    response.encode_raw(&mut bytes);
    bytes.into()
}

fn grpc_response(encoded: Bytes) -> Response {
    let done = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let frames = [Frame::data(encoded), Frame::trailers(done)].map(Ok::<_, Infallible>);
    let mut response = Response::new(Body::new(StreamBody::new(stream::iter(frames))));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

async fn serve_grpc_stream<Q: EtcdMessage, A: EtcdMessage>(
    request: Request,
    codec: Protobuf<Q, A>,
    handle: impl FnOnce(EtcdMessageStream<Q>) -> EtcdMessageStream<A> + Send,
) -> Response {
    let mut handle = Some(handle);
    let service = tower::service_fn(move |request: tonic::Request<Streaming<Q>>| {
        let requests = request.into_inner().map_err(remap_oversize_status).boxed();
        ready(Ok(tonic::Response::new(handle.take().expect("the service is called once per request")(
            requests,
        ))))
    });

    let mut server = Grpc::new(codec)
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(STREAM_REQUEST_BYTES_MAX);
    server.streaming(service, request).await.map(Body::new)
}

struct Protobuf<Q, A>(BodyMeter, PhantomData<fn(Q) -> A>);

impl<Q: EtcdMessage, A: EtcdMessage> Codec for Protobuf<Q, A> {
    type Encode = A;
    type Decode = Q;
    type Encoder = ProstEncoder<A>;
    type Decoder = MeteredDecoder<Q>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, COALESCE_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        MeteredDecoder(self.0.clone(), PhantomData)
    }
}

/// Decodes the requests of a gRPC stream, and counts their size after decompression.
struct MeteredDecoder<Q>(BodyMeter, PhantomData<fn() -> Q>);

impl<Q: EtcdMessage> Decoder for MeteredDecoder<Q> {
    type Item = Q;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Q>> {
        self.0.hold_at_least(message.remaining())?;
        Q::decode(message).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, COALESCE_BYTES)
    }
}

/// Maps tonic's `OutOfRange` for an oversized message to `ResourceExhausted`, because some clients take `OutOfRange` to
/// mean "compacted".
fn remap_oversize_status(status: Status) -> Status {
    if status.code() == Code::OutOfRange { Status::resource_exhausted(status.message()) } else { status }
}

fn status_json(status: &Status) -> Value {
    json!({ "code": status.code() as i32, "message": status.message() })
}

fn encode_json(before: &str, message: &impl JsonCodec, after: &str) -> Bytes {
    let mut text = before.as_bytes().to_vec();
    message.write(&[], &mut text);
    text.extend(after.as_bytes());
    text.into()
}

pub(super) fn json_response(body: Body) -> Response {
    ([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
}

/// Decodes the JSON messages of a body, yielding each as soon as it is complete. A message may exceed `bytes_max` by a
/// third, which allows for base64 expansion.
fn decode_json_stream<Q: EtcdMessage>(body: Body, bytes_max: usize) -> EtcdMessageStream<Q> {
    let json_bytes_max = bytes_max / 3 * 4;
    let next = move |(mut chunks, mut buffer): (axum::body::BodyDataStream, Vec<u8>)| async move {
        let mut may_be_complete = true;
        loop {
            let mut values = Deserializer::from_slice(&buffer).into_iter::<Value>();
            match may_be_complete.then(|| values.next()).flatten() {
                Some(Ok(value)) if values.byte_offset() <= json_bytes_max => {
                    buffer.drain(..values.byte_offset());
                    let wrong_type = || Status::invalid_argument("a field of the request has the wrong type");
                    return Ok(Some((Q::read(value, &[]).ok_or_else(wrong_type)?, (chunks, buffer))));
                }
                Some(Err(error)) if !error.is_eof() => {
                    return Err(Status::invalid_argument(error.to_string()));
                }
                _ if buffer.len() > json_bytes_max => {
                    return Err(Status::resource_exhausted(format!(
                        "the request exceeds the limit of {json_bytes_max} bytes"
                    )));
                }
                _ => {}
            }

            match chunks.try_next().await.map_err(|error| Status::from_error(error.into()))? {
                Some(chunk) => {
                    // Parse only if the chunk could end an object. Otherwise a long value would be parsed again for
                    // each chunk.
                    may_be_complete = chunk.contains(&b'}');
                    buffer.extend(chunk);
                }
                None if buffer.trim_ascii().is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("the request is not a complete JSON object")),
            }
        }
    };
    stream::try_unfold((body.into_data_stream(), Vec::new()), next).boxed()
}

#[cfg(test)]
mod tests {
    use flate2::{Compression, bufread::GzEncoder};
    use prost::Message as _;

    use super::*;
    use crate::etcd::messages::RangeRequest;
    use crate::server::request_body::BodyMemory;

    fn gzipped_request(key_bytes: usize) -> Vec<u8> {
        let message =
            RangeRequest { key: vec![b'k'; key_bytes].into(), ..RangeRequest::default() }.encode_to_vec();
        let mut compressed = Vec::new();
        GzEncoder::new(&message[..], Compression::fast()).read_to_end(&mut compressed).unwrap();
        [&[1][..], &(compressed.len() as u32).to_be_bytes(), &compressed].concat()
    }

    async fn decode_gzipped_request(key_bytes: usize, memory: &BodyMemory) -> Result<usize> {
        Ok(decode_unary::<RangeRequest>(gzipped_request(key_bytes).into(), &memory.meter()).await?.key.len())
    }

    /// Returns a budget in which 12 KiB are free, and the meter that holds the rest.
    fn nearly_full_memory() -> (BodyMemory, BodyMeter) {
        let memory = BodyMemory::for_gateway();
        let rest = memory.meter();
        rest.add((512 << 20) - (12 << 10)).unwrap();
        (memory, rest)
    }

    /// Opens a stream that has three requests, and stays open after them.
    async fn open_stream(
        encoding: WireEncoding,
        key_bytes: usize,
        memory: &BodyMemory,
    ) -> EtcdMessageStream<RangeRequest> {
        let message = match encoding {
            WireEncoding::Grpc => gzipped_request(key_bytes),
            WireEncoding::Json => json!({ "key": "a2tr".repeat(key_bytes / 3) }).to_string().into(),
        };
        let chunks = stream::repeat(Ok::<_, Infallible>(message)).take(3).chain(stream::pending());
        let request = Request::builder().header("grpc-encoding", "gzip").body(Body::from_stream(chunks));
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let handle = |requests| -> EtcdMessageStream<RangeRequest> {
            assert!(sender.send(requests).is_ok());
            stream::empty().boxed()
        };
        drop(encoding.serve_stream(request.unwrap(), memory.meter(), handle).await);
        receiver.await.unwrap()
    }

    #[tokio::test]
    async fn a_request_is_decompressed_up_to_the_limit() {
        let memory = &BodyMemory::for_gateway();
        assert_eq!(decode_gzipped_request(1000, memory).await.unwrap(), 1000);
        assert_eq!(
            decode_gzipped_request(REQUEST_BYTES_MAX, memory).await.unwrap_err().code(),
            Code::ResourceExhausted
        );
    }

    #[tokio::test]
    async fn a_request_counts_with_its_decompressed_size() {
        let (memory, _rest) = &nearly_full_memory();
        assert!(decode_gzipped_request(12 << 10, memory).await.is_ok());
        assert_eq!(
            decode_gzipped_request(13 << 10, memory).await.unwrap_err().code(),
            Code::ResourceExhausted
        );
    }

    #[tokio::test]
    async fn a_stream_limits_its_requests_and_holds_memory_for_the_largest_until_it_ends() {
        for encoding in [WireEncoding::Grpc, WireEncoding::Json] {
            let mut oversized =
                open_stream(encoding, STREAM_REQUEST_BYTES_MAX, &BodyMemory::for_gateway()).await;
            assert_eq!(oversized.try_next().await.unwrap_err().code(), Code::ResourceExhausted);

            let (memory, _rest) = &nearly_full_memory();
            let mut requests = open_stream(encoding, 2 * KV_KEY_BYTES_MAX, memory).await;
            for _ in 0..3 {
                assert!(requests.try_next().await.unwrap().is_some());
            }
            assert!(memory.meter().add(5 << 10).is_err(), "{encoding:?}");
            drop(requests);
            assert!(memory.meter().add(12 << 10).is_ok(), "{encoding:?}");
        }
    }
}
