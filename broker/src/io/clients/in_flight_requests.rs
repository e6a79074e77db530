//! Connects the reader and the writer of one client stream: tracks the requests in flight, and queues the responses
//! that are not written yet.
//!
//! Every request counts against two limits, that of its stream and that of the broker, from the moment it is read until
//! its response is in the stream's send buffer. At either limit the broker stops reading the stream. QUIC flow control
//! then applies backpressure to the client, and the broker need not reject anything. So a client that sends requests
//! but reads no responses blocks itself. A stream with only a few small requests has a reserve beyond the broker's
//! limit.
//!
//! Queued responses have a size limit too, because a small request can have a large response. While a stream is above
//! that limit, the core serves no further reads for it.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    fmt, mem,
    rc::Rc,
    time::Instant,
};

use bytes::Bytes;
use quinn::SendStream;
use sequor_protocol::{
    Rejection, RequestId, Response,
    frame::{self, WriteBuffer},
};
use tokio::{sync::Notify, time::timeout};

use super::frame_reader::StreamError;
use crate::io::{
    limits::{
        LIGHT_STREAM_BYTES_MAX, LIGHT_STREAM_RESERVE_BYTES, REQUEST_OVERHEAD_BYTES, RESPONSE_WRITE_TIMEOUT,
        STREAM_IN_FLIGHT_BYTES_MAX, STREAM_RESPONSES_BYTES_MAX,
    },
    monitor::histogram::Histogram,
};

/// The broker-wide budget for the size of requests in flight, shared by all streams.
///
/// Invariant: `held_bytes` is the sum of the bytes that all live streams hold.
#[derive(Debug)]
pub(in crate::io) struct InFlightBudget {
    limit_bytes: usize,
    held_bytes: Cell<usize>,
    bytes_released: Notify,
    /// Histogram of request latencies, if metrics are enabled.
    request_latencies: Option<Cell<Histogram>>,
}

/// The in-flight requests and the unwritten responses of one stream.
///
/// Invariants:
/// - `held_bytes` is the size of the requests in `pending`, plus the bytes that the responses in `queued_responses`
///   will release;
/// - a request ID is in `pending` at most once, from the request to its final response;
/// - `unsent_response_bytes` is the size of the responses in `queued_responses`, plus those that are being written.
pub(in crate::io) struct InFlightRequests {
    budget: Rc<InFlightBudget>,
    requests_max: usize,
    pending: RefCell<HashMap<RequestId, PendingRequest>>,
    queued_responses: RefCell<QueuedResponses>,
    held_bytes: Cell<usize>,
    last_request_bytes: Cell<usize>,
    unsent_response_bytes: Cell<usize>,
    response_queued: Notify,
    bytes_released: Notify,
    /// Notified when the stream can accept responses again.
    event_loop_wakeup: Rc<Notify>,
}

/// A request that has no final response yet.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    bytes: usize,
    /// When the request arrived, if latencies are measured.
    arrived_at: Option<Instant>,
}

/// The responses that are queued for writing to the stream.
#[derive(Default)]
struct QueuedResponses {
    /// The encoded response frames, in order.
    frames: WriteBuffer,
    /// The size of the requests that these responses complete.
    completed_request_bytes: usize,
}

impl InFlightBudget {
    pub(in crate::io) fn new(limit_bytes: usize, is_timed: bool) -> Rc<Self> {
        let request_latencies = is_timed.then(Cell::default);
        Rc::new(Self {
            limit_bytes,
            held_bytes: Cell::new(0),
            bytes_released: Notify::new(),
            request_latencies,
        })
    }

    /// Returns the histogram of request latencies.
    pub(in crate::io) fn request_latencies(&self) -> Histogram {
        self.request_latencies.as_ref().map(Cell::get).unwrap_or_default()
    }

    fn record_latency(&self, request: PendingRequest) {
        if let (Some(latencies), Some(at)) = (&self.request_latencies, request.arrived_at) {
            let mut histogram = latencies.get();
            histogram.record(at.elapsed());
            latencies.set(histogram);
        }
    }

    fn acquire(&self, bytes: usize) {
        self.held_bytes.set(self.held_bytes.get() + bytes);
    }

    fn release(&self, bytes: usize) {
        self.held_bytes.set(self.held_bytes.get() - bytes);
        self.bytes_released.notify_waiters();
    }
}

impl InFlightRequests {
    /// Creates the state for a stream with at most `requests_max` requests in flight. `event_loop_wakeup` is notified
    /// when the stream can accept responses again.
    pub(in crate::io) fn new(
        budget: Rc<InFlightBudget>,
        requests_max: usize,
        event_loop_wakeup: Rc<Notify>,
    ) -> Rc<Self> {
        Rc::new(Self {
            budget,
            requests_max,
            pending: RefCell::default(),
            queued_responses: RefCell::default(),
            held_bytes: Cell::new(0),
            last_request_bytes: Cell::new(0),
            unsent_response_bytes: Cell::new(0),
            response_queued: Notify::new(),
            bytes_released: Notify::new(),
            event_loop_wakeup,
        })
    }

