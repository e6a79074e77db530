//! An open producer: its sequence numbers, its window of batches in flight, and their outcomes.
//!
//! ```text
//!           first_unacked           first_unsent_index    next_sequence
//!                 ▼                          ▼                  ▼
//!   …  acked    | waiting  acked  waiting | never sent, or to   | sequence numbers
//!               | sent to the target      | be resent           | not yet assigned
//!               └─────────── in_flight_window ─────────────────┘
//! ```
//!
//! Batches are sent in sequence order. A new leader, or a new connection, gets the whole window with the same sequence
//! numbers, and committed batches are acknowledged as duplicates at their original offsets. A leader change therefore
//! loses, duplicates and reorders nothing, as with Kafka's idempotent producer (KIP-98).
//!
//! On a slow link, the window can take longer than the timeout of a batch. So each acknowledgement restarts the
//! timeouts of the remaining batches, and a batch times out only if the producer has stopped making progress.
//!
//! A large write makes its producer a *bulk* producer until the window is empty. The requests of bulk producers use
//! another stream. So that write waits for the responses to the earlier ones, which it could otherwise overtake.
//!
//! How a batch handles each rejection:
//!
//! | rejection | handling |
//! |---|---|
//! | not leader, unavailable, busy, resource exhausted, outcome unknown | retry with the same sequence numbers |
//! | sequence gap | the previous batch is in flight or was rejected: retry after it |
//! | fenced | no attempt of this epoch can be written any more (see below) |
//! | sequence reused, aborted | no attempt can be written with these sequence numbers |
//! | partly committed | a prefix was written in a batch with other boundaries: split the batch there, send both parts |
//! | already committed | the batch is written, but the broker no longer has its offsets |
//! | any other permanent rejection | this attempt is not written, but another attempt that is in doubt may be |
//!
//! A broker checks for a duplicate before it checks the epoch, so a `Fenced` rejection proves that no attempt of that
//! batch was written. Its sequence numbers may hold records of a later epoch, even identical ones. The other batches in
//! the window may have been written, so they are resent only to learn their outcomes.
//!
//! Sequence numbers cannot have gaps. So the producer aborts those of a failed batch (`abort_sequence_numbers.rs`), and
//! continues after them. If aborting is not allowed or is rejected, the producer is *broken*, and later batches are not
//! sent.

use std::{collections::VecDeque, ops::Range, time::Duration};

use sequor_injected_bugs::inject_bug;

use super::{
    BatchOutcome, ClientCoreEvent, EnqueueError, LocalProducerId, MonotonicInstant, NotAppliedError,
    ProducerOptions, SequenceMode, Transaction,
    batch_sizer::BatchSizer,
    in_flight_batch::{InFlightWrite, WritePayload, WriteTotals},
    routing::Route,
    send_window::{QueuePosition, SendWindow},
};
use crate::protocol::{
    Acks, AppendRequest, AppendResponse, BrokerId, Epoch, FenceScope, ProducerId, ProducerInfo, Rejection,
    Request, RequestId, Response, RetryClass, Sequence, StageRequest, StageTarget, TxnRequest,
    batch::BatchBuilder, limits::IN_FLIGHT_BATCHES_MAX,
};

/// The fraction of a batch's timeout that is reserved for aborting it is one over this, up to `ABORT_TIME_MAX`.
const ABORT_TIME_DIVISOR: u32 = 4;
const ABORT_TIME_MAX: Duration = Duration::from_secs(2);
/// The size in bytes from which a write makes its producer a bulk producer.
const BULK_BYTES_MIN: usize = 16 << 10;

/// The events and cancellations that a producer returns to the client core.
#[derive(Debug, Default)]
pub(super) struct ProducerOutput {
    pub(super) events: Vec<ClientCoreEvent>,
    /// The attempts whose responses are no longer needed.
    pub(super) cancelled_attempts: Vec<RequestId>,
}

