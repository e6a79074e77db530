//! Handles the events that a simulated client gets from the client library, and records them in the history.

use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::{
    BatchOutcome, ClientCoreEvent, DeliveredBatch, LocalProducerId, NotAppliedError, OpenProducerFailure,
};
use sequor_protocol::{AppendResponse, Rejection, Response, Sequence};

use super::{
    BUSY_PAUSE_US, SimClient, WriterState,
    history_recorder::{HistoryRecorder, offset_ranges},
    record_content,
};
use crate::{
    checks::invariants::InvariantViolation,
    consistency_check::{HistoryEvent, anonymous_producer_name},
};

impl SimClient {
    /// Handles one event from the client library.
    pub(in super::super) fn handle_event(
        &mut self,
        now: MonotonicTime,
        event: ClientCoreEvent,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        if self.size_limit_probe.as_mut().is_some_and(|limits| limits.try_handle_event(&event)) {
            return Ok(());
        }
        let Some(event) = self.handle_staging_event(now, event, recorder)? else { return Ok(()) };
        let Some(event) = self.handle_topic_event(now, event, recorder)? else { return Ok(()) };
        let Some(event) = self.handle_kv_event(now, event, recorder)? else { return Ok(()) };

        match event {
            ClientCoreEvent::Opened { producer, state } => {
                let key = producer;
                let id = state.id;
                let epoch = state.epoch;
                let (from, query_id) = match self.writer {
                    WriterState::Opening { from, query_id, .. } => (from, query_id),
                    _ => (None, None),
                };
                let next = from.unwrap_or(state.next);
                if let Some(id) = query_id {
                    recorder.record(&HistoryEvent::NextSequence { id, next: state.next.0 })?;
                }
                if self.is_anonymous {
                    self.name = anonymous_producer_name(id);
                }
                self.writer = WriterState::Open { key, id, epoch, next, in_flight: 0, next_batch_at: now };
            }
            ClientCoreEvent::OpenFailed { reason, .. } => {
                self.reopen_producer(now);
                if let OpenProducerFailure::Rejected(rejection @ Rejection::Retired) = &reason {
                    self.handle_producer_failure(now, Some(rejection));
                }
            }
            ClientCoreEvent::WriteFinished { producer, first, count, outcome } => {
                let id = self.in_flight_batches.take_attempt_id(producer, first, count, recorder)?;
                self.decrease_in_flight_records(now, count);
                self.record_batch_outcome(now, (producer, first, count), outcome, id, recorder)?;
            }
            ClientCoreEvent::CallSucceeded { call, response: Response::Retire(_) | Response::Revoke(()) } => {
                let name = self.retiring_producers.remove(&call).unwrap_or_default();
                if name == self.name {
                    self.switch_producer_name(now);
                }
            }
            ClientCoreEvent::Records { batches, names, next, .. } => {
                recorder.topic_checker.check_read_and_advance(&mut self.log_reader, &batches, next)?;
                self.producer_names.extend(names);
                for stored in batches {
                    self.record_read(&stored, recorder)?;
                }
            }
            ClientCoreEvent::SubscriptionEnded { reason, .. } => {
                recorder.topic_checker.check_failure_and_resume(&mut self.log_reader, &reason)?;
                let from = self.log_reader.next_offset;
                self.subscription =
                    self.core.subscribe_filtered(self.local_time(now), from, self.log_reader.filter());
            }
            ClientCoreEvent::HandshakeFailed { reason, .. } => {
                return Err(InvariantViolation(format!("{} rejects a broker's hello: {reason}", self.name)));
            }
            // Ignore `acks=leader` acknowledgements: an entry that only the leader has is not guaranteed to commit.
            ClientCoreEvent::Accepted { .. } => {}
            ClientCoreEvent::Changes { .. } => unreachable!("the key-value workload handles watch events"),
            ClientCoreEvent::CallSucceeded { .. }
            | ClientCoreEvent::CallUnknown { .. }
            | ClientCoreEvent::CallFailed { .. } => {
                self.queries.handle_event(&event, recorder)?;
            }
            ClientCoreEvent::Connected { .. } => {}
        }
        Ok(())
    }

