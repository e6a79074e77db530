//! Tracks a producer's pending writes, and delivers each outcome to the caller that waits for it.
//!
//! Normally a batch has one outcome, which all of its callers receive. The exception is a resent batch, whose first
//! sequence numbers are already written: it may have to be split at the boundaries of the earlier batches
//! ([`crate::core::ClientCoreEvent::WriteFinished`]), and each part then has its own outcome. The caller of a
//! single record receives the outcome of the part with that record. The caller of a whole batch receives its result
//! once all parts have an outcome.

use std::{cmp::Ordering, collections::VecDeque, mem, sync::Arc};

use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::{
    core::{BatchOutcome, EnqueueError, NotAppliedError},
    error::AppendError,
    network::connection_error::BrokerConnectionError,
    protocol::{Sequence, TransactionResult},
    records::{
        append_result::{AppendAck, LostRecordRange},
        write_failures::WriteFailures,
    },
};

/// Maximum number of [`LostRecordRange`]s that are kept until the application retrieves them.
const LOST_RANGES_MAX: usize = 65_536;

pub(crate) type CallerResult = Result<AppendAck, AppendError>;

/// The permits that a record or batch holds against the producer's in-flight limits until its outcome is known.
#[derive(Debug)]
#[allow(dead_code, reason = "held, not read")]
pub(crate) struct InFlightPermits {
    pub(crate) bytes: OwnedSemaphorePermit,
    pub(crate) batch: Option<OwnedSemaphorePermit>,
}

/// The channel on which a caller receives its result.
#[derive(Debug)]
pub(crate) enum ResultSender {
    /// Sends the outcome of a record or a batch.
    Append(oneshot::Sender<CallerResult>),
    /// Sends the outcome of a transaction.
    Transaction(oneshot::Sender<Result<TransactionResult, AppendError>>),
}

/// A pending write: a submitted record, batch or transaction whose caller waits for the outcome.
#[derive(Debug)]
pub(crate) struct WriteWaiter {
    /// `None` once the caller has been notified.
    sender: Option<ResultSender>,
    #[allow(dead_code, reason = "held, not read")]
    permits: InFlightPermits,
    /// Number of writes that the producer had submitted before this one.
    write_index: u64,
    /// The first sequence number. `u64::MAX` until one is assigned, so that this waiter sorts last.
    first_sequence: Sequence,
    /// Number of sequence numbers.
    sequence_count: u32,
    /// The sub-ranges of this write that already have an outcome, while others are pending.
    partial_outcomes: Vec<SequenceRangeOutcome>,
}

/// A range of sequence numbers with its outcome.
#[derive(Debug)]
struct SequenceRangeOutcome {
    first_sequence: Sequence,
    sequence_count: u32,
    outcome: CallerResult,
}

impl WriteWaiter {
    pub(crate) fn new(sender: ResultSender, permits: InFlightPermits) -> Self {
        Self {
            sender: Some(sender),
            permits,
            write_index: 0,
            first_sequence: Sequence(u64::MAX),
            sequence_count: 0,
            partial_outcomes: Vec::new(),
        }
    }

    /// Sends the outcome to the caller. Returns `false` if the caller was already notified or has dropped its receiver.
    fn notify(&mut self, outcome: CallerResult) -> bool {
        match self.sender.take() {
            Some(ResultSender::Append(to)) => to.send(outcome).is_ok(),
            Some(ResultSender::Transaction(to)) => {
                to.send(Err(outcome.err().unwrap_or(AppendError::Broken))).is_ok()
            }
            None => false,
        }
    }
}

impl SequenceRangeOutcome {
    /// Returns whether the part's records are in the log.
    fn is_written(&self) -> bool {
        matches!(self.outcome, Ok(_) | Err(AppendError::AlreadyCommitted { .. }))
    }

    fn last_sequence(&self) -> Sequence {
        last_sequence_of(self.first_sequence, self.sequence_count)
    }

    /// Returns the part as a lost range if its records were not written or their outcome is unknown.
    fn to_lost_range(&self) -> Option<LostRecordRange> {
        let error = self.outcome.as_ref().err().filter(|_| !self.is_written())?;
        Some(LostRecordRange { first: self.first_sequence, last: self.last_sequence(), error: error.clone() })
    }
}

