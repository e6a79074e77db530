//! Serves one subscription: a reader of the log or a watch of keys, on its own stream. It writes the core's output as
//! fast as the client reads.
//!
//! The subscription notifies the core when QUIC has accepted a chunk. The core prepares the next chunk only while few
//! are in flight (backpressure). So a client may read arbitrarily slowly as long as its connection is alive.

use std::rc::Rc;

use quinn::{Connection, SendStream};
use sequor_protocol::{ProtocolFeature, Rejection, Request, Response, StreamKind, frame};
use tokio::{sync::mpsc, time::timeout};

use super::frame_reader::{FrameReader, StreamError, reject};
use crate::{
    core::{ClientId, DELIVERIES_AHEAD_MAX, RequestOrigin},
    io::{
        limits::{HANDSHAKE_TIMEOUT, LAST_RESPONSES_TIMEOUT},
        shared_broker_state::{Broker, ResponseSink},
    },
};

/// Maximum number of queued messages from the core: the initial acknowledgement, the deliveries, and a rejection.
const QUEUE_CAPACITY: usize = 2 + DELIVERIES_AHEAD_MAX;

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
    let rejection = match frame.request() {
        Ok((_, context, request @ (Request::Subscribe(_) | Request::Watch(_)))) => {
            let (sender, mut responses) = mpsc::channel(QUEUE_CAPACITY);
            let registration = broker.register(ResponseSink::Subscription(sender));
            let caller = RequestOrigin { stream: registration.stream(), id, client };
            broker.handle_request(caller, &context, request);
            forward(broker, connection, caller, &mut responses, &mut send).await?
        }
        Ok(_) => {
            Some(Rejection::Unsupported { what: ProtocolFeature::Stream(StreamKind::Subscription as u8) })
        }
        Err((_, rejection)) => Some(rejection),
    };
    if let Some(rejection) = rejection {
        reject(&mut send, id, rejection).await;
    }
    Ok(())
}

/// Writes the core's messages to the stream. Returns the rejection that must still be sent to the client, or `None` if
/// the client has disconnected.
async fn forward(
    broker: &Rc<Broker>,
    connection: &Connection,
    caller: RequestOrigin,
    responses: &mut mpsc::Receiver<Response>,
    send: &mut SendStream,
) -> Result<Option<Rejection>, StreamError> {
    let first = timeout(LAST_RESPONSES_TIMEOUT, responses.recv()).await;
    let mut next = first.unwrap_or(Some(Response::Rejected(Rejection::Unavailable)));
    while let Some(response) = next {
        let frame = match response {
            Response::Rejected(rejection) => return Ok(Some(rejection)),
            response => frame::encode_response(caller.id, &response),
        };
        match frame {
            Ok(frame) => send.write_all_chunks(&mut frame::coalesce(std::iter::once(frame))).await?,
            Err(rejection) => return Ok(Some(rejection)),
        }
        broker.handle_delivery_sent(caller);
        let stopped = send.stopped();
        next = tokio::select! {
            biased;
            next = responses.recv() => next,
            _ = stopped => None,
            _ = connection.closed() => None,
        };
    }
    Ok(None)
}
