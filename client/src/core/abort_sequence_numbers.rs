//! Aborts sequence numbers, so that a reported failure is definite.
//!
//! A rejection applies to one attempt, and another attempt of the same batch may still be in flight. If the application
//! saw a failure and resent the records with new sequence numbers, the old attempt could still arrive and duplicate
//! them. So a producer *aborts* the sequence numbers of a batch before it reports a failure. One log entry moves the
//! producer's next sequence number past them. From then on no attempt of the batch can be written, and later batches
//! can.
//!
//! ```text
//!   permanently rejected, or close to its deadline
//!        │
//!        ▼                ┌─► Aborted       the batch has definitely failed
//!   Resolve(abort) ───────┼─► Committed     the batch was written after all
//!                         └─► no response   unknown outcome; aborted before the next batch
//! ```
//!
//! In an outage, a batch reaches its deadline before the abort succeeds. The producer reports the outcome as far as it
//! is known, and repeats the abort when it has another batch to write. It therefore survives an outage of any length.
//!
//! The library never aborts a sequence number that has an external meaning, such as a line number of a file. If such a
//! write times out, its outcome is *unknown*, and the next client that opens the producer can resolve it.

use super::{
    MonotonicInstant, NotAppliedError,
    in_flight_batch::InFlightWrite,
    pending_call::CallOutcome,
    producer::{Producer, ProducerOutput, ends_producer},
};
use crate::protocol::{
    Rejection, Request, ResolveRequest, Response, Sequence, SequenceOutcome, limits::ABORT_SEQUENCES_MAX,
};

impl Producer {
    /// Stops retrying a batch. Its sequence numbers are aborted, if that is allowed, before the failure is reported.
    pub(super) fn stop_retrying_batch(&mut self, at: usize, reason: NotAppliedError) {
        if self.in_flight_window[at].abort_at == MonotonicInstant::NEVER {
            self.mark_broken_from_batch(at);
            if let NotAppliedError::Rejected(rejection) = &reason
                && ends_producer(rejection)
            {
                self.fatal_rejection = Some(rejection.clone());
            }
        }
        self.in_flight_window[at].pending_failure = Some(reason);
        self.has_pending_failures = true;
    }

    /// Remembers the sequence numbers of a batch that has reached its deadline, so that they are aborted later.
    pub(super) fn defer_sequence_abort(&mut self, at: usize) {
        let expired = self
            .expired_sequences
            .get_or_insert(self.in_flight_window[0].first_sequence..self.in_flight_window[at].end_sequence());
        expired.end = expired.end.max(self.in_flight_window[at].end_sequence());
    }

    /// Returns whether the producer can abort sequence numbers: it is neither fenced nor broken.
    pub(super) fn can_abort_sequences(&self) -> bool {
        self.fencing_rejection.is_none() && self.broken_from_sequence.is_none()
    }

    /// Returns the next abort request to send, if any, and its deadline.
    pub(super) fn next_abort_request(&mut self) -> Option<(Request, MonotonicInstant)> {
        if self.aborting_through.is_some() || !self.can_abort_sequences() {
            return None;
        }
        let (through, deadline) =
            self.next_expired_sequence_to_abort().or_else(|| self.next_batch_to_abort())?;
        self.aborting_through = Some(through);
        let abort = ResolveRequest { producer: self.id, epoch: self.epoch, sequence: through, abort: true };
        Some((abort.into(), deadline))
    }

    /// Returns the last expired sequence number that one request can abort, and the deadline of the batch that waits
    /// for it.
    fn next_expired_sequence_to_abort(&self) -> Option<(Sequence, MonotonicInstant)> {
        let expired = self.expired_sequences.as_ref()?;
        let waiting = self.in_flight_window.iter().find(|batch| !batch.has_outcome)?;
        let end = expired.end.min(expired.start.plus(ABORT_SEQUENCES_MAX));
        Some((Sequence(end.0 - 1), waiting.attempts.deadline()))
    }

    /// Returns the last sequence number and the deadline of the oldest batch to abort. A rejected batch waits for the
    /// batches before it, which may still be written.
    fn next_batch_to_abort(&self) -> Option<(Sequence, MonotonicInstant)> {
        if !self.has_pending_failures {
            return None;
        }

        let mut waiting = self.in_flight_window.iter().filter(|batch| !batch.has_outcome);
        let is_first = |batch: &InFlightWrite| {
            self.in_flight_window.iter().find(|b| !b.has_outcome).map(|b| b.first_sequence)
                == Some(batch.first_sequence)
        };
        let failing = waiting.find(|batch| match &batch.pending_failure {
            Some(NotAppliedError::TimedOut { .. }) => true,
            Some(_) => is_first(batch),
            None => false,
        })?;
        Some((Sequence(failing.end_sequence().0 - 1), failing.attempts.deadline()))
    }

    /// Handles the outcome of an abort request.
    pub(super) fn on_abort_finished(&mut self, outcome: CallOutcome, output: &mut ProducerOutput) {
        // `aborting_through` is `None` if the producer was fenced or broken in the meantime.
        let Some(through) = self.aborting_through.take() else { return };
        match outcome {
            CallOutcome::Success(Response::Resolve(resolved)) => {
                self.on_abort_response(through, resolved, output);
            }
            CallOutcome::Rejected(rejection @ Rejection::Fenced { .. }) => {
                // Resend the failing batches to learn their outcomes. No attempt of them can be written from now on.
                self.in_flight_window.iter_mut().for_each(|batch| batch.pending_failure = None);
                self.mark_fenced(rejection);
            }
            // The abort had the deadline of a batch, which ends now too. The next batch repeats the abort.
            CallOutcome::TimedOut => {}
            CallOutcome::Rejected(rejection) => {
                self.fatal_rejection = Some(rejection);
                self.mark_broken_from_sequence(through);
            }
            CallOutcome::Success(_) => self.mark_broken_from_sequence(through),
        }
        self.advance_window(output);
    }

    /// Handles the response to an abort. It reports the outcome of `through`, the last sequence number of the batch,
    /// which is also the outcome of the whole batch.
    fn on_abort_response(
        &mut self,
        through: Sequence,
        resolved: SequenceOutcome,
        output: &mut ProducerOutput,
    ) {
        self.first_unsent_index = 0;
        self.resend_after_sequence_gap(0);
        let left =
            self.expired_sequences.take().map(|expired| expired.start.max(through.plus(1))..expired.end);
        self.expired_sequences = left.filter(|left| !left.is_empty());

        let Some(at) = self
            .in_flight_window
            .iter()
            .position(|batch| !batch.has_outcome && batch.end_sequence().0 == through.0 + 1)
        else {
            return;
        };

        match (resolved, self.in_flight_window[at].pending_failure.take()) {
            (SequenceOutcome::Aborted, Some(reason)) => self.finish_batch_as_failed(at, reason, output),
            // The sequence numbers are used, by this batch or by a newer writer. Only the digest can tell, so
            // resend the batch and let the broker compare it.
            _ => {
                self.in_flight_window[at].abort_at = MonotonicInstant::NEVER;
                self.in_flight_window[at].attempts.reset_backoff();
            }
        }
    }
}