/// The callers that wait for an outcome, in submission order, which is also sequence number order.
#[derive(Debug, Default)]
pub(crate) struct WriteWaiters {
    waiters: VecDeque<WriteWaiter>,
    /// Number of writes that were submitted so far.
    submitted_write_count: u64,
    pub(crate) failures: WriteFailures,
    /// Failures that no caller received.
    lost_ranges: Vec<LostRecordRange>,
}

impl WriteWaiters {
    pub(crate) fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Returns the number of pending writes that are not transactions.
    pub(crate) fn pending_append_count(&self) -> usize {
        self.waiters
            .iter()
            .filter(|waiter| !matches!(waiter.sender, Some(ResultSender::Transaction(_))))
            .count()
    }

    /// Adds a caller that has no sequence numbers yet.
    pub(crate) fn push(&mut self, caller: WriteWaiter) {
        self.waiters.push_back(WriteWaiter { write_index: self.submitted_write_count, ..caller });
        self.submitted_write_count += 1;
    }

    /// Returns the number of writes that were submitted so far.
    pub(crate) fn submitted_write_count(&self) -> u64 {
        self.submitted_write_count
    }

    /// Returns the number of writes, from the first one on, that all have an outcome.
    pub(crate) fn completed_prefix_len(&self) -> u64 {
        self.waiters.front().map_or(self.submitted_write_count, |oldest| oldest.write_index)
    }

    /// Fails a write that was not added.
    pub(crate) fn fail_before_enqueue(&mut self, caller: WriteWaiter, error: &AppendError) {
        self.fail_waiter(WriteWaiter { write_index: self.submitted_write_count, ..caller }, error);
        self.submitted_write_count += 1;
    }

    /// Sends an error to a caller, and keeps it for the next flush. Returns whether the caller has received it.
    fn fail_waiter(&mut self, mut caller: WriteWaiter, error: &AppendError) -> bool {
        // The caller of a transaction always awaits it, unless it has cancelled the call.
        let is_append = !matches!(caller.sender, Some(ResultSender::Transaction(_)));
        let is_received = caller.notify(Err(error.clone()));
        self.failures.record_for_flushes(caller.write_index, error);
        if is_append && (!is_received || self.failures.is_closing) {
            self.failures.record_unreported(caller.write_index, error);
        }
        is_received
    }

    /// Assigns `count` sequence numbers to each of the last `callers` callers. If the client core rejected the
    /// submission, fails these callers instead.
    pub(crate) fn assign_sequences(
        &mut self,
        callers: usize,
        count: u32,
        submitted: Result<Sequence, EnqueueError>,
    ) {
        let last = self.waiters.len() - callers..;
        match submitted {
            Ok(first) => {
                for (index, caller) in (0..).zip(self.waiters.range_mut(last)) {
                    caller.first_sequence = first.plus(index * u64::from(count));
                    caller.sequence_count = count;
                }
            }
            Err(rejected) => {
                let error = AppendError::from(rejected);
                self.waiters
                    .split_off(last.start)
                    .into_iter()
                    .for_each(|caller| _ = self.fail_waiter(caller, &error));
            }
        }
    }

    /// Returns the index of the waiter whose write contains this sequence number.
    fn find_waiter_index(&self, sequence: Sequence) -> usize {
        // Outcomes usually arrive in order, and a search through a long queue is slow.
        if self.waiters.front().is_some_and(|oldest| oldest.first_sequence == sequence) {
            return 0;
        }
        self.waiters
            .partition_point(|caller| caller.first_sequence.plus(caller.sequence_count.into()) <= sequence)
    }

    /// Sends a provisional acknowledgement to the callers of a batch that only the leader has stored. The batch stays
    /// in flight until a quorum has it.
    pub(crate) fn handle_leader_ack(&mut self, ack: &AppendAck) {
        let at = self.find_waiter_index(ack.first_sequence);
        let Some(caller) = self.waiters.get_mut(at) else { return };
        match ack.records.cmp(&caller.sequence_count) {
            Ordering::Less => {} // the caller waits for the other parts, too
            Ordering::Equal => _ = caller.notify(Ok(ack.clone())),
            Ordering::Greater => {
                let callers = self.waiters.range_mut(at..);
                callers.zip(ack.per_record()).for_each(|(caller, ack)| _ = caller.notify(Ok(ack)));
            }
        }
    }