/// The client-side state of an open producer.
///
/// Invariants:
/// - the sequence numbers in the window are contiguous and end at `next_sequence`, and the first batch is not done;
/// - each batch before index `first_unsent_index` is done, is pending at the target of `routing_generation`, or will
///   never be resent;
/// - no batch beyond `send_window` is sent, because a broker must keep every batch that may be retried;
/// - each batch leaves the window with exactly one event (one per part, if it is split);
/// - no batch after `aborting_through` is sent, and `aborting_through` is `None` once the producer is fenced or broken.
#[derive(Debug)]
pub(super) struct Producer {
    pub(super) handle: LocalProducerId,
    pub(super) id: ProducerId,
    pub(super) epoch: Epoch,
    /// The fence scope of the producer's name. `None` for an anonymous producer.
    pub(super) fence_scope: Option<FenceScope>,
    next_sequence: Sequence,
    pub(super) in_flight_window: VecDeque<InFlightWrite>,
    send_window: SendWindow,
    /// The totals of all writes so far.
    totals: WriteTotals,
    /// The end of the last batch that was told to back off.
    backoff_end_sequence: Sequence,
    pub(super) first_unsent_index: usize,
    routing_generation: u64,
    sequence_mode: SequenceMode,
    acks: Acks,
    /// The producer's next sequence number when it was opened. Earlier sequence numbers cannot be aborted.
    next_sequence_at_open: Sequence,
    /// The last sequence number of the abort in progress, if any.
    pub(super) aborting_through: Option<Sequence>,
    /// The sequence numbers of the batches that reached their deadline before they could be aborted. They are aborted
    /// before the next batch is written.
    pub(super) expired_sequences: Option<Range<Sequence>>,
    /// False if no batch in the window has a pending failure, so the window need not be scanned for one to abort.
    pub(super) has_pending_failures: bool,
    pub(super) fencing_rejection: Option<Rejection>,
    pub(super) broken_from_sequence: Option<Sequence>,
    /// The rejection that has broken the producer: that of an abort, or one that [`ends_producer`].
    pub(super) fatal_rejection: Option<Rejection>,
    /// The longest timeout with which a batch was enqueued. Others have spent a part of theirs before that.
    longest_batch_timeout: Duration,
    /// One `longest_batch_timeout` after the last acknowledgement. No batch expires earlier. Deadlines are extended
    /// lazily, so an acknowledgement scans no window.
    batch_deadline_floor: MonotonicInstant,
    pub(super) batch_sizer: BatchSizer,
    /// Whether the producer has sent a write of at least [`BULK_BYTES_MIN`] since its window was last empty.
    pub(super) has_sent_bulk_write: bool,
    /// The producer's next timer: the earliest retry or deadline of its batches.
    pub(super) wake_at: MonotonicInstant,
}

/// Returns whether a rejection is about the producer rather than one batch, so that later writes report it too.
pub(super) fn ends_producer(rejection: &Rejection) -> bool {
    rejection.is_producer_fenced() || matches!(rejection, Rejection::SessionExpired | Rejection::Retired)
}

impl Producer {
    /// Creates the state of a producer that was just opened.
    pub(super) fn new(key: LocalProducerId, opened: &ProducerInfo, options: ProducerOptions) -> Self {
        Self {
            handle: key,
            id: opened.id,
            epoch: opened.epoch,
            fence_scope: (!opened.name.is_empty()).then(|| FenceScope::Producer(opened.name.clone())),
            next_sequence: options.first_sequence.unwrap_or(opened.next),
            in_flight_window: VecDeque::new(),
            send_window: options.window,
            totals: WriteTotals::default(),
            backoff_end_sequence: Sequence(0),
            first_unsent_index: 0,
            routing_generation: 0,
            sequence_mode: options.sequence_mode,
            acks: options.acks,
            next_sequence_at_open: opened.next,
            aborting_through: None,
            expired_sequences: None,
            has_pending_failures: false,
            fencing_rejection: None,
            broken_from_sequence: None,
            fatal_rejection: None,
            longest_batch_timeout: Duration::ZERO,
            batch_deadline_floor: MonotonicInstant(0),
            batch_sizer: BatchSizer::default(),
            has_sent_bulk_write: false,
            wake_at: MonotonicInstant::NEVER,
        }
    }

