//! The exchange connects the reader and the writer of one client stream. It holds the requests that are not
//! answered yet, and the answers that are not written yet.
//!
//! Every request counts against two limits: that of its stream and that of the broker. It counts from the
//! moment it is read until its answer is in the send buffer of the stream. At either limit, the broker just
//! stops reading the stream. QUIC's flow control then slows the client down, and the broker need not refuse
//! anything. So a client that sends requests but does not read the answers stops itself.
//!
//! Answers have a limit, too, because a small request can have a large one. While more bytes than that wait to be
//! written, the core looks for no further answers to questions of this stream.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    fmt, mem,
    rc::Rc,
    time::Instant,
};

use bytes::Bytes;
use quinn::SendStream;
use sequor_protocol::{Refusal, RequestId, Response, frame::{self, Chunks}};
use tokio::{sync::Notify, time::timeout};

use super::client_stream::StreamError;
use crate::io::{limits::{ANSWER_WRITE_TIMEOUT, REQUEST_OVERHEAD_BYTES, STREAM_ANSWERS_BYTES_MAX, STREAM_IN_FLIGHT_BYTES_MAX}, monitor::spread::Spread};

/// The size of all unanswered requests, over all streams.
///
/// Invariant: `held` is the sum of the bytes that all existing exchanges hold.
#[derive(Debug)]
pub(in crate::io) struct Budget {
    limit_bytes: usize,
    held_bytes: Cell<usize>,
    room: Notify,
    /// How long answers took, if somebody wants to know.
    times: Option<Cell<Spread>>,
}

/// The unanswered requests and the unwritten answers of one stream.
///
/// Invariants:
/// - `held_bytes` is the size of the requests in `open`, plus the bytes that the answers in `ready` will
///   release;
/// - a request id is in `open` at most once, from the request to its last answer;
/// - `answers_bytes` is the size of the answers in `ready`, and of those that are being written.
pub(in crate::io) struct Exchange {
    budget: Rc<Budget>,
    requests_max: usize,
    open: RefCell<HashMap<RequestId, Asked>>,
    ready: RefCell<Ready>,
    held_bytes: Cell<usize>,
    answers_bytes: Cell<usize>,
    filled: Notify,
    freed: Notify,
    /// Rung when there is room for answers again.
    bell: Rc<Notify>,
}

/// An unanswered request.
#[derive(Clone, Copy, Debug)]
struct Asked {
    bytes: usize,
    /// When it came, if answers are timed.
    at: Option<Instant>,
}

/// The answers that wait for the writer.
#[derive(Default)]
struct Ready {
    /// The frames of the answers, one after another.
    frames: Chunks,
    /// The size of the requests that these answers complete.
    released_bytes: usize,
}

impl Budget {
    pub(in crate::io) fn new(limit_bytes: usize, is_timed: bool) -> Rc<Self> {
        let times = is_timed.then(Cell::default);
        Rc::new(Self { limit_bytes, held_bytes: Cell::new(0), room: Notify::new(), times })
    }

    /// How long answers took.
    pub(in crate::io) fn times(&self) -> Spread {
        self.times.as_ref().map(Cell::get).unwrap_or_default()
    }

    fn answered(&self, asked: Asked) {
        if let (Some(times), Some(at)) = (&self.times, asked.at) {
            let mut spread = times.get();
            spread.add(at.elapsed());
            times.set(spread);
        }
    }

    fn take(&self, bytes: usize) {
        self.held_bytes.set(self.held_bytes.get() + bytes);
    }

    fn put_back(&self, bytes: usize) {
        self.held_bytes.set(self.held_bytes.get() - bytes);
        self.room.notify_waiters();
    }
}

impl Exchange {
    /// An exchange with at most `requests_max` unanswered requests. It rings the bell when it has room for answers
    /// again.
    pub(in crate::io) fn new(budget: Rc<Budget>, requests_max: usize, bell: Rc<Notify>) -> Rc<Self> {
        Rc::new(Self {
            budget,
            requests_max,
            open: RefCell::default(),
            ready: RefCell::default(),
            held_bytes: Cell::new(0),
            answers_bytes: Cell::new(0),
            filled: Notify::new(),
            freed: Notify::new(),
            bell,
        })
    }