    /// Completes the caller of an applied transaction.
    fn complete_transaction(&mut self, first: Sequence, transacted: TransactionResult) {
        let caller = self.waiters.remove(self.find_waiter_index(first));
        if let Some(ResultSender::Transaction(to)) = caller.and_then(|caller| caller.sender) {
            // The caller may have stopped waiting.
            let _gone = to.send(Ok(transacted));
        }
    }

    /// Handles the final outcome of a batch, a part of a batch or a transaction. `connection_error` returns the last
    /// connection error.
    pub(crate) fn handle_outcome(
        &mut self,
        first: Sequence,
        sequence_count: u32,
        batch_outcome: BatchOutcome,
        connection_error: impl FnOnce() -> Option<Arc<BrokerConnectionError>>,
    ) {
        let outcome = match batch_outcome {
            BatchOutcome::Written(response) => Ok(AppendAck::from_response(first, response)),
            BatchOutcome::TxnCommitted(transacted) => return self.complete_transaction(first, transacted),
            BatchOutcome::AlreadyCommitted => {
                Err(AppendError::AlreadyCommitted { first, last: last_sequence_of(first, sequence_count) })
            }
            BatchOutcome::Failed(NotAppliedError::TimedOut { last }) => {
                Err(AppendError::TimedOut { last, source: connection_error() })
            }
            BatchOutcome::Failed(NotAppliedError::Rejected(rejection)) => {
                Err(AppendError::from_rejection(rejection))
            }
            BatchOutcome::Failed(NotAppliedError::EarlierBatchFailed) => Err(AppendError::Broken),
            BatchOutcome::Failed(NotAppliedError::NoSuchBroker { .. }) => {
                unreachable!("a write names no broker")
            }
            BatchOutcome::Unknown { last } => Err(AppendError::Unknown { last, source: connection_error() }),
        };

        let at = self.find_waiter_index(first);
        let Some(caller) = self.waiters.get(at) else { return };
        match outcome {
            outcome if sequence_count <= caller.sequence_count => {
                self.record_partial_outcome(
                    at,
                    SequenceRangeOutcome { first_sequence: first, sequence_count, outcome },
                );
            }
            // Each record has its own caller.
            Ok(ack) => ack.per_record().for_each(|ack| {
                self.record_partial_outcome(
                    at,
                    SequenceRangeOutcome {
                        first_sequence: ack.first_sequence,
                        sequence_count: 1,
                        outcome: Ok(ack),
                    },
                );
            }),
            Err(error) => (first.0..).take(sequence_count as usize).for_each(|sequence| {
                self.record_partial_outcome(
                    at,
                    SequenceRangeOutcome {
                        first_sequence: Sequence(sequence),
                        sequence_count: 1,
                        outcome: Err(error.clone()),
                    },
                );
            }),
        }
    }

    /// Records the outcome of all or part of a caller's submission.
    fn record_partial_outcome(&mut self, at: usize, part: SequenceRangeOutcome) {
        let caller = &mut self.waiters[at];
        if part.sequence_count == caller.sequence_count {
            return self.complete_waiter(at, &[part]);
        }

        caller.partial_outcomes.push(part);
        if caller.partial_outcomes.iter().map(|part| part.sequence_count).sum::<u32>()
            == caller.sequence_count
        {
            let mut parts = mem::take(&mut caller.partial_outcomes);
            parts.sort_by_key(|part| part.first_sequence);
            self.complete_waiter(at, &parts);
        }
    }

    /// Removes a caller and notifies it of the combined outcome of its parts.
    fn complete_waiter(&mut self, at: usize, parts: &[SequenceRangeOutcome]) {
        let Some(mut caller) = self.waiters.remove(at) else { return };
        match combine_outcomes(parts) {
            Err(error) if !parts.iter().all(SequenceRangeOutcome::is_written) => {
                if !self.fail_waiter(caller, &error) {
                    parts
                        .iter()
                        .filter_map(SequenceRangeOutcome::to_lost_range)
                        .for_each(|lost| self.record_lost_range(lost));
                }
            }
            written => _ = caller.notify(written),
        }
    }