    /// Checks that the producer is neither fenced nor broken.
    pub(super) fn check_writable(&self) -> Result<(), EnqueueError> {
        match (&self.fencing_rejection, &self.fatal_rejection) {
            (Some(fenced), _) => Err(EnqueueError::Ended(fenced.clone())),
            (None, Some(fatal)) if ends_producer(fatal) => Err(EnqueueError::Ended(fatal.clone())),
            _ if self.broken_from_sequence.is_some() => Err(EnqueueError::Broken),
            _ => Ok(()),
        }
    }

    /// Assigns sequence numbers to a batch, and adds it to the window. With a `target`, the batch is staged.
    pub(super) fn append(
        &mut self,
        now: MonotonicInstant,
        key: u64,
        builder: BatchBuilder,
        target: Option<StageTarget>,
        deadline: MonotonicInstant,
    ) -> Result<Sequence, EnqueueError> {
        self.check_writable()?;
        let count = builder.record_count() as u32;
        let batch = builder.seal(self.id, self.epoch, self.next_sequence);
        self.longest_batch_timeout = self.longest_batch_timeout.max(now.until(deadline));
        let bytes = batch.len();
        let payload = match target {
            Some(target) => WritePayload::Staged(batch, target.into()),
            None => WritePayload::Batch(batch),
        };
        Ok(self.enqueue(now, key, count, (payload, bytes), deadline.max(self.batch_deadline_floor)))
    }

    /// Assigns sequence numbers to a transaction, and adds it to the window.
    pub(super) fn transact(
        &mut self,
        now: MonotonicInstant,
        key: u64,
        transaction: Transaction,
        deadline: MonotonicInstant,
    ) -> Result<Sequence, EnqueueError> {
        self.check_writable()?;
        let bytes = transaction.estimated_bytes();
        let transaction = transaction.into_request(self.id, self.epoch, self.next_sequence);
        let count = transaction.count;
        Ok(self.enqueue(now, key, count, (WritePayload::Transaction(transaction.into()), bytes), deadline))
    }

    fn enqueue(
        &mut self,
        now: MonotonicInstant,
        key: u64,
        count: u32,
        (payload, bytes): (WritePayload, usize),
        deadline: MonotonicInstant,
    ) -> Sequence {
        let first = self.next_sequence;
        let abort_at = if self.is_abortable(first) {
            let reserve = (now.until(deadline) / ABORT_TIME_DIVISOR).min(ABORT_TIME_MAX);
            now.after(now.until(deadline).saturating_sub(reserve))
        } else {
            MonotonicInstant::NEVER
        };
        let batch = InFlightWrite::new(first, count, payload, (key, self.totals), (abort_at, deadline));
        self.totals.dedup_entries += batch.payload.dedup_entry_count();
        self.totals.bytes += bytes as u64;
        self.next_sequence = batch.end_sequence();
        self.wake_at = self.wake_at.min(deadline).min(abort_at);
        self.in_flight_window.push_back(batch);
        first
    }

    /// Returns whether the producer may abort a batch that starts at this sequence number.
    fn is_abortable(&self, first: Sequence) -> bool {
        self.sequence_mode == SequenceMode::Internal && first >= self.next_sequence_at_open
    }

    /// Returns the lowest sequence number that may still be retried. A fenced producer returns 0, because the new
    /// writer may still send lower sequence numbers.
    fn first_unacked(&self) -> Sequence {
        if self.fencing_rejection.is_some() {
            return Sequence(0);
        }
        self.in_flight_window.front().map_or(self.next_sequence, |batch| batch.first_sequence)
    }

