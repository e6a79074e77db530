//! One stream of requests. The reader hands the requests to the core, and the writer sends the answers back,
//! in any order.

use std::{pin::pin, rc::Rc};

use quinn::SendStream;
use sequor_transport::close::Close;
use sequor_protocol::{Feature, KeepAlive, Refusal, Request, Response, StreamKind, frame::RawFrame, ops::Known as _};
use sequor_state::work::Meter;
use tokio::time::timeout;

use crate::io::{broker::{Broker, Mailbox}, limits::{CONTROL_IN_FLIGHT_REQUESTS_MAX, LAST_ANSWERS_TIMEOUT, STREAM_IN_FLIGHT_REQUESTS_MAX}};
use super::{client_stream::{Frames, StreamError}, exchange::Exchange};
use crate::core::{Caller, ClientId, StreamId};

/// A stream lets other tasks run after this many steps of decoding. One chunk of a stream can hold hundreds of
/// compressed batches, each of which takes a millisecond to decompress and to check.
const STEPS_BETWEEN_YIELDS: u64 = 1 << 14;

/// Serves a control or a request stream until either side ends it.
pub(in crate::io) async fn serve(
    broker: &Rc<Broker>,
    client: ClientId,
    kind: StreamKind,
    frames: Frames,
    mut send: SendStream,
) -> Result<(), StreamError> {
    let served = converse(broker, client, kind, frames, &mut send).await;
    if let Err(error) = &served {
        // The client cannot know what became of its open requests. The code tells it which side was at fault.
        let _over = send.reset(error.close().code());
    }
    served
}

async fn converse(
    broker: &Rc<Broker>,
    client: ClientId,
    kind: StreamKind,
    mut frames: Frames,
    send: &mut SendStream,
) -> Result<(), StreamError> {
    let requests_max = match kind {
        StreamKind::Control => CONTROL_IN_FLIGHT_REQUESTS_MAX,
        StreamKind::Requests | StreamKind::Subscription => STREAM_IN_FLIGHT_REQUESTS_MAX,
    };
    let exchange = Exchange::new(broker.budget(kind), requests_max, broker.bell());
    let mailbox = broker.register(Mailbox::Exchange(kind, Rc::clone(&exchange)));
    let mut writer = pin!(exchange.write(send));
    let read = async {
        let reader = Reader { broker, exchange: &exchange, stream: mailbox.stream(), client, kind };
        let read = reader.read(&mut frames).await;
        if let Err(error) = &read {
            frames.stop(if matches!(error, StreamError::Read(_)) { Close::Done } else { Close::Protocol });
        }
        read
    };
    tokio::select! {
        biased;
        ended = &mut writer => match ended? {},
        read = read => read?,
    }
    // The client sends no more requests, but still gets the answers to its earlier ones.
    tokio::select! {
        biased;
        ended = &mut writer => match ended? {},
        answered = timeout(LAST_ANSWERS_TIMEOUT, exchange.answered()) => {
            answered.map_err(|_| StreamError::Silent(LAST_ANSWERS_TIMEOUT))?;
        }
    }
    Ok(())
}

/// The reading half of a stream of requests.
struct Reader<'a> {
    broker: &'a Rc<Broker>,
    exchange: &'a Rc<Exchange>,
    stream: StreamId,
    client: ClientId,
    kind: StreamKind,
}

impl Reader<'_> {
    /// Reads requests until the client ends its side of the stream.
    async fn read(&self, frames: &mut Frames) -> Result<(), StreamError> {
        let mut steps = 0;
        loop {
            self.exchange.room().await;
            let Some(frame) = frames.next().await? else { return Ok(()) };
            let meter = Meter::start();
            self.take(frame)?;
            steps += meter.steps();
            if steps >= STEPS_BETWEEN_YIELDS {
                steps = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    fn take(&self, frame: RawFrame) -> Result<(), StreamError> {
        let id = frame.id;
        if !self.exchange.ask(id, frame.body.len() + frame.payload.len()) {
            return Err(StreamError::IdInUse(id));
        }
        let allowed = self.charge(&frame).and_then(|()| match frame.request() {
            Ok((_, context, request)) => self.check_place(&request).map(|()| (context, request)),
            Err((_, refusal)) => Err(refusal),
        });
        match allowed {
            Ok((context, request)) => {
                self.broker.handle_request(
                    Caller { stream: self.stream, id, client: self.client },
                    &context,
                    request,
                );
            }
            Err(refusal) => self.exchange.answer(id, &Response::Refused(refusal)),
        }
        Ok(())
    }

    /// Refuses a request of a client that asks for more than it may. Leases are kept alive in any case.
    fn charge(&self, frame: &RawFrame) -> Result<(), Refusal> {
        match frame.kind == KeepAlive::NUMBER {
            true => Ok(()),
            false => self.broker.charge(self.client, frame.body.len() + frame.payload.len()),
        }
    }

    /// Refuses a request on the wrong kind of stream. So no large request ever delays a keep-alive.
    fn check_place(&self, request: &Request) -> Result<(), Refusal> {
        let fits = match request.stream() {
            StreamKind::Control => true,
            own @ (StreamKind::Requests | StreamKind::Subscription) => own == self.kind,
        };
        if fits { Ok(()) } else { Err(Refusal::Unsupported { what: Feature::Stream(self.kind as u8) }) }
    }
}