    /// Records a failure that no caller received. Merges adjacent ranges.
    fn record_lost_range(&mut self, lost: LostRecordRange) {
        let is_full = self.lost_ranges.len() >= LOST_RANGES_MAX;
        match self.lost_ranges.last_mut() {
            Some(before) if before.last.plus(1) == lost.first => before.last = lost.last,
            // The list of lost records is full because the application does not retrieve it. Drop this entry: the next
            // flush reports a failure anyway.
            _ if is_full => {}
            _ => self.lost_ranges.push(lost),
        }
    }

    /// Returns and clears the ranges of records that were lost since the last call.
    pub(crate) fn take_lost_ranges(&mut self) -> Vec<LostRecordRange> {
        if !self.lost_ranges.is_empty() {
            self.failures.take_unreported();
        }
        mem::take(&mut self.lost_ranges)
    }
}

fn last_sequence_of(first: Sequence, count: u32) -> Sequence {
    first.plus(u64::from(count.max(1)) - 1)
}

/// Combines the outcomes of consecutive parts.
fn combine_outcomes(parts: &[SequenceRangeOutcome]) -> CallerResult {
    // An unknown outcome takes precedence over a definite failure.
    let unknown =
        parts.iter().find(|part| part.outcome.as_ref().is_err_and(|error| error.outcome().is_unknown()));
    if let Some(failed) = unknown.or_else(|| parts.iter().find(|part| !part.is_written()))
        && let Err(error) = &failed.outcome
    {
        return Err(if parts.iter().any(SequenceRangeOutcome::is_written) {
            let first = failed.first_sequence;
            let last = failed.last_sequence();
            AppendError::PartlyWritten { first, last, source: Box::new(error.clone()) }
        } else {
            error.clone()
        });
    }

    let outcomes = parts.iter().map(|part| part.outcome.clone());
    outcomes.reduce(|all, next| Ok(all?.merge(&next?))).unwrap_or(Err(AppendError::Empty))
}