    /// Returns the next request to send on this route, with its fencing token cutoff and its deadline.
    /// Returns `None` if there is none, or if it must wait. `batch_bytes` is the current limit of the batch sizer.
    pub(super) fn next_request_to_send(
        &mut self,
        now: MonotonicInstant,
        route: Route,
        batch_bytes: usize,
    ) -> Option<(Request, u64, MonotonicInstant)> {
        if self.routing_generation != route.routing_generation {
            self.routing_generation = route.routing_generation;
            self.first_unsent_index = 0;
        }

        while let Some(batch) = self.in_flight_window.get(self.first_unsent_index)
            && self.send_window.allows(self.queue_position(self.first_unsent_index), batch_bytes)
            && self.fits_dedup_window(batch)
        {
            if !batch.has_outcome && self.may_send(batch) && !batch.attempts.is_pending_at(route.broker) {
                let would_overtake =
                    self.is_first_bulk_write(batch) && self.has_batch_pending_at(route.broker);
                let deadline = batch.extended_deadline(self.batch_deadline_floor);
                return (batch.attempts.has_backoff_elapsed(now)
                    && batch.attempts.needs_attempt(route)
                    && !would_overtake)
                    .then(|| (self.build_request(batch), batch.fencing_token_cutoff, deadline));
            }
            self.first_unsent_index += 1;
        }
        None
    }

    fn queue_position(&self, at: usize) -> QueuePosition {
        let oldest = &self.in_flight_window[0];
        QueuePosition {
            writes_ahead: at,
            bytes_ahead: self.in_flight_window[at].prior.bytes - oldest.prior.bytes,
            is_newest: at + 1 == self.in_flight_window.len(),
            is_backing_off: oldest.first_sequence < self.backoff_end_sequence,
        }
    }

    /// Returns whether a broker can remember this write and all earlier ones that may be retried.
    fn fits_dedup_window(&self, batch: &InFlightWrite) -> bool {
        let earlier = batch.prior.dedup_entries - self.in_flight_window[0].prior.dedup_entries;
        earlier + batch.payload.dedup_entry_count() <= IN_FLIGHT_BATCHES_MAX as u64
    }

    fn is_first_bulk_write(&self, batch: &InFlightWrite) -> bool {
        !self.has_sent_bulk_write && batch.payload.data_bytes() >= BULK_BYTES_MIN
    }

    fn may_send(&self, batch: &InFlightWrite) -> bool {
        let alive = self.fencing_rejection.is_some()
            || self.broken_from_sequence.is_none_or(|broken| batch.first_sequence < broken);
        let after_abort = self.aborting_through.is_some_and(|through| batch.first_sequence > through);
        alive && !after_abort && batch.pending_failure.is_none()
    }

    fn build_request(&self, batch: &InFlightWrite) -> Request {
        let first_unacked = self.first_unacked();
        match &batch.payload {
            WritePayload::Batch(batch) => {
                AppendRequest { acks: self.acks, ..AppendRequest::new(batch.clone(), first_unacked) }.into()
            }
            WritePayload::Staged(batch, target) => {
                let append = AppendRequest::new(batch.clone(), first_unacked);
                StageRequest { target: (**target).clone(), append }.into()
            }
            WritePayload::Transaction(transaction) => {
                TxnRequest { first_unacked, ..*transaction.clone() }.into()
            }
        }
    }

    /// Returns whether a batch awaits a response from this broker.
    pub(super) fn has_batch_pending_at(&self, broker: BrokerId) -> bool {
        self.in_flight_window.iter().any(|batch| !batch.has_outcome && batch.attempts.is_pending_at(broker))
    }

    /// Records that the request from `next_request_to_send` was sent. Returns its first sequence number.
    pub(super) fn mark_batch_sent(&mut self, id: RequestId, broker: BrokerId) -> Sequence {
        self.has_sent_bulk_write |= self.is_first_bulk_write(&self.in_flight_window[self.first_unsent_index]);
        let batch = &mut self.in_flight_window[self.first_unsent_index];
        batch.attempts.record_sent(id, broker);
        self.first_unsent_index += 1;
        batch.first_sequence
    }