    /// Waits until the limits allow one more request. The last request may exceed a limit, by its own size at
    /// most.
    pub(in crate::io) async fn wait_for_capacity(&self) {
        loop {
            let is_within_stream_limits = self.held_bytes.get() < STREAM_IN_FLIGHT_BYTES_MAX
                && self.pending.borrow().len() < self.requests_max;
            let is_light = self.held_bytes.get() + self.last_request_bytes.get() < LIGHT_STREAM_BYTES_MAX;
            let reserve = if is_light { LIGHT_STREAM_RESERVE_BYTES } else { 0 };
            if !is_within_stream_limits {
                self.bytes_released.notified().await;
            } else if self.budget.held_bytes.get() >= self.budget.limit_bytes.saturating_add(reserve) {
                self.budget.bytes_released.notified().await;
            } else {
                return;
            }
        }
    }

    /// Registers a request of `bytes` bytes. Returns `false` if a request in flight has the same ID, because the client
    /// could not distinguish the two responses.
    #[must_use]
    pub(in crate::io) fn try_register(&self, id: RequestId, bytes: usize) -> bool {
        let bytes = bytes + REQUEST_OVERHEAD_BYTES;
        let at = self.budget.request_latencies.is_some().then(Instant::now);
        let fresh = self.pending.borrow_mut().insert(id, PendingRequest { bytes, arrived_at: at }).is_none();
        self.held_bytes.set(self.held_bytes.get() + bytes);
        self.last_request_bytes.set(bytes);
        self.budget.acquire(bytes);
        fresh
    }

    /// Queues a response. The writer takes all queued responses at once. The request stays in flight until its final
    /// response.
    pub(in crate::io) fn respond(&self, id: RequestId, response: &Response) {
        let held = if response.is_final() {
            self.pending.borrow_mut().remove(&id).map(|request| {
                self.budget.record_latency(request);
                request.bytes
            })
        } else {
            self.pending.borrow().get(&id).map(|_| 0)
        };
        let Some(bytes) = held else { return };
        self.enqueue(id, response, bytes);
    }

    /// Queues an unsolicited event. As with responses, the broker drops the stream if the client does not read it.
    pub(in crate::io) fn send_event(&self, response: &Response) {
        self.enqueue(RequestId::NONE, response, 0);
    }

    fn enqueue(&self, id: RequestId, response: &Response, released_bytes: usize) {
        let mut ready = self.queued_responses.borrow_mut();
        let before = ready.frames.len();
        let put = frame::put_response(&mut ready.frames, id, response).or_else(|rejection| {
            tracing::error!(%id, %rejection, "a response exceeds the maximum frame size");
            // An oversized response would be a bug, because the state machine checks a transaction's response size
            // before the commit. Even so, the client must not get a rejection that means "nothing was written".
            let rejection =
                if matches!(response, Response::Txn(_)) { Rejection::OutcomeUnknown } else { rejection };
            frame::put_response(&mut ready.frames, id, &Response::Rejected(rejection))
        });
        put.expect("a rejection with two numbers fits in any frame");
        ready.completed_request_bytes += released_bytes;
        self.unsent_response_bytes.set(self.unsent_response_bytes.get() + ready.frames.len() - before);
        self.response_queued.notify_one();
    }

    /// Writes responses as they are queued, until a write fails.
    ///
    /// # Errors
    ///
    /// Returns only with an error, when the client no longer accepts responses.
    pub(in crate::io) async fn write_responses(
        &self,
        send: &mut SendStream,
    ) -> Result<std::convert::Infallible, StreamError> {
        loop {
            let (bytes, mut chunks, released_bytes) = self.queued_responses.borrow_mut().take();
            if chunks.is_empty() {
                self.response_queued.notified().await;
                continue;
            }
            let written = timeout(RESPONSE_WRITE_TIMEOUT, send.write_all_chunks(&mut chunks)).await;
            self.release(released_bytes);
            self.record_written(bytes);
            written.map_err(|_| StreamError::WriteTimeout(RESPONSE_WRITE_TIMEOUT))??;
        }
    }

    /// Returns whether the queued responses are below their limit. The last response may exceed the limit.
    pub(in crate::io) fn can_accept_response(&self) -> bool {
        self.unsent_response_bytes.get() < STREAM_RESPONSES_BYTES_MAX
    }

    fn record_written(&self, bytes: usize) {
        let had_capacity = self.can_accept_response();
        self.unsent_response_bytes.set(self.unsent_response_bytes.get() - bytes);
        if !had_capacity {
            self.event_loop_wakeup.notify_one();
        }
    }

    /// Waits until the final responses to all requests are written.
    pub(in crate::io) async fn wait_until_drained(&self) {
        while self.held_bytes.get() > 0 {
            self.bytes_released.notified().await;
        }
    }

