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
use serde_json::{Deserializer, Value, json};
use tonic::{
    Code, Status, Streaming,
    codec::{BufferSettings, Codec, CompressionEncoding},
    server::Grpc,
};
use tonic_prost::{ProstDecoder, ProstEncoder};

use super::{errors::Result, messages::JsonCodec};

/// Maximum size of a request in bytes, as in etcd. The brokers' own limit is slightly less than half of this.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Maximum size of a JSON request in bytes, which allows for base64 expansion.
const JSON_BYTES_MAX: usize = REQUEST_BYTES_MAX / 3 * 4;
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
    /// Serves a call with one request and one response.
    pub(super) async fn serve_unary<Q: EtcdMessage, A: EtcdMessage, F>(
        self,
        request: Request,
        handle: impl FnOnce(Q) -> F + Send + 'static,
    ) -> Response
    where
        F: Future<Output = Result<A>> + Send,
    {
        let message = match self {
            Self::Grpc => decode_unary(request.into_body()).await,
            Self::Json => {
                decode_json_stream(request.into_body()).try_next().await.map(Option::unwrap_or_default)
            }
        };
        let response = match message {
            Ok(message) => handle(message).await,
            Err(status) => Err(status),
        };
        match (self, response) {
            (_, Err(status)) => self.error_response(status),
            (Self::Grpc, Ok(response)) => grpc_response(&response),
            (Self::Json, Ok(response)) => json_response(encode_json("", &response, "").into()),
        }
    }

    /// Serves a bidirectional streaming call.
    pub(super) async fn serve_stream<Q: EtcdMessage, A: EtcdMessage>(
        self,
        request: Request,
        handle: impl FnOnce(EtcdMessageStream<Q>) -> EtcdMessageStream<A> + Send + 'static,
    ) -> Response {
        match self {
            Self::Grpc => serve_grpc_stream(request, handle).await,
            Self::Json => {
                let lines =
                    handle(decode_json_stream(request.into_body())).scan(false, |has_failed, response| {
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
        }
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

/// Decodes the single request of a unary gRPC call: a compression flag byte, a four-byte length, and the protobuf
/// message.
///
/// Unary calls bypass tonic's streams, which took an eighth of the gateway's CPU time.
async fn decode_unary<Q: EtcdMessage>(body: Body) -> Result<Q> {
    let exceeds_limit =
        || Status::resource_exhausted(format!("the request exceeds the limit of {REQUEST_BYTES_MAX} bytes"));
    let mut bytes = Limited::new(body, PREFIX_BYTES + REQUEST_BYTES_MAX)
        .collect()
        .await
        .map_err(|error| {
            if error.is::<LengthLimitError>() {
                exceeds_limit()
            } else {
                Status::cancelled(error.to_string())
            }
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

fn grpc_response(response: &impl EtcdMessage) -> Response {
    let length = response.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    response.encode_raw(&mut bytes);
    let done = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let frames = [Frame::data(Bytes::from(bytes)), Frame::trailers(done)].map(Ok::<_, Infallible>);
    let mut response = Response::new(Body::new(StreamBody::new(stream::iter(frames))));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

async fn serve_grpc_stream<Q: EtcdMessage, A: EtcdMessage>(
    request: Request,
    handle: impl FnOnce(EtcdMessageStream<Q>) -> EtcdMessageStream<A> + Send,
) -> Response {
    let mut handle = Some(handle);
    let service = tower::service_fn(move |request: tonic::Request<Streaming<Q>>| {
        let requests = request.into_inner().map_err(remap_oversize_status).boxed();
        ready(Ok(tonic::Response::new(handle.take().expect("the service is called once per request")(
            requests,
        ))))
    });

    let mut server = Grpc::new(Protobuf(PhantomData))
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(REQUEST_BYTES_MAX);
    server.streaming(service, request).await.map(Body::new)
}

struct Protobuf<Q, A>(PhantomData<fn(Q) -> A>);

impl<Q: EtcdMessage, A: EtcdMessage> Codec for Protobuf<Q, A> {
    type Encode = A;
    type Decode = Q;
    type Encoder = ProstEncoder<A>;
    type Decoder = ProstDecoder<Q>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, COALESCE_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, COALESCE_BYTES))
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

/// Decodes the JSON messages of a body, yielding each as soon as it is complete.
fn decode_json_stream<Q: EtcdMessage>(body: Body) -> EtcdMessageStream<Q> {
    let next = |(mut chunks, mut buffer): (axum::body::BodyDataStream, Vec<u8>)| async move {
        let mut may_be_complete = true;
        loop {
            let mut values = Deserializer::from_slice(&buffer).into_iter::<Value>();
            match may_be_complete.then(|| values.next()).flatten() {
                Some(Ok(value)) => {
                    buffer.drain(..values.byte_offset());
                    let wrong_type = || Status::invalid_argument("a field of the request has the wrong type");
                    return Ok(Some((Q::read(value, &[]).ok_or_else(wrong_type)?, (chunks, buffer))));
                }
                Some(Err(error)) if !error.is_eof() => {
                    return Err(Status::invalid_argument(error.to_string()));
                }
                _ if buffer.len() > JSON_BYTES_MAX => {
                    return Err(Status::resource_exhausted(format!(
                        "the request exceeds the limit of {JSON_BYTES_MAX} bytes"
                    )));
                }
                _ => {}
            }

            match chunks.try_next().await.map_err(|error| Status::cancelled(error.to_string()))? {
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

    async fn decode_gzipped_request(key_bytes: usize) -> Result<usize> {
        let message =
            RangeRequest { key: vec![b'k'; key_bytes].into(), ..RangeRequest::default() }.encode_to_vec();
        let mut compressed = Vec::new();
        GzEncoder::new(&message[..], Compression::fast()).read_to_end(&mut compressed).unwrap();
        let body = [&[1][..], &(compressed.len() as u32).to_be_bytes(), &compressed].concat();
        Ok(decode_unary::<RangeRequest>(body.into()).await?.key.len())
    }

    #[tokio::test]
    async fn a_request_is_decompressed_up_to_the_limit() {
        assert_eq!(decode_gzipped_request(1000).await.unwrap(), 1000);
        assert_eq!(
            decode_gzipped_request(REQUEST_BYTES_MAX).await.unwrap_err().code(),
            Code::ResourceExhausted
        );
    }
}