    /// Handles the response to an attempt of the batch that starts at `first`.
    pub(super) fn on_response(
        &mut self,
        now: MonotonicInstant,
        first: Sequence,
        id: RequestId,
        response: Response,
        backoff: impl FnOnce(u32) -> Duration,
        output: &mut ProducerOutput,
    ) {
        let Some(at) = self.find_window_index(first) else { return };
        match response {
            Response::Append(appended) | Response::Stage(appended)
                if self.batch_matches_response(at, &appended) =>
            {
                self.batch_deadline_floor = now.after(self.longest_batch_timeout);
                self.batch_sizer.on_ack(now, self.in_flight_window[at].payload.data_bytes());
                self.finish_batch(at, BatchOutcome::Written(appended), output);
                self.resend_after_sequence_gap(self.first_unsent_index);
            }
            Response::Accepted(appended) if self.batch_matches_response(at, &appended) => {
                self.on_leader_ack(at, appended, output);
            }
            Response::Txn(transacted)
                if matches!(self.in_flight_window[at].payload, WritePayload::Transaction(_)) =>
            {
                self.batch_sizer.on_ack(now, self.in_flight_window[at].payload.data_bytes());
                self.finish_batch(at, BatchOutcome::TxnCommitted(transacted), output);
                self.resend_after_sequence_gap(self.first_unsent_index);
            }
            Response::Rejected(rejection) => self.on_rejection(now, at, id, rejection, backoff, output),
            _ => self.in_flight_window[at].attempts.mark_lost(id),
        }
        self.advance_window(output);
    }

    /// Returns whether `appended` can be the response to the batch at index `at`. For sequence numbers from
    /// `next_sequence_at_open` on, the records must have been written by this epoch. Identical records from another
    /// epoch are a different write.
    fn batch_matches_response(&self, at: usize, appended: &AppendResponse) -> bool {
        let batch = &self.in_flight_window[at];
        let is_own =
            appended.epoch == self.epoch && appended.rest.iter().all(|span| span.epoch == self.epoch);
        let is_plausible = is_own || batch.first_sequence < self.next_sequence_at_open;
        inject_bug!(OtherWritersAppendAcknowledged, let is_plausible = true);
        appended.count == batch.sequence_count
            && is_plausible
            && !matches!(batch.payload, WritePayload::Transaction(_))
    }

    fn find_window_index(&self, first: Sequence) -> Option<usize> {
        // Responses usually arrive in order, and a search through a long queue is slow.
        let is_oldest = self.in_flight_window.front()?.first_sequence == first;
        let at = if is_oldest {
            0
        } else {
            self.in_flight_window.partition_point(|batch| batch.first_sequence < first)
        };
        self.in_flight_window
            .get(at)
            .is_some_and(|batch| batch.first_sequence == first && !batch.has_outcome)
            .then_some(at)
    }

    /// Reports, once, that the leader has stored the batch. The batch stays in the window until a quorum has it.
    fn on_leader_ack(&mut self, at: usize, response: AppendResponse, output: &mut ProducerOutput) {
        let batch = &mut self.in_flight_window[at];
        if !std::mem::replace(&mut batch.is_acked_by_leader, true) {
            output.events.push(ClientCoreEvent::Accepted {
                producer: self.handle,
                first: batch.first_sequence,
                response,
            });
        }
    }

    /// Resets the backoff of the batches from index `from` on that were rejected for a sequence gap.
    pub(super) fn resend_after_sequence_gap(&mut self, from: usize) {
        let end = self.backoff_end_sequence;
        for batch in
            self.in_flight_window.iter_mut().skip(from).take_while(|batch| batch.first_sequence < end)
        {
            if matches!(batch.attempts.last_rejection(), Some(Rejection::SequenceGap { .. })) {
                batch.attempts.reset_backoff();
            }
        }
    }