    /// Waits until the limits allow one more request. The last request may exceed a limit, by its own size at
    /// most.
    pub(in crate::io) async fn room(&self) {
        loop {
            let own = self.held_bytes.get() < STREAM_IN_FLIGHT_BYTES_MAX
                && self.open.borrow().len() < self.requests_max;
            if !own {
                self.freed.notified().await;
            } else if self.budget.held_bytes.get() >= self.budget.limit_bytes {
                self.budget.room.notified().await;
            } else {
                return;
            }
        }
    }

    /// Notes a request of `bytes`. `false` if an unanswered request has the same id: the client could not
    /// tell the two answers apart.
    #[must_use]
    pub(in crate::io) fn ask(&self, id: RequestId, bytes: usize) -> bool {
        let bytes = bytes + REQUEST_OVERHEAD_BYTES;
        let at = self.budget.times.is_some().then(Instant::now);
        let fresh = self.open.borrow_mut().insert(id, Asked { bytes, at }).is_none();
        self.held_bytes.set(self.held_bytes.get() + bytes);
        self.budget.take(bytes);
        fresh
    }

    /// Queues an answer to a request. The writer takes all queued answers at once. The request stays open
    /// until its last answer.
    pub(in crate::io) fn answer(&self, id: RequestId, response: &Response) {
        let held = match response.is_final() {
            true => self.open.borrow_mut().remove(&id).map(|asked| {
                self.budget.answered(asked);
                asked.bytes
            }),
            false => self.open.borrow().get(&id).map(|_| 0),
        };
        let Some(bytes) = held else { return };
        self.put(id, response, bytes);
    }

    /// Queues a message that answers no request. If a client does not read it, the broker drops the stream,
    /// as for answers.
    pub(in crate::io) fn say(&self, response: &Response) {
        self.put(RequestId::NONE, response, 0);
    }

    fn put(&self, id: RequestId, response: &Response, released_bytes: usize) {
        let mut ready = self.ready.borrow_mut();
        let before = ready.frames.len();
        let put = frame::put_response(&mut ready.frames, id, response).or_else(|refusal| {
            tracing::error!(%id, %refusal, "an answer does not fit its frame");
            // The state machine measures the response of a transaction before the commit, so this would be a bug. The
            // client must not be told that nothing was written.
            let refusal =
                if matches!(response, Response::Transacted(_)) { Refusal::OutcomeUnknown } else { refusal };
            frame::put_response(&mut ready.frames, id, &Response::Refused(refusal))
        });
        put.expect("a refusal with two numbers fits any frame");
        ready.released_bytes += released_bytes;
        self.answers_bytes.set(self.answers_bytes.get() + ready.frames.len() - before);
        self.filled.notify_one();
    }

    /// Writes answers as they come, until a write fails.
    ///
    /// # Errors
    ///
    /// In the end, always: the client takes no more answers.
    pub(in crate::io) async fn write(&self, send: &mut SendStream) -> Result<std::convert::Infallible, StreamError> {
        loop {
            let (bytes, mut chunks, released_bytes) = self.ready.borrow_mut().take();
            if chunks.is_empty() {
                self.filled.notified().await;
                continue;
            }
            let written = timeout(ANSWER_WRITE_TIMEOUT, send.write_all_chunks(&mut chunks)).await;
            self.release(released_bytes);
            self.answers_written(bytes);
            written.map_err(|_| StreamError::Unread(ANSWER_WRITE_TIMEOUT))??;
        }
    }

    /// Whether the answers that wait to be written leave room for another one. The last one may exceed the limit.
    pub(in crate::io) fn has_room_for_answer(&self) -> bool {
        self.answers_bytes.get() < STREAM_ANSWERS_BYTES_MAX
    }

