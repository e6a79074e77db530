//! Serves one subscription: a reader of the log or a watch of keys, on its own stream. It writes the core's output as
//! fast as the client reads.
//!
//! The subscription notifies the core when QUIC has accepted a chunk. The core prepares the next chunk only while few
//! are in flight (backpressure). So a client may read arbitrarily slowly as long as its connection is alive.

use std::{collections::VecDeque, rc::Rc, time::Duration};

use bytes::Bytes;
use quinn::{Connection, SendStream};
use sequor_protocol::{ProtocolFeature, Rejection, Request, RequestId, Response, StreamKind, frame};
use tokio::{sync::mpsc, time::timeout};

use super::frame_reader::{FrameReader, StreamError, send_rejection};
use crate::{
    core::{ClientId, DELIVERIES_AHEAD_MAX, RequestOrigin},
    io::{
        limits::{HANDSHAKE_TIMEOUT, LAST_RESPONSES_TIMEOUT},
        shared_broker_state::{Broker, ResponseSink},
    },
};

/// Maximum number of queued messages from the core: the initial acknowledgement, the deliveries, and a rejection.
const QUEUE_CAPACITY: usize = 2 + DELIVERIES_AHEAD_MAX;
/// After a client has read nothing for this long, its pending deliveries are copied. They are slices of mapped
/// segments, which would otherwise occupy the disk even after their deletion.
const COPY_DELAY: Duration = Duration::from_millis(500);

/// An encoded message that QUIC has not accepted completely.
struct PendingFrame {
    chunks: Vec<Bytes>,
    owns_buffer: bool,
}

impl PendingFrame {
    /// Encodes a message. A rejection ends the subscription.
    fn encode(id: RequestId, response: Response) -> Result<Self, Rejection> {
        let frame = match response {
            Response::Rejected(rejection) => return Err(rejection),
            response => frame::encode_response(id, &response)?,
        };
        Ok(Self { chunks: frame::coalesce(std::iter::once(frame)), owns_buffer: false })
    }

    fn copy_to_owned_buffer(&mut self) {
        if !self.owns_buffer {
            *self = Self { chunks: vec![self.chunks.concat().into()], owns_buffer: true };
        }
    }
}

/// Serves a subscription until the client disconnects, or until the core ends it with a rejection.
pub(in crate::io) async fn serve(
    broker: &Rc<Broker>,
    connection: &Connection,
    client: ClientId,
    mut frames: FrameReader,
    mut send: SendStream,
) -> Result<(), StreamError> {
    let frame = match frames.next_within(HANDSHAKE_TIMEOUT).await {
        Ok(frame) => frame,
        Err(error) => {
            // Reset the stream. A normal end would look like a complete subscription.
            let _over = send.reset(error.close_code().code());
            return Err(error);
        }
    };

    let id = frame.id;
    let rejection = match frame.into_request() {
        Ok((_, context, request @ (Request::Subscribe(_) | Request::Watch(_)))) => {
            let (sender, mut responses) = mpsc::channel(QUEUE_CAPACITY);
            let registration = broker.register_stream(ResponseSink::Subscription(sender));
            let caller = RequestOrigin { stream: registration.stream(), id, client };
            broker.handle_request(caller, &context, request);
            forward_deliveries(broker, connection, caller, &mut responses, &mut send).await?
        }
        Ok(_) => {
            Some(Rejection::Unsupported { what: ProtocolFeature::Stream(StreamKind::Subscription as u8) })
        }
        Err((_, rejection)) => Some(rejection),
    };
    if let Some(rejection) = rejection {
        send_rejection(&mut send, id, rejection).await;
    }
    Ok(())
}

/// Writes the core's messages to the stream. Returns the rejection that must still be sent to the client, or `None` if
/// the client has disconnected.
async fn forward_deliveries(
    broker: &Rc<Broker>,
    connection: &Connection,
    caller: RequestOrigin,
    responses: &mut mpsc::Receiver<Response>,
    send: &mut SendStream,
) -> Result<Option<Rejection>, StreamError> {
    let first = timeout(LAST_RESPONSES_TIMEOUT, responses.recv()).await;
    let encode = |response| PendingFrame::encode(caller.id, response);
    let mut next = first.unwrap_or(Some(Response::Rejected(Rejection::Unavailable))).map(encode);
    let mut backlog = VecDeque::new();
    while let Some(frame) = next {
        let mut frame = match frame {
            Ok(frame) => frame,
            Err(rejection) => return Ok(Some(rejection)),
        };
        while !frame.chunks.is_empty() {
            if let Ok(written) = timeout(COPY_DELAY, send.write_chunks(&mut frame.chunks)).await {
                frame.chunks.drain(..written?.chunks);
            } else {
                backlog.extend(std::iter::from_fn(|| responses.try_recv().ok()).map(encode));
                backlog.iter_mut().flatten().chain([&mut frame]).for_each(PendingFrame::copy_to_owned_buffer);
            }
        }

        broker.handle_delivery_sent(caller);
        next = backlog.pop_front();
        if next.is_none() {
            next = tokio::select! {
                biased;
                response = responses.recv() => response.map(encode),
                _ = send.stopped() => None,
                _ = connection.closed() => None,
            };
        }
    }
    Ok(None)
}
