//! The two forms of a call: gRPC, and JSON over HTTP. A handler sees only messages.
//!
//! In JSON, each message of a stream is one line and one chunk. Clients depend on one or the other.

use std::{convert::Infallible, future::ready, marker::PhantomData};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use http_body_util::{BodyExt as _, LengthLimitError, Limited, StreamBody};
use hyper::body::Frame;
use serde_json::{Deserializer, Value, json};
use tonic::{
    Code, Status, Streaming,
    codec::{BufferSettings, Codec},
    server::Grpc,
};
use tonic_prost::{ProstDecoder, ProstEncoder};

use super::{errors::Result, json::Json};

/// Largest request, as in etcd. The brokers take a little less than half of it. Bytes.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// The same in base64. Bytes.
const JSON_BYTES_MAX: usize = REQUEST_BYTES_MAX / 3 * 4;
/// What stands before each message of gRPC. Bytes.
const PREFIX_BYTES: usize = 5;
/// Most messages are small, and each call has two buffers. Bytes.
const BUFFER_BYTES: usize = 512;
/// Messages of a stream that are ready are sent together, up to this size. Bytes.
const TOGETHER_BYTES: usize = 32 << 10;

pub(super) trait Message: prost::Message + Json + 'static {}
impl<M: prost::Message + Json + 'static> Message for M {}

pub(super) type Messages<M> = BoxStream<'static, Result<M>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Grpc,
    Json,
}

impl Form {
    /// A call with one request and one answer.
    pub(super) async fn unary<Q: Message, A: Message, F>(
        self,
        request: Request,
        handle: impl FnOnce(Q) -> F + Send + 'static,
    ) -> Response
    where
        F: Future<Output = Result<A>> + Send,
    {
        let asked = match self {
            Self::Grpc => only(request.into_body()).await,
            Self::Json => parsed(request.into_body()).try_next().await.map(Option::unwrap_or_default),
        };
        let answer = match asked {
            Ok(asked) => handle(asked).await,
            Err(status) => Err(status),
        };
        match (self, answer) {
            (_, Err(status)) => self.refuse(status),
            (Self::Grpc, Ok(answer)) => of_grpc(&answer),
            (Self::Json, Ok(answer)) => of_json(text("", &answer, "").into()),
        }
    }

    /// A call with any number of both.
    pub(super) async fn stream<Q: Message, A: Message>(
        self,
        request: Request,
        handle: impl FnOnce(Messages<Q>) -> Messages<A> + Send + 'static,
    ) -> Response {
        match self {
            Self::Grpc => streamed(request, handle).await,
            Self::Json => {
                let lines = handle(parsed(request.into_body())).scan(false, |has_failed, answer| {
                    let line = match answer {
                        _ if *has_failed => return ready(None),
                        Ok(answer) => text("{\"result\":", &answer, "}\n"),
                        Err(status) => {
                            *has_failed = true;
                            format!("{}\n", json!({ "error": described(&status) })).into()
                        }
                    };
                    ready(Some(Ok::<_, Infallible>(line)))
                });
                of_json(Body::from_stream(lines))
            }
        }
    }

    /// The answer to a call that has failed.
    pub(super) fn refuse(self, status: Status) -> Response {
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
        (code, of_json(described(&status).to_string().into())).into_response()
    }
}

/// The one message of a call: a byte that says "not compressed", four bytes of length, and protobuf.
///
/// Such calls do without the streams of tonic, which took an eighth of the gateway's time.
async fn only<Q: Message>(body: Body) -> Result<Q> {
    let mut bytes = Limited::new(body, PREFIX_BYTES + REQUEST_BYTES_MAX)
        .collect()
        .await
        .map_err(|error| match error.is::<LengthLimitError>() {
            true => Status::resource_exhausted(format!("a request has {REQUEST_BYTES_MAX} bytes at most")),
            false => Status::cancelled(error.to_string()),
        })?
        .to_bytes();
    match (bytes.try_get_u8(), bytes.try_get_u32()) {
        (Ok(0), Ok(length)) if length as usize == bytes.len() => {
            Q::decode(bytes).map_err(|error| Status::internal(error.to_string()))
        }
        (Ok(1), _) => Err(Status::unimplemented("sequor takes no compressed requests")),
        _ => Err(Status::internal("the call has not one whole request")),
    }
}