    /// Returns whether all queued responses are written.
    pub(in crate::io) fn all_responses_written(&self) -> bool {
        self.pending.borrow().values().map(|request| request.bytes).sum::<usize>() == self.held_bytes.get()
    }

    fn release(&self, bytes: usize) {
        self.held_bytes.set(self.held_bytes.get() - bytes);
        self.budget.release(bytes);
        self.bytes_released.notify_one();
    }
}

impl QueuedResponses {
    /// Takes all queued frames with their size, and the size of the requests that they complete.
    fn take(&mut self) -> (usize, Vec<Bytes>, usize) {
        (self.frames.len(), self.frames.take_chunks(), mem::take(&mut self.completed_request_bytes))
    }
}

impl Drop for InFlightRequests {
    fn drop(&mut self) {
        self.budget.release(self.held_bytes.get());
    }
}

impl fmt::Debug for InFlightRequests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange")
            .field("open", &self.pending.borrow().len())
            .field("held_bytes", &self.held_bytes.get())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use sequor_protocol::{BackupChunkResponse, CheckpointChunk, Rejection};

    use super::*;

    const REJECTED: Response = Response::Rejected(Rejection::Unavailable);

    fn new_stream(budget: &Rc<InFlightBudget>, requests_max: usize) -> Rc<InFlightRequests> {
        InFlightRequests::new(Rc::clone(budget), requests_max, Rc::default())
    }

    fn has_capacity(in_flight: &InFlightRequests) -> bool {
        pin!(in_flight.wait_for_capacity()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn stream_at_its_limit_does_not_block_other_streams() {
        let budget = InFlightBudget::new(usize::MAX, false);
        let full = new_stream(&budget, 100);
        let other = new_stream(&budget, 2);
        assert!(full.try_register(RequestId(1), STREAM_IN_FLIGHT_BYTES_MAX));
        assert!(!has_capacity(&full), "its byte limit is reached");
        assert!(other.try_register(RequestId(1), 1) && has_capacity(&other));
        assert!(other.try_register(RequestId(2), 1) && !has_capacity(&other), "its request limit is reached");
        other.respond(RequestId(1), &REJECTED);
        assert!(has_capacity(&other));
    }

    #[test]
    fn shared_budget_is_released_when_a_stream_ends() {
        let budget = InFlightBudget::new(1000, false);
        let one = new_stream(&budget, 100);
        let two = new_stream(&budget, 100);
        assert!(one.try_register(RequestId(1), 1000 + LIGHT_STREAM_RESERVE_BYTES));
        assert!(!has_capacity(&two), "all streams share one budget");

        one.respond(RequestId(1), &REJECTED);
        assert!(!has_capacity(&two), "an unwritten response still counts");
        drop(one);
        assert!(has_capacity(&two));
        assert_eq!(budget.held_bytes.get(), 0);
    }

    #[test]
    fn small_requests_pass_while_imports_hold_the_shared_budget() {
        let budget = InFlightBudget::new(1 << 20, false);
        let [import, other_import, light] = [(); 3].map(|()| new_stream(&budget, 100));
        assert!(
            import.try_register(RequestId(1), 1 << 20) && other_import.try_register(RequestId(1), 100_000)
        );
        other_import.respond(RequestId(1), &REJECTED);
        other_import.release(other_import.held_bytes.get());
        assert!(!has_capacity(&other_import), "its next request is probably large too");
        assert!(light.try_register(RequestId(1), 1000) && has_capacity(&light));
        assert!(light.try_register(RequestId(2), LIGHT_STREAM_BYTES_MAX) && !has_capacity(&light));
    }

    #[test]
    fn request_id_in_flight_cannot_be_reused() {
        let in_flight = new_stream(&InFlightBudget::new(usize::MAX, false), 100);
        assert!(in_flight.try_register(RequestId(1), 0));
        assert!(!in_flight.try_register(RequestId(1), 0));
    }

    #[test]
    fn stream_accepts_no_responses_until_the_queued_ones_are_written() {
        let driver_wakeup = Rc::new(Notify::new());
        let in_flight =
            InFlightRequests::new(InFlightBudget::new(usize::MAX, false), 100, Rc::clone(&driver_wakeup));
        let chunk = CheckpointChunk {
            id: 0,
            first_needed_index: 0,
            total: 0,
            bytes: vec![0; STREAM_RESPONSES_BYTES_MAX / 2].into(),
        };

        for id in 1..=2 {
            assert!(in_flight.can_accept_response());
            assert!(in_flight.try_register(RequestId(id), 0));
            in_flight.respond(
                RequestId(id),
                &Response::BackupChunk(BackupChunkResponse::Checkpoint(chunk.clone())),
            );
        }

        assert!(!in_flight.can_accept_response());
        let is_notified =
            || pin!(driver_wakeup.notified()).poll(&mut Context::from_waker(Waker::noop())).is_ready();
        assert!(!is_notified());
        in_flight.record_written(in_flight.unsent_response_bytes.get());
        assert!(in_flight.can_accept_response() && is_notified());
    }
}