impl From<EnqueueError> for AppendError {
    fn from(rejected: EnqueueError) -> Self {
        match rejected {
            EnqueueError::Ended(rejection) => Self::from_rejection(rejection),
            EnqueueError::Empty => Self::Empty,
            EnqueueError::NotOpen | EnqueueError::Broken => Self::Broken,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;
    use crate::protocol::{AppendResponse, Epoch, Offset};

    /// Creates callers with `count` sequence numbers each, starting at 5. Also returns each caller's receiver.
    fn waiters_with_callers(
        callers: usize,
        count: u32,
    ) -> (WriteWaiters, Vec<oneshot::Receiver<CallerResult>>) {
        let mut all = WriteWaiters::default();
        let received = (0..callers).map(|_| {
            let (sender, received) = oneshot::channel();
            let bytes = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
            all.push(WriteWaiter::new(ResultSender::Append(sender), InFlightPermits { bytes, batch: None }));
            received
        });
        let received = received.collect();
        all.assign_sequences(callers, count, Ok(Sequence(5)));
        (all, received)
    }

    fn append_response(offset: u64, count: u32) -> AppendResponse {
        let first = Offset(offset);
        let end = Offset(offset + u64::from(count));
        AppendResponse {
            first,
            count,
            epoch: Epoch(1),
            duplicate: true,
            end,
            rest: Vec::new(),
            topic_offset: None,
        }
    }

    fn written_outcome(offset: u64, count: u32) -> BatchOutcome {
        BatchOutcome::Written(append_response(offset, count))
    }

    const UNKNOWN: BatchOutcome = BatchOutcome::Unknown { last: None };
    const FAILED: BatchOutcome = BatchOutcome::Failed(NotAppliedError::EarlierBatchFailed);

    /// Submits sequence numbers 5 to 8 as one batch, and completes it in two parts: 5 to 6 and 7 to 8.
    fn complete_in_two_parts(lower: BatchOutcome, upper: BatchOutcome) -> (CallerResult, WriteWaiters) {
        let (mut callers, mut received) = waiters_with_callers(1, 4);
        callers.handle_outcome(Sequence(7), 2, upper, || None);
        assert!(received[0].try_recv().is_err(), "the other part has no outcome");
        callers.handle_outcome(Sequence(5), 2, lower, || None);
        (received[0].try_recv().unwrap(), callers)
    }

    #[test]
    fn receipts_of_two_parts_are_merged() {
        let (received, mut callers) = complete_in_two_parts(written_outcome(10, 2), written_outcome(30, 2));
        let received = received.unwrap();
        let spans: Vec<_> = received.spans().map(|span| (span.offset.0, span.count)).collect();
        assert_eq!((received.first_sequence, received.last_offset), (Sequence(5), Offset(31)));
        assert_eq!(spans, [(10, 2), (30, 2)]);
        assert!(callers.failures.take_error_since_flush().is_none() && callers.lost_ranges.is_empty());
    }

    #[test]
    fn partly_written_batch_is_never_reported_as_not_written() {
        let (received, mut callers) = complete_in_two_parts(written_outcome(10, 2), UNKNOWN);
        let Err(AppendError::PartlyWritten { first: Sequence(7), last: Sequence(8), source }) = received
        else {
            panic!("{received:?}");
        };
        assert!(
            source.outcome().is_unknown()
                && callers.failures.take_error_since_flush().is_some()
                && callers.lost_ranges.is_empty()
        );

        let (received, _) = complete_in_two_parts(BatchOutcome::AlreadyCommitted, UNKNOWN);
        assert!(matches!(received, Err(AppendError::PartlyWritten { .. })), "{received:?}");
        let (received, _) = complete_in_two_parts(BatchOutcome::AlreadyCommitted, written_outcome(30, 2));
        assert!(
            matches!(received, Err(AppendError::AlreadyCommitted { first: Sequence(5), .. })),
            "{received:?}"
        );

        let (received, _) = complete_in_two_parts(UNKNOWN, FAILED);
        assert!(matches!(received, Err(AppendError::Unknown { .. })), "{received:?}");
        let (received, _) = complete_in_two_parts(FAILED, UNKNOWN);
        assert!(matches!(received, Err(AppendError::Unknown { .. })), "a part may be written: {received:?}");
    }

    #[test]
    fn each_record_receives_the_outcome_of_its_part() {
        let (mut callers, mut received) = waiters_with_callers(4, 1);
        callers.handle_outcome(Sequence(6), 2, written_outcome(40, 2), || None);
        callers.handle_outcome(Sequence(5), 1, BatchOutcome::AlreadyCommitted, || None);
        drop(received.remove(3));
        callers.handle_outcome(Sequence(8), 1, UNKNOWN, || None);
        assert_eq!(callers.len(), 0);
        assert!(matches!(received[0].try_recv().unwrap(), Err(AppendError::AlreadyCommitted { .. })));
        assert_eq!(received[1].try_recv().unwrap().unwrap().first_offset, Offset(40));
        assert_eq!(received[2].try_recv().unwrap().unwrap().first_offset, Offset(41));
        let lost: Vec<_> = callers.lost_ranges.iter().map(|lost| (lost.first.0, lost.last.0)).collect();
        assert_eq!(lost, [(8, 8)], "its caller stopped waiting");
    }

    #[test]
    fn accepted_but_uncommitted_records_are_reported_as_lost() {
        for (callers, count) in [(1, 4), (4, 1)] {
            let (mut callers, mut received) = waiters_with_callers(callers, count);
            callers.handle_leader_ack(&AppendAck::from_response(Sequence(5), append_response(10, 4)));
            assert!(received.iter_mut().all(|received| received.try_recv().unwrap().is_ok()));
            callers.handle_outcome(Sequence(5), 4, UNKNOWN, || None);
            let lost: Vec<_> = callers.lost_ranges.iter().map(|lost| (lost.first.0, lost.last.0)).collect();
            assert_eq!(lost, [(5, 8)]);
        }
    }
}
