//! One subscription: a reader of the log or of keys, on a stream of its own. It writes what the core sends as
//! fast as the client reads.
//!
//! The subscription tells the core when QUIC has taken a piece of the log. The core prepares the next piece
//! only while few are on their way. So a client may read as slowly as it likes while its connection lives.

use std::rc::Rc;

use quinn::{Connection, SendStream};
use sequor_protocol::{Feature, Refusal, Request, Response, StreamKind, frame};
use tokio::{sync::mpsc, time::timeout};

use crate::io::{broker::{Broker, Mailbox}, limits::{HANDSHAKE_TIMEOUT, LAST_ANSWERS_TIMEOUT}};
use super::client_stream::{Frames, StreamError, refuse};
use crate::core::{Caller, ClientId, DELIVERIES_AHEAD_MAX};

/// Most messages of the core that wait to be written: the consent, the deliveries, and a refusal. Count.
const SAID_MAX: usize = 2 + DELIVERIES_AHEAD_MAX;

/// Serves a subscription until the client leaves, or until this broker may no longer deliver.
pub(in crate::io) async fn serve(
    broker: &Rc<Broker>,
    connection: &Connection,
    client: ClientId,
    mut frames: Frames,
    mut send: SendStream,
) -> Result<(), StreamError> {
    let frame = match frames.next_within(HANDSHAKE_TIMEOUT).await {
        Ok(frame) => frame,
        Err(error) => {
            // Reset the stream. A normal end would look like a complete subscription.
            let _over = send.reset(error.close().code());
            return Err(error);
        }
    };
    let id = frame.id;
    let refusal = match frame.request() {
        Ok((_, context, request @ (Request::Subscribe(_) | Request::Watch(_)))) => {
            let (mailbox, mut said) = mpsc::channel(SAID_MAX);
            let mailbox = broker.register(Mailbox::Subscription(mailbox));
            let caller = Caller { stream: mailbox.stream(), id, client };
            broker.handle_request(caller, &context, request);
            pass_on(broker, connection, caller, &mut said, &mut send).await?
        }
        Ok(_) => Some(Refusal::Unsupported { what: Feature::Stream(StreamKind::Subscription as u8) }),
        Err((_, refusal)) => Some(refusal),
    };
    if let Some(refusal) = refusal {
        refuse(&mut send, id, refusal).await;
    }
    Ok(())
}

/// Writes the messages of the core. Returns a refusal if the client must still be told one, and `None` if the
/// client has left.
async fn pass_on(
    broker: &Rc<Broker>,
    connection: &Connection,
    caller: Caller,
    said: &mut mpsc::Receiver<Response>,
    send: &mut SendStream,
) -> Result<Option<Refusal>, StreamError> {
    let consent = timeout(LAST_ANSWERS_TIMEOUT, said.recv()).await;
    let mut next = consent.unwrap_or(Some(Response::Refused(Refusal::Unavailable)));
    while let Some(response) = next {
        let frame = match response {
            Response::Refused(refusal) => return Ok(Some(refusal)),
            response => frame::encode_response(caller.id, &response),
        };
        match frame {
            Ok(frame) => send.write_all_chunks(&mut frame::gather(std::iter::once(frame))).await?,
            Err(refusal) => return Ok(Some(refusal)),
        }
        broker.handle_taken(caller);
        let stopped = send.stopped();
        next = tokio::select! {
            biased;
            next = said.recv() => next,
            _ = stopped => None,
            _ = connection.closed() => None,
        };
    }
    Ok(None)
}