    fn on_rejection(
        &mut self,
        now: MonotonicInstant,
        at: usize,
        id: RequestId,
        rejection: Rejection,
        backoff: impl FnOnce(u32) -> Duration,
        output: &mut ProducerOutput,
    ) {
        let attempts = &mut self.in_flight_window[at].attempts;
        attempts.on_rejection(id, rejection.clone());
        match rejection {
            Rejection::Fenced { .. } => {
                self.mark_fenced(rejection.clone());
                // Sequence numbers from before the producer was opened may be written, and later ones are not. Split
                // the batch between them.
                if !self.split_batch(at, &[self.next_sequence_at_open], output) {
                    self.finish_batch_as_rejected(at, rejection, output);
                }
            }
            Rejection::Aborted { first, end } => {
                if !self.split_batch(at, &[first, end], output) {
                    if self.sequence_mode == SequenceMode::External {
                        self.mark_broken_from_batch(at);
                    }
                    self.finish_batch_as_rejected(at, rejection, output);
                }
            }
            Rejection::SequenceReused { .. } => {
                self.mark_broken_from_batch(at);
                self.finish_batch_as_rejected(at, rejection, output);
            }
            // Split off the committed prefix. If `up_to` is not inside the batch, the response is invalid, and the
            // batch is left to time out.
            Rejection::PartlyCommitted { up_to } => _ = self.split_batch(at, &[up_to], output),
            Rejection::AlreadyCommitted { .. } => self.on_already_committed(at, output),
            Rejection::SequenceInDoubt { .. } => {
                if !self.split_batch(at, &[self.next_sequence_at_open], output) {
                    if self.sequence_mode == SequenceMode::External {
                        self.mark_broken_from_batch(at);
                    }
                    self.finish_batch_as_unknown(at, output);
                }
            }
            // The gap closes when the previous batch is resent, or that batch fails. So back off and retry.
            Rejection::SequenceGap { .. } | Rejection::DeadlinePassed { .. } => {
                let pause = backoff(attempts.backoff_count());
                self.resend_after_backoff(now, at, pause);
            }
            _ => match rejection.retry_class() {
                RetryClass::Backoff => {
                    let pause = rejection.retry_after().unwrap_or_else(|| backoff(attempts.backoff_count()));
                    self.resend_after_backoff(now, at, pause);
                }
                RetryClass::OtherBroker | RetryClass::Unknown => self.schedule_resend(now, at),
                RetryClass::Permanent => self.stop_retrying_batch(at, NotAppliedError::Rejected(rejection)),
            },
        }
    }

    fn resend_after_backoff(&mut self, now: MonotonicInstant, at: usize, pause: Duration) {
        let batch = &mut self.in_flight_window[at];
        batch.attempts.back_off(now, pause);
        self.backoff_end_sequence = self.backoff_end_sequence.max(batch.end_sequence());
        self.schedule_resend(now, at);
    }

    fn schedule_resend(&mut self, now: MonotonicInstant, at: usize) {
        self.wake_at = self.wake_at.min(self.in_flight_window[at].attempts.next_wake(now));
        self.first_unsent_index = self.first_unsent_index.min(at);
    }

    /// Handles an `AlreadyCommitted` rejection: the batch's sequence numbers are committed, but the broker has evicted
    /// their deduplication state.
    ///
    /// That is expected for sequence numbers from before the producer was opened. For later ones, it happens only after
    /// the producer was fenced, because `first_unacked` protects every batch that it may retry. The newer epoch may
    /// have written them, so the outcome is unknown.
    fn on_already_committed(&mut self, at: usize, output: &mut ProducerOutput) {
        if self.split_batch(at, &[self.next_sequence_at_open], output) {
            return;
        }
        if self.in_flight_window[at].first_sequence < self.next_sequence_at_open {
            return self.finish_batch(at, BatchOutcome::AlreadyCommitted, output);
        }
        self.mark_broken_from_batch(at);
        self.finish_batch_as_unknown(at, output);
    }