    /// Records the outcome of a batch, or of a part of a batch. `id` identifies the attempt in the history.
    fn record_batch_outcome(
        &mut self,
        now: MonotonicTime,
        (producer, first, count): (LocalProducerId, Sequence, u32),
        outcome: BatchOutcome,
        id: u64,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        match outcome {
            BatchOutcome::Written(AppendResponse {
                first: offset, topic_offset, duplicate, rest, ..
            }) => {
                recorder.topic_checker.record_acked_offsets(offset, topic_offset);
                rest.iter().for_each(|span| {
                    recorder.topic_checker.record_acked_offsets(span.offset, span.topic_offset);
                });
                recorder.record(&HistoryEvent::Written {
                    id,
                    ranges: offset_ranges(count, offset, &rest),
                    duplicate,
                })?;
                self.written_end_sequence = self.written_end_sequence.max(first.plus(count.into()));

                let is_new =
                    |started: (LocalProducerId, Sequence)| started.0 == producer && started.1 <= first;
                self.has_written_after_faults |=
                    !duplicate && self.last_batch_after_faults.is_some_and(is_new);
            }
            BatchOutcome::AlreadyCommitted => recorder.record(&HistoryEvent::AlreadyWritten { id })?,
            BatchOutcome::Failed(reason) => {
                recorder.record(&HistoryEvent::Rejected { id, reason: format!("{reason:?}") })?;
                let rejection =
                    if let NotAppliedError::Rejected(rejection) = &reason { Some(rejection) } else { None };
                if let Some(rejection) = rejection.filter(|_| self.is_current_producer(producer)) {
                    recorder.record_aborted_sequences(&self.name, (first, count), rejection)?;
                }
                self.handle_producer_failure(now, rejection);
            }
            BatchOutcome::Unknown { last } => {
                recorder.record(&HistoryEvent::Unknown { id, reason: format!("{last:?}") })?;
                self.handle_producer_failure(now, last.as_ref());
            }
            BatchOutcome::TxnCommitted(_) => unreachable!("the key-value workload handles transactions"),
        }
        Ok(())
    }

    /// Returns whether this is the client's current producer, not an abandoned one.
    fn is_current_producer(&self, producer: LocalProducerId) -> bool {
        matches!(self.writer, WriterState::Open { key, .. } if key == producer)
    }

    fn decrease_in_flight_records(&mut self, now: MonotonicTime, count: u32) {
        if let WriterState::Open { in_flight, next_batch_at: until, .. } = &mut self.writer {
            *in_flight = in_flight.saturating_sub(count.into());
            if !self.is_idle {
                *until = (*until).min(now + BUSY_PAUSE_US.1);
            }
        }
    }

    fn record_read(
        &mut self,
        stored: &DeliveredBatch,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let DeliveredBatch { first_offset, batch, records_to_skip, .. } = stored;
        let session = anonymous_producer_name(batch.producer());
        let name = self.producer_names.get(&batch.producer()).unwrap_or(&session);
        let summary =
            record_content::validate_and_summarize_batch(name, *first_offset, batch, *records_to_skip)?;
        // A reader in a history has no gaps. The topic checker has verified that this one may skip the records.
        if summary.offset > self.recorded_read_end.0 {
            self.reader_id += 1;
            recorder.record(&HistoryEvent::Subscribed { reader: self.reader_id, from: summary.offset })?;
        }
        self.recorded_read_end = first_offset.plus(batch.record_count().into());
        recorder.record(&HistoryEvent::Read { reader: self.reader_id, batch: summary })
    }

    /// Handles a failed batch or a failure to open the producer. The client keeps using the producer as long as it is
    /// open.
    fn handle_producer_failure(&mut self, now: MonotonicTime, rejection: Option<&Rejection>) {
        match rejection {
            Some(Rejection::Fenced { .. }) if self.is_producer_taken_over => {
                self.writer = WriterState::Retired;
            }
            Some(Rejection::Fenced { .. } | Rejection::SessionExpired) => self.reopen_producer(now),
            Some(Rejection::Retired) => self.switch_producer_name(now),
            _ => {}
        }
    }
}
