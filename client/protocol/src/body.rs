//! Messages as bytes: the body and the payload of each kind of frame.
//!
//! ```text
//!   hello     ClientHello or ServerHello
//!   request   context length varint | Context | message            payload: the batch of an Append
//!   answer    message                                              payload: the batches of a Delivery
//! ```
//!
//! Bodies are postcard: fields in the order of their declaration, integers as varints, no names. Therefore a message
//! only grows at its end, and a peer sends what it added only to one that speaks the version which added it. Hellos
//! and answers may end with more than their reader knows; a request may not, because a broker must not ignore a wish.
//! The context has its length in front so that it, too, has an end to grow at.

use std::{collections::VecDeque, mem};

use bytes::{BufMut as _, Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::Serialize;

use super::{
    ClientHello, Context, Feature, Field, Refusal, Request, RequestId, Response, ServerHello,
    encoding::{HAS_A_FORM, at_least, exactly, put, size_of},
    frame::{
        CLIENT_HELLO, Chunks, Frame, FrameError, GATHERED_BYTES_MAX, RawFrame, SERVER_HELLO, header,
        payload_bytes_max, put_head,
    },
    kv::{KeyValue, Selection},
    limits::{CLIENT_NAME_BYTES_MAX, SOFTWARE_BYTES_MAX, within},
    ops::{LogPiece, Piece, REFUSED, StatePiece, StepResult},
};

/// The frame of the first thing a client says.
///
/// # Errors
///
/// [`Refusal::TooLarge`].
pub fn encode_client_hello(hello: &ClientHello) -> Result<Frame, Refusal> {
    Frame::build(CLIENT_HELLO, RequestId::NONE, Vec::new(), |body| put(hello, body))
}

/// The frame of the answer to it.
///
/// # Errors
///
/// [`Refusal::TooLarge`].
pub fn encode_server_hello(hello: &ServerHello) -> Result<Frame, Refusal> {
    Frame::build(SERVER_HELLO, RequestId::NONE, Vec::new(), |body| put(hello, body))
}

/// The frame of a request.
///
/// # Errors
///
/// [`Refusal::TooLarge`] or [`Refusal::Malformed`] for what a broker would refuse to read.
pub fn encode_request(id: RequestId, context: &Context, request: &Request) -> Result<Frame, Refusal> {
    context.check()?;
    request.check()?;
    let payload = match request {
        Request::Append(append) => vec![append.batch.clone()],
        _ => Vec::new(),
    };
    Frame::build(request.number(), id, payload, |body| {
        put(&(size_of(context) as u32), body);
        put(context, body);
        request.put(body);
    })
}

/// The frame of an answer.
///
/// # Errors
///
/// [`Refusal::TooLarge`] if the answer takes more than a frame may: only a delivery can.
pub fn encode_response(id: RequestId, response: &Response) -> Result<Frame, Refusal> {
    if let Some(body) = body_with_values(response) {
        let head = header(response.number(), id, body.iter().map(|piece| &piece[..]), 0)?;
        return Ok(Frame { head: Bytes::copy_from_slice(&head), payload: body });
    }
    let payload = match response {
        Response::Delivery(delivery) => delivery.chunks.clone(),
        _ => Vec::new(),
    };
    Frame::build(response.number(), id, payload, |body| response.put(body))
}

/// Puts the frame of an answer behind those that are there, without a piece of memory of its own.
///
/// # Errors
///
/// [`Refusal::AnswerTooLarge`]; nothing is put there then.
///
/// # Panics
///
/// If it is a delivery: its payload is not to be copied.
pub fn put_response(into: &mut Chunks, id: RequestId, response: &Response) -> Result<(), Refusal> {
    assert!(!matches!(response, Response::Delivery(_)), "a delivery has a payload");
    let too_large = |refusal| match refusal {
        Refusal::TooLarge { found, limit, .. } => Refusal::AnswerTooLarge { found, limit },
        other => other,
    };
    if let Some(body) = body_with_values(response) {
        let head =
            header(response.number(), id, body.iter().map(|piece| &piece[..]), 0).map_err(too_large)?;
        into.push(Bytes::copy_from_slice(&head));
        body.into_iter().for_each(|piece| into.push(piece));
        return Ok(());
    }
    put_head(&mut into.small, response.number(), id, 0, |body| response.put(body)).map_err(too_large)
}

/// The body of an answer that has large values, in pieces: the values are not copied. A broker has thousands of such
/// answers under way, and the values lie in its log anyway. `None` for all other answers.
fn body_with_values(response: &Response) -> Option<Vec<Bytes>> {
    fn all(selection: &Selection) -> impl Iterator<Item = &KeyValue> {
        selection.items.iter()
    }
    match response {
        Response::Ranged(read) => in_pieces(read, values(all(&read.selection))),
        Response::Changes(changes) => {
            let items = changes.items.iter();
            in_pieces(
                changes,
                values(items.flat_map(|changed| [&changed.now].into_iter().chain(&changed.previous))),
            )
        }
        Response::Transacted(done) => {
            let found = done.unmet.iter().flat_map(|unmet| &unmet.found);
            let results = done.results.iter().flat_map(|result| -> Box<dyn Iterator<Item = &KeyValue>> {
                match result {
                    StepResult::Put { previous } => Box::new(previous.iter()),
                    StepResult::Deleted { previous, .. } => Box::new(previous.iter()),
                    StepResult::Got(selection) => Box::new(all(selection)),
                    StepResult::Guarded { .. }
                    | StepResult::Unguarded
                    | StepResult::Added { .. }
                    | StepResult::Forgotten => Box::new(std::iter::empty()),
                }
            });
            in_pieces(done, values(found.chain(results)))
        }
        Response::Piece(piece) => match piece {
            Piece::State(StatePiece { bytes, .. }) => in_pieces(piece, [bytes].into_iter()),
            Piece::Log(LogPiece { entries, .. }) => in_pieces(piece, [entries].into_iter()),
        },
        _ => None,
    }
}

fn values<'a>(items: impl Iterator<Item = &'a KeyValue>) -> impl Iterator<Item = &'a Bytes> {
    items.filter_map(|item| item.value.as_ref())
}

