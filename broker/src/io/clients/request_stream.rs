//! Serves one request stream. The reader passes the requests to the core, and the writer sends the responses in any
//! order.

use std::{pin::pin, rc::Rc};

use quinn::SendStream;
use sequor_protocol::{
    KeepAliveRequest, ProtocolFeature, Rejection, Request, Response, StreamKind, frame::RawFrame,
    ops::RpcDescriptor as _,
};
use sequor_state::cpu_cost::CostMeter;
use sequor_transport::close_codes::CloseCode;
use tokio::time::timeout;

use super::{
    frame_reader::{FrameReader, StreamError},
    in_flight_requests::InFlightRequests,
};
use crate::{
    core::{ClientId, RequestOrigin, StreamId},
    io::{
        limits::{CONTROL_IN_FLIGHT_REQUESTS_MAX, LAST_RESPONSES_TIMEOUT, STREAM_IN_FLIGHT_REQUESTS_MAX},
        shared_broker_state::{Broker, ResponseSink},
    },
};

/// The CPU cost of decoding, in work units, after which a stream's task yields to other tasks. One chunk of a stream
/// can hold hundreds of compressed batches, each of which takes a millisecond to decompress and validate.
const WORK_UNITS_BETWEEN_YIELDS: u64 = 1 << 14;

/// Serves a control or a request stream until either side ends it.
pub(in crate::io) async fn serve(
    broker: &Rc<Broker>,
    client: ClientId,
    kind: StreamKind,
    frames: FrameReader,
    mut send: SendStream,
) -> Result<(), StreamError> {
    let served = run_stream(broker, client, kind, frames, &mut send).await;
    if let Err(error) = &served {
        // Reset the stream. The outcome of the client's in-flight requests is unknown, and the close code tells it
        // which side was at fault.
        let _over = send.reset(error.close_code().code());
    }
    served
}

async fn run_stream(
    broker: &Rc<Broker>,
    client: ClientId,
    kind: StreamKind,
    mut frames: FrameReader,
    send: &mut SendStream,
) -> Result<(), StreamError> {
    let requests_max = match kind {
        StreamKind::Control => CONTROL_IN_FLIGHT_REQUESTS_MAX,
        StreamKind::Requests | StreamKind::Subscription => STREAM_IN_FLIGHT_REQUESTS_MAX,
    };
    let in_flight =
        InFlightRequests::new(broker.in_flight_budget(kind), requests_max, broker.event_loop_wakeup());
    let registration = broker.register_stream(ResponseSink::Requests(kind, Rc::clone(&in_flight)));
    let mut writer = pin!(in_flight.write_responses(send));

    let read = async {
        let reader =
            RequestReader { broker, in_flight: &in_flight, stream: registration.stream(), client, kind };
        let read = reader.read_requests(&mut frames).await;
        if let Err(error) = &read {
            frames.stop(if matches!(error, StreamError::Read(_)) {
                CloseCode::Done
            } else {
                CloseCode::Protocol
            });
        }
        read
    };

    tokio::select! {
        biased;
        ended = &mut writer => match ended? {},
        read = read => read?,
    }

    // The client has finished sending, but still gets the responses to its earlier requests.
    tokio::select! {
        biased;
        ended = &mut writer => match ended? {},
        drained = timeout(LAST_RESPONSES_TIMEOUT, in_flight.wait_until_drained()) => {
            drained.map_err(|_| StreamError::ReadTimeout(LAST_RESPONSES_TIMEOUT))?;
        }
    }
    Ok(())
}

/// The reading half of a stream of requests.
struct RequestReader<'a> {
    broker: &'a Rc<Broker>,
    in_flight: &'a Rc<InFlightRequests>,
    stream: StreamId,
    client: ClientId,
    kind: StreamKind,
}

impl RequestReader<'_> {
    /// Reads requests until the client ends its side of the stream.
    async fn read_requests(&self, frames: &mut FrameReader) -> Result<(), StreamError> {
        let mut work_units = 0;
        loop {
            self.in_flight.wait_for_capacity().await;
            let Some(frame) = frames.next().await? else { return Ok(()) };
            let meter = CostMeter::start();
            self.handle_frame(frame)?;
            work_units += meter.units_used();
            if work_units >= WORK_UNITS_BETWEEN_YIELDS {
                work_units = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    fn handle_frame(&self, frame: RawFrame) -> Result<(), StreamError> {
        let id = frame.id;
        let bytes = frame.body.len() + frame.payload.len();
        if !self.in_flight.try_register(id, bytes) {
            return Err(StreamError::IdInUse(id));
        }

        let allowed = self.charge_quota(&frame).and_then(|()| match frame.into_request() {
            Ok((_, context, request)) => self.check_stream_kind(&request).map(|()| (context, request)),
            Err((_, rejection)) => Err(rejection),
        });
        match allowed {
            Ok((context, request)) => {
                // Keep-alives come on the control stream, so idle clients do not slow down the others.
                if self.kind == StreamKind::Requests && request.is_write() {
                    self.broker.pacer.record_write(self.stream, bytes);
                }
                self.broker.handle_request(
                    RequestOrigin { stream: self.stream, id, client: self.client },
                    &context,
                    request,
                );
            }
            Err(rejection) => self.in_flight.respond(id, &Response::Rejected(rejection)),
        }
        Ok(())
    }

    /// Charges a request against the client's quota, and rejects it if the quota is exceeded. Keep-alives are exempt.
    fn charge_quota(&self, frame: &RawFrame) -> Result<(), Rejection> {
        if frame.kind == KeepAliveRequest::OPCODE {
            Ok(())
        } else {
            self.broker.charge_quota(self.client, frame.body.len() + frame.payload.len())
        }
    }

    /// Rejects a request on the wrong kind of stream, so that a large request can never delay a keep-alive.
    fn check_stream_kind(&self, request: &Request) -> Result<(), Rejection> {
        let fits = match request.stream() {
            StreamKind::Control => true,
            own @ (StreamKind::Requests | StreamKind::Subscription) => own == self.kind,
        };
        if fits {
            Ok(())
        } else {
            Err(Rejection::Unsupported { what: ProtocolFeature::Stream(self.kind as u8) })
        }
    }
}