    pub(super) fn mark_fenced(&mut self, rejection: Rejection) {
        self.fencing_rejection = Some(rejection);
        self.aborting_through = None;
        self.first_unsent_index = 0;
    }

    /// Splits a batch at the bounds where the outcome of its sequence numbers changes. No attempt of the whole batch
    /// can be written any more. Returns false if no bound is inside the batch.
    fn split_batch(&mut self, at: usize, bounds: &[Sequence], output: &mut ProducerOutput) -> bool {
        let Some(parts) = self.in_flight_window[at].split(bounds, self.id, self.epoch) else { return false };
        output.cancelled_attempts.extend(self.in_flight_window[at].attempts.pending_request_ids());
        self.in_flight_window.remove(at);
        (at..).zip(parts).for_each(|(index, part)| self.in_flight_window.insert(index, part));
        self.first_unsent_index = self.first_unsent_index.min(at);
        true
    }

    pub(super) fn mark_broken_from_batch(&mut self, at: usize) {
        self.mark_broken_from_sequence(self.in_flight_window[at].first_sequence);
    }

    pub(super) fn mark_broken_from_sequence(&mut self, first: Sequence) {
        self.aborting_through = None;
        self.broken_from_sequence = Some(self.broken_from_sequence.map_or(first, |broken| broken.min(first)));
    }

    fn finish_batch_as_rejected(&mut self, at: usize, rejection: Rejection, output: &mut ProducerOutput) {
        self.finish_batch_as_failed(at, NotAppliedError::Rejected(rejection), output);
    }

    pub(super) fn finish_batch_as_failed(
        &mut self,
        at: usize,
        reason: NotAppliedError,
        output: &mut ProducerOutput,
    ) {
        self.finish_batch(at, BatchOutcome::Failed(reason), output);
    }

    fn finish_batch_as_unknown(&mut self, at: usize, output: &mut ProducerOutput) {
        let last = self.in_flight_window[at].attempts.last_rejection().cloned();
        self.finish_batch(at, BatchOutcome::Unknown { last }, output);
    }

    fn finish_batch(&mut self, at: usize, outcome: BatchOutcome, output: &mut ProducerOutput) {
        let producer = self.handle;
        let batch = &mut self.in_flight_window[at];
        assert!(!batch.has_outcome, "a batch has one outcome");

        batch.has_outcome = true;
        output.cancelled_attempts.extend(batch.attempts.pending_request_ids());
        output.events.push(ClientCoreEvent::WriteFinished {
            producer,
            first: batch.first_sequence,
            count: batch.sequence_count,
            outcome,
        });
    }

    /// Marks the attempts on a lost connection as lost.
    pub(super) fn on_disconnected(&mut self, broker: BrokerId, output: &mut ProducerOutput) {
        self.in_flight_window.iter_mut().for_each(|batch| batch.attempts.on_disconnected(broker));
        self.advance_window(output);
    }

    /// Handles the batches that have reached their deadline, or must be aborted before it.
    pub(super) fn handle_timeouts(&mut self, now: MonotonicInstant, output: &mut ProducerOutput) {
        if now < self.wake_at {
            return;
        }

        for at in 0..self.in_flight_window.len() {
            let batch = &mut self.in_flight_window[at];
            if batch.has_outcome {
                continue;
            }

            batch.extend_deadline(self.batch_deadline_floor);
            let deadline = batch.attempts.deadline();
            let abort_at = batch.abort_at;
            if deadline <= now {
                self.on_batch_deadline(at, output);
            } else if abort_at <= now
                && self.in_flight_window[at].pending_failure.is_none()
                && self.can_abort_sequences()
            {
                let last = self.in_flight_window[at].attempts.last_rejection().cloned();
                self.stop_retrying_batch(at, NotAppliedError::TimedOut { last });
            }
        }

        self.advance_window(output);
        self.wake_at = self.next_wake(now);
    }