    fn answers_written(&self, bytes: usize) {
        let had_room = self.has_room_for_answer();
        self.answers_bytes.set(self.answers_bytes.get() - bytes);
        if !had_room {
            self.bell.notify_one();
        }
    }

    /// Waits until all requests are answered and all answers are written.
    pub(in crate::io) async fn answered(&self) {
        while self.held_bytes.get() > 0 {
            self.freed.notified().await;
        }
    }

    /// Whether all queued answers are written.
    pub(in crate::io) fn is_written(&self) -> bool {
        self.open.borrow().values().map(|asked| asked.bytes).sum::<usize>() == self.held_bytes.get()
    }

    fn release(&self, bytes: usize) {
        self.held_bytes.set(self.held_bytes.get() - bytes);
        self.budget.put_back(bytes);
        self.freed.notify_one();
    }
}

impl Ready {
    /// Takes all queued frames with their size, and the size of the requests that they complete.
    fn take(&mut self) -> (usize, Vec<Bytes>, usize) {
        (self.frames.len(), self.frames.take(), mem::take(&mut self.released_bytes))
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.budget.put_back(self.held_bytes.get());
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange")
            .field("open", &self.open.borrow().len())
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

    use sequor_protocol::{Piece, Refusal, StatePiece};

    use super::*;

    const REFUSED: Response = Response::Refused(Refusal::Unavailable);

    fn exchange(budget: &Rc<Budget>, requests_max: usize) -> Rc<Exchange> {
        Exchange::new(Rc::clone(budget), requests_max, Rc::default())
    }

    fn has_room(exchange: &Exchange) -> bool {
        pin!(exchange.room()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn a_stream_at_its_own_limit_waits_and_others_go_on() {
        let budget = Budget::new(usize::MAX, false);
        let (full, other) = (exchange(&budget, 100), exchange(&budget, 2));
        assert!(full.ask(RequestId(1), STREAM_IN_FLIGHT_BYTES_MAX));
        assert!(!has_room(&full), "its bytes are used up");
        assert!(other.ask(RequestId(1), 1) && has_room(&other));
        assert!(other.ask(RequestId(2), 1) && !has_room(&other), "its count is used up");
        other.answer(RequestId(1), &REFUSED);
        assert!(has_room(&other));
    }

    #[test]
    fn the_total_is_given_back_when_a_stream_ends() {
        let budget = Budget::new(1000, false);
        let (one, two) = (exchange(&budget, 100), exchange(&budget, 100));
        assert!(one.ask(RequestId(1), 1000));
        assert!(!has_room(&two), "all streams share one total");
        one.answer(RequestId(1), &REFUSED);
        assert!(!has_room(&two), "an answer that is not written still counts");
        drop(one);
        assert!(has_room(&two));
        assert_eq!(budget.held_bytes.get(), 0);
    }

    #[test]
    fn an_id_that_is_not_answered_yet_cannot_be_asked_again() {
        let exchange = exchange(&Budget::new(usize::MAX, false), 100);
        assert!(exchange.ask(RequestId(1), 0));
        assert!(!exchange.ask(RequestId(1), 0));
    }

    #[test]
    fn a_stream_that_does_not_take_its_answers_gets_no_more_until_it_does() {
        let bell = Rc::new(Notify::new());
        let exchange = Exchange::new(Budget::new(usize::MAX, false), 100, Rc::clone(&bell));
        let piece =
            StatePiece { index: 0, needs: 0, total: 0, bytes: vec![0; STREAM_ANSWERS_BYTES_MAX / 2].into() };
        for id in 1..=2 {
            assert!(exchange.has_room_for_answer());
            assert!(exchange.ask(RequestId(id), 0));
            exchange.answer(RequestId(id), &Response::Piece(Piece::State(piece.clone())));
        }
        assert!(!exchange.has_room_for_answer());
        let is_rung = || pin!(bell.notified()).poll(&mut Context::from_waker(Waker::noop())).is_ready();
        assert!(!is_rung());
        exchange.answers_written(exchange.answers_bytes.get());
        assert!(exchange.has_room_for_answer() && is_rung());
    }
}