fn of_grpc(answer: &impl Message) -> Response {
    let length = answer.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    answer.encode_raw(&mut bytes);
    let done = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let frames = [Frame::data(Bytes::from(bytes)), Frame::trailers(done)].map(Ok::<_, Infallible>);
    let mut response = Response::new(Body::new(StreamBody::new(stream::iter(frames))));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

async fn streamed<Q: Message, A: Message>(
    request: Request,
    handle: impl FnOnce(Messages<Q>) -> Messages<A> + Send,
) -> Response {
    let mut handle = Some(handle);
    let service = tower::service_fn(move |request: tonic::Request<Streaming<Q>>| {
        let requests = request.into_inner().map_err(too_large).boxed();
        ready(Ok(tonic::Response::new(handle.take().expect("a request is one call")(requests))))
    });
    let mut server = Grpc::new(Protobuf(PhantomData)).max_decoding_message_size(REQUEST_BYTES_MAX);
    server.streaming(service, request).await.map(Body::new)
}

struct Protobuf<Q, A>(PhantomData<fn(Q) -> A>);

impl<Q: Message, A: Message> Codec for Protobuf<Q, A> {
    type Encode = A;
    type Decode = Q;
    type Encoder = ProstEncoder<A>;
    type Decoder = ProstDecoder<Q>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, TOGETHER_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, TOGETHER_BYTES))
    }
}

/// tonic says `OutOfRange`, which means "compacted" to some clients.
fn too_large(status: Status) -> Status {
    if status.code() == Code::OutOfRange { Status::resource_exhausted(status.message()) } else { status }
}

fn described(status: &Status) -> Value {
    json!({ "code": status.code() as i32, "message": status.message() })
}

fn text(before: &str, message: &impl Json, after: &str) -> Bytes {
    let mut text = before.as_bytes().to_vec();
    message.write(&[], &mut text);
    text.extend(after.as_bytes());
    text.into()
}

pub(super) fn of_json(body: Body) -> Response {
    ([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
}

/// The messages of a body, each as soon as it is whole.
fn parsed<Q: Message>(body: Body) -> Messages<Q> {
    let next = |(mut pieces, mut buffer): (axum::body::BodyDataStream, Vec<u8>)| async move {
        let mut may_be_whole = true;
        loop {
            let mut values = Deserializer::from_slice(&buffer).into_iter::<Value>();
            match may_be_whole.then(|| values.next()).flatten() {
                Some(Ok(value)) => {
                    buffer.drain(..values.byte_offset());
                    let wrong =
                        || Status::invalid_argument("a field of the request has a value of another type");
                    return Ok(Some((Q::read(value, &[]).ok_or_else(wrong)?, (pieces, buffer))));
                }
                Some(Err(error)) if !error.is_eof() => {
                    return Err(Status::invalid_argument(error.to_string()));
                }
                _ if buffer.len() > JSON_BYTES_MAX => {
                    return Err(Status::resource_exhausted(format!(
                        "a request has {JSON_BYTES_MAX} bytes at most"
                    )));
                }
                _ => {}
            }
            match pieces.try_next().await.map_err(|error| Status::cancelled(error.to_string()))? {
                Some(piece) => {
                    // Else a long value would be parsed again with each of its pieces.
                    may_be_whole = piece.contains(&b'}');
                    buffer.extend(piece);
                }
                None if buffer.trim_ascii().is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("the request is no whole JSON object")),
            }
        }
    };
    stream::try_unfold((body.into_data_stream(), Vec::new()), next).boxed()
}