/// What [`put`] writes for a message, in pieces. `values` are those that may be large, in the order of the message.
fn in_pieces<'a, T: Serialize>(message: &T, values: impl Iterator<Item = &'a Bytes>) -> Option<Vec<Bytes>> {
    let large: VecDeque<_> = values.filter(|value| value.len() > GATHERED_BYTES_MAX).cloned().collect();
    let pieces = Pieces { large, done: Vec::new(), small: BytesMut::new() };
    (!pieces.large.is_empty()).then(|| postcard::serialize_with_flavor(message, pieces).expect(HAS_A_FORM))
}

/// Where postcard writes a message with large values to.
struct Pieces {
    /// The values that are still to come.
    large: VecDeque<Bytes>,
    done: Vec<Bytes>,
    small: BytesMut,
}

impl Pieces {
    fn end_small(&mut self) {
        if !self.small.is_empty() {
            self.done.push(self.small.split().freeze());
        }
    }
}

impl Flavor for Pieces {
    type Output = Vec<Bytes>;

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.small.put_u8(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        let is_next = |value: &mut Bytes| value.as_ptr() == bytes.as_ptr() && value.len() == bytes.len();
        match self.large.pop_front_if(is_next) {
            Some(value) => {
                self.end_small();
                self.done.push(value);
            }
            None => self.small.put_slice(bytes),
        }
        Ok(())
    }

    fn finalize(mut self) -> postcard::Result<Vec<Bytes>> {
        self.end_small();
        Ok(mem::take(&mut self.done))
    }
}

impl RawFrame {
    /// Reads it as a request.
    ///
    /// # Errors
    ///
    /// The refusal to answer with; the stream goes on.
    pub fn request(self) -> Result<(RequestId, Context, Request), (RequestId, Refusal)> {
        let id = self.id;
        let (context, request) = self.read_request().map_err(|refusal| (id, refusal))?;
        Ok((id, context, request))
    }

    fn read_request(mut self) -> Result<(Context, Request), Refusal> {
        let malformed = Refusal::Malformed { what: Field::Body };
        let split = || {
            let (context_len, rest) = postcard::take_from_bytes::<u32>(&self.body).ok()?;
            rest.split_at_checked(context_len as usize)
        };
        let (context, message) = split().unwrap_or_default();
        let request = Request::read(self.kind, message);
        let request = request.ok_or(Refusal::Unsupported { what: Feature::Kind(self.kind) })?;
        self.check()?;
        let context: Context = if context.is_empty() { Err(malformed) } else { exactly(context) }?;
        context.check()?;
        let mut request = request?;
        if let Request::Append(append) = &mut request {
            append.batch = std::mem::take(&mut self.payload);
        }
        request.check()?;
        Ok((context, request))
    }

    /// Reads it as an answer.
    ///
    /// # Errors
    ///
    /// [`FrameError::Answer`]: this broker and this library do not understand each other; close the stream.
    pub fn response(self) -> Result<(RequestId, Response), FrameError> {
        let (id, kind) = (self.id, self.kind);
        self.read_response().map(|response| (id, response)).ok_or(FrameError::Answer { kind })
    }

    fn read_response(self) -> Option<Response> {
        self.check().ok()?;
        let mut response = Response::read(self.kind, &self.body)?;
        if let Response::Delivery(delivery) = &mut response {
            delivery.chunks = vec![self.payload];
        }
        Some(response)
    }

    /// Reads it as the first frame of a client.
    ///
    /// # Errors
    ///
    /// The refusal to answer with; the connection ends there.
    pub fn client_hello(self) -> Result<ClientHello, Refusal> {
        if self.kind != CLIENT_HELLO {
            return Err(Refusal::Unsupported { what: Feature::Kind(self.kind) });
        }
        self.check()?;
        let hello: ClientHello = at_least(&self.body).ok_or(Refusal::Malformed { what: Field::Hello })?;
        within(Field::Hello, hello.software.len(), SOFTWARE_BYTES_MAX)?;
        let client = hello.impersonates.as_deref();
        within(Field::Hello, client.map_or(0, str::len), CLIENT_NAME_BYTES_MAX)?;
        if client.is_some_and(|name| name.is_empty() || name.contains(char::is_control)) {
            return Err(Refusal::Malformed { what: Field::Hello });
        }
        Ok(hello)
    }

    /// Reads it as the first frame of a broker.
    ///
    /// # Errors
    ///
    /// The broker's refusal if it refused the client's hello; else [`Refusal::Malformed`] or
    /// [`Refusal::Unsupported`], because this is no hello.
    pub fn server_hello(self) -> Result<ServerHello, Refusal> {
        let malformed = Refusal::Malformed { what: Field::Hello };
        self.check()?;
        match self.kind {
            SERVER_HELLO => at_least(&self.body).ok_or(malformed),
            REFUSED => Err(Refusal::read(&self.body).unwrap_or(malformed)),
            other => Err(Refusal::Unsupported { what: Feature::Kind(other) }),
        }
    }

    /// A frame has no payload but where its kind has one.
    fn check(&self) -> Result<(), Refusal> {
        within(Field::Batch, self.payload.len(), payload_bytes_max(self.kind))
    }
}