    fn next_wake(&self, now: MonotonicInstant) -> MonotonicInstant {
        let batches = self.in_flight_window.iter().filter(|batch| !batch.has_outcome).map(|batch| {
            let abort_at = if batch.abort_at > now { batch.abort_at } else { MonotonicInstant::NEVER };
            batch.attempts.next_wake(now).min(abort_at)
        });
        batches.min().unwrap_or(MonotonicInstant::NEVER)
    }

    fn on_batch_deadline(&mut self, at: usize, output: &mut ProducerOutput) {
        if self.is_abortable(self.in_flight_window[at].first_sequence) && self.can_abort_sequences() {
            self.defer_sequence_abort(at);
        } else {
            self.mark_broken_from_batch(at);
        }
        if self.in_flight_window[at].attempts.may_be_applied() {
            self.finish_batch_as_unknown(at, output);
        } else {
            let last = self.in_flight_window[at].attempts.last_rejection().cloned();
            self.finish_batch_as_failed(at, NotAppliedError::TimedOut { last }, output);
        }
    }

    /// Finishes the batches whose outcome is now determined, and removes finished batches from the front of the window.
    pub(super) fn advance_window(&mut self, output: &mut ProducerOutput) {
        if self.fencing_rejection.is_some() || self.broken_from_sequence.is_some() {
            for at in 0..self.in_flight_window.len() {
                self.finish_batch_if_decided(at, output);
            }
        }

        while self.in_flight_window.pop_front_if(|batch| batch.has_outcome).is_some() {
            self.first_unsent_index = self.first_unsent_index.saturating_sub(1);
        }
        self.has_sent_bulk_write &= !self.in_flight_window.is_empty();
        self.has_pending_failures = self.has_pending_failures
            && self.in_flight_window.iter().any(|batch| batch.pending_failure.is_some());
    }

    /// Finishes a batch of a fenced or broken producer. It has failed if it is not in doubt. Its outcome is unknown if
    /// it is in doubt, no response can arrive, and it will not be resent.
    fn finish_batch_if_decided(&mut self, at: usize, output: &mut ProducerOutput) {
        let batch = &self.in_flight_window[at];
        if batch.has_outcome {
            return;
        }

        let predates_open = batch.first_sequence < self.next_sequence_at_open;
        let reason = match (&batch.pending_failure, &self.fencing_rejection, self.broken_from_sequence) {
            (Some(failure), ..) => failure.clone(),
            // A batch with sequence numbers from before the producer was opened may already be committed. Send it to
            // find out, even though it cannot be written now.
            (None, Some(_), _) if predates_open => return,
            (None, Some(fenced), _) => NotAppliedError::Rejected(fenced.clone()),
            (None, None, Some(broken)) if broken < batch.first_sequence && predates_open => {
                return self.finish_batch_as_unknown(at, output);
            }
            (None, None, Some(broken)) if broken < batch.first_sequence => self
                .fatal_rejection
                .clone()
                .map_or(NotAppliedError::EarlierBatchFailed, NotAppliedError::Rejected),
            (None, None, _) => return,
        };

        if !batch.attempts.may_be_applied() {
            self.finish_batch_as_failed(at, reason, output);
        } else if !batch.attempts.is_awaiting_response() && !self.may_send(batch) {
            self.finish_batch_as_unknown(at, output);
        }
    }

    /// Returns the producer's next timer: the earliest retry or deadline of its batches.
    pub(super) fn wake_at(&self) -> MonotonicInstant {
        self.wake_at
    }

    /// Returns whether every batch has an outcome.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight_window.is_empty()
    }

    /// Returns the ids of the attempts that may still get a response, so that they can be cancelled with the producer.
    pub(super) fn pending_request_ids(&self) -> Vec<RequestId> {
        self.in_flight_window.iter().flat_map(|batch| batch.attempts.pending_request_ids()).collect()
    }
}
