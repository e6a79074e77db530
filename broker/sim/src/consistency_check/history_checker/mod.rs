//! The history checker: consumes a history event by event, and reports the violated guarantees at the end.
//!
//! Some checks run on each event: logs are compared with each other, each reader's offsets must be contiguous, and
//! returned end offsets are compared with earlier acknowledgements. The other checks run in
//! [`HistoryChecker::run_final_checks`], because only then are the contents of the log known.

mod end_of_history_checks;

use std::collections::{BTreeMap, HashMap};

use serde::Serialize;

use super::{
    BatchSummary, GuaranteeViolation, HistoryEvent, KvHistoryEvent, OffsetRange,
    append_attempts::{AppendAttempt, AppendAttemptOutcome, ProducerAttempts},
    kv_checker::KvChecker,
    reference_log::{IndexedBatch, ProducerMarker, ProducerMarkerKind, ReferenceLog, SequenceContinuity},
};

/// Maximum number of violations that the checker keeps. Further ones are only counted.
const VIOLATIONS_MAX: usize = 100;

/// The numbers of requests, outcomes, records and faults in a test history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct HistoryStats {
    /// Batches that clients sent.
    pub requests: u64,
    /// Batches that were acknowledged.
    pub written: u64,
    /// Acknowledged batches that the broker recognized as duplicates.
    pub duplicates: u64,
    /// Batches that the broker reported as already written, without their offsets.
    pub already_written: u64,
    /// Batches that were definitely rejected.
    pub rejected: u64,
    /// Batches whose outcome is unknown.
    pub unknown: u64,
    /// Acknowledged records, each counted once.
    pub records: u64,
    /// Records in the log.
    pub log_records: u64,
    /// Logs that were read to the end.
    pub logs: u64,
    /// Records that readers received.
    pub read: u64,
    /// Responses to end offset queries.
    pub ends: u64,
    /// Responses to key-value requests.
    pub keys: u64,
    /// Batches in the log whose content could not be compared, because no attempt had the same boundaries.
    pub incomparable: u64,
    /// Faults that a test has injected or healed.
    pub faults: u64,
}

/// The result of checking a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryCheckResult {
    /// The numbers of requests, outcomes, records and faults in the history.
    pub stats: HistoryStats,
    /// The first hundred violations.
    pub violations: Vec<GuaranteeViolation>,
    /// Total number of violations.
    pub violation_count: u64,
}

impl HistoryCheckResult {
    /// Returns whether the history has no violations.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.violation_count == 0
    }
}

/// The progress of comparing one log with the reference log.
#[derive(Debug, Default)]
struct LogComparison {
    compared_batch_count: usize,
    compared_marker_count: usize,
    has_diverged: bool,
    end_offset: Option<u64>,
}

/// The batches that one reader received.
#[derive(Debug, Default)]
struct ReaderState {
    batches: Vec<IndexedBatch>,
    next_offset: Option<u64>,
}

/// A broker's response about the state of a producer's sequence numbers, which the checker later verifies against the
/// log.
#[derive(Debug)]
enum ObservedSequenceState {
    Aborted { producer: u32, sequence: u64 },
    Committed { producer: u32, sequence: u64, offset: Option<u64>, epoch: Option<u64> },
    UsedUpTo { producer: u32, next: u64 },
}

/// Checks a history against sequor's guarantees. Feed it the events in order with [`HistoryChecker::process_event`],
/// and then call [`HistoryChecker::run_final_checks`] for the result.
#[derive(Debug, Default)]
pub struct HistoryChecker {
    /// Number of brokers, or `None` until a history event has given it.
    broker_count: Option<u64>,
    producer_ids: HashMap<String, u32>,
    attempts: Vec<ProducerAttempts>,
    /// Attempts without an outcome: the producer, and the index in its list of attempts.
    pending_attempt_index_by_id: HashMap<u64, (u32, usize)>,
    observed_sequence_states: Vec<ObservedSequenceState>,
    /// Pending end offset queries, each with a lower bound for the end offset when it was sent.
    min_end_offset_by_query: HashMap<u64, u64>,
    /// Pending sequence number queries: the producer, and a lower bound for its used sequence numbers when the query
    /// was sent.
    min_sequence_by_query: HashMap<u64, (u32, u64)>,
    /// One past the highest offset that a client knows to be written.
    known_end_offset: u64,
    /// The highest end offset in any response, and the ID of its query.
    max_end_offset_and_query_id: (u64, u64),
    reference_log: ReferenceLog,
    /// The broker whose log the other brokers' logs are compared with.
    reference_broker: Option<u64>,
    log_comparison_by_broker: BTreeMap<u64, LogComparison>,
    readers: BTreeMap<u64, ReaderState>,
    kv_checker: KvChecker,
    stats: HistoryStats,
    violations: Vec<GuaranteeViolation>,
    violation_count: u64,
}

impl HistoryChecker {
    /// Creates a checker with an empty history.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Consumes the next event.
    pub fn process_event(&mut self, event: &HistoryEvent) {
        match event {
            HistoryEvent::Started { brokers } => self.broker_count = Some(*brokers),
            HistoryEvent::Invoked { .. } => self.on_append_invoked(event),
            HistoryEvent::Split { id, count, rest } => self.on_append_split(*id, *count, *rest),
            HistoryEvent::Written { id, ranges, duplicate } => {
                self.on_append_written(*id, ranges, *duplicate);
            }
            HistoryEvent::AlreadyWritten { id } => self.on_append_already_written(*id),
            HistoryEvent::Rejected { id, .. } => {
                self.stats.rejected += 1;
                self.record_outcome(*id, AppendAttemptOutcome::Rejected);
            }
            // Attempts that never get an outcome are counted as unknown too, in `run_final_checks`.
            HistoryEvent::Unknown { id, .. } => {
                self.stats.unknown += 1;
                self.record_outcome(*id, AppendAttemptOutcome::Unknown);
            }
            HistoryEvent::Aborted { producer, sequence } => {
                let producer = self.mark_sequences_used_below(producer, sequence.saturating_add(1));
                self.observed_sequence_states
                    .push(ObservedSequenceState::Aborted { producer, sequence: *sequence });
            }
            HistoryEvent::Committed { producer, sequence, offset, epoch } => {
                let producer = self.mark_sequences_used_below(producer, sequence.saturating_add(1));
                let sequence = *sequence;
                let offset = *offset;
                let epoch = *epoch;
                self.observed_sequence_states.push(ObservedSequenceState::Committed {
                    producer,
                    sequence,
                    offset,
                    epoch,
                });
            }
            HistoryEvent::SequenceQuery { id, producer } => self.on_sequence_query(*id, producer),
            HistoryEvent::NextSequence { id, next } => {
                if let Some(producer) = self.on_sequence_unused(*id, *next) {
                    self.attempts[producer as usize].mark_sequences_used_below(*next);
                    self.observed_sequence_states
                        .push(ObservedSequenceState::UsedUpTo { producer, next: *next });
                }
            }
            HistoryEvent::SequenceUnused { id, sequence } => _ = self.on_sequence_unused(*id, *sequence),
            HistoryEvent::EndQuery { id } => {
                if self.min_end_offset_by_query.insert(*id, self.known_end_offset).is_some() {
                    self.report_malformed_history(format!("query {id} is sent twice"));
                }
            }
            HistoryEvent::EndResponse { id, end } => self.on_end_offset_response(*id, *end),
            HistoryEvent::Subscribed { reader, from } => self.on_subscribed(*reader, *from),
            HistoryEvent::Read { reader, batch: run } => self.on_read(*reader, run),
            HistoryEvent::LogBatch { broker, batch: run } => self.on_log_batch(*broker, run, false),
            HistoryEvent::LogPlacement { broker, batch: run } => self.on_log_batch(*broker, run, true),
            HistoryEvent::LogSkip { broker, producer, first, end } => {
                self.on_log_marker(*broker, producer, ProducerMarkerKind::Skip { first: *first, end: *end });
            }
            HistoryEvent::LogEpoch { broker, producer, epoch } => {
                self.on_log_marker(*broker, producer, ProducerMarkerKind::Epoch { epoch: *epoch });
            }
            HistoryEvent::LogEnd { broker, end } => self.on_log_end(*broker, *end),
            HistoryEvent::Keys(event) => {
                self.stats.keys += u64::from(matches!(event, KvHistoryEvent::Response { .. }));
                let violation = self.kv_checker.process_event(event);
                violation.into_iter().for_each(|broken| self.report_violation(broken.into()));
            }
            HistoryEvent::Fault { .. } => self.stats.faults += 1,
        }
    }

    fn on_append_already_written(&mut self, id: u64) {
        self.stats.already_written += 1;
        if let Some((producer, attempt)) = self.record_outcome(id, AppendAttemptOutcome::AlreadyWritten) {
            self.attempts[producer as usize].mark_sequences_used_below(attempt.end_sequence());
        }
    }

    /// Returns the first violation found so far, if any.
    #[must_use]
    pub fn first_violation(&self) -> Option<&GuaranteeViolation> {
        self.violations.first()
    }

    /// Runs the final checks on the complete history, and returns the result.
    #[must_use]
    pub fn run_final_checks(mut self) -> HistoryCheckResult {
        self.stats.unknown += self.pending_attempt_index_by_id.len() as u64;
        match self.broker_count {
            None => self.report_malformed_history("it does not state the number of brokers".into()),
            Some(brokers) if brokers != self.stats.logs => {
                self.report_malformed_history(format!(
                    "it has {brokers} brokers, but {} logs",
                    self.stats.logs
                ));
            }
            Some(_) => {}
        }

        self.stats.log_records = self.reference_log.end_offset();
        self.stats.records = self.attempts.iter().map(ProducerAttempts::acknowledged_record_count).sum();
        for producer in 0..self.attempts.len() {
            if let Some(epoch) = self.attempts[producer].sort_and_find_duplicate_epoch() {
                let name = &self.attempts[producer].name;
                self.report_malformed_history(format!(
                    "sequence numbers of {name} were sent twice in epoch {epoch}"
                ));
            }
        }

        self.check_end_offsets();
        self.check_logged_batches_were_sent();
        self.check_acked_records_in_log();
        self.check_observed_sequence_states();
        self.check_readers();
        self.kv_checker
            .run_final_checks()
            .into_iter()
            .for_each(|broken| self.report_violation(broken.into()));
        HistoryCheckResult {
            stats: self.stats,
            violations: self.violations,
            violation_count: self.violation_count,
        }
    }

    fn report_violation(&mut self, violation: GuaranteeViolation) {
        self.violation_count += 1;
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(violation);
        }
    }

    fn report_malformed_history(&mut self, reason: String) {
        self.report_violation(GuaranteeViolation::Malformed(reason));
    }

    fn producer_id(&mut self, producer: &str) -> u32 {
        if let Some(id) = self.producer_ids.get(producer) {
            return *id;
        }
        let id = u32::try_from(self.attempts.len()).expect("less than four billion producers");
        self.producer_ids.insert(producer.to_owned(), id);
        self.attempts.push(ProducerAttempts::new(producer));
        id
    }

    fn producer_name(&self, producer: u32) -> String {
        self.attempts[producer as usize].name.clone()
    }
}

/// Handlers for the history events of clients and readers.
impl HistoryChecker {
    fn on_append_invoked(&mut self, event: &HistoryEvent) {
        let HistoryEvent::Invoked { id, producer, epoch, first, count, digest } = event else { return };
        self.stats.requests += 1;
        let log_end = self.known_end_offset;
        let number = self.producer_id(producer);
        let attempts = &mut self.attempts[number as usize];
        let index = attempts.count();
        let same = attempts.add_and_check_content(*epoch, *first, *count, *digest, log_end);
        if *count == 0 || !same {
            self.report_malformed_history(format!(
                "attempt {id}: {producer}/{first} was sent with different content before, or is empty"
            ));
        }

        if self.pending_attempt_index_by_id.insert(*id, (number, index)).is_some() {
            self.report_malformed_history(format!("attempt {id} starts twice"));
        }
    }

    fn on_append_split(&mut self, id: u64, count: u32, rest: u64) {
        let second = self.pending_attempt_index_by_id.get(&id).copied().and_then(|(producer, index)| {
            let position = self.attempts[producer as usize].split(index, count)?;
            Some((producer, position))
        });
        let is_split =
            second.is_some_and(|behind| self.pending_attempt_index_by_id.insert(rest, behind).is_none());
        if !is_split {
            self.report_malformed_history(format!(
                "attempt {id} cannot be split after {count} records into the new attempt {rest}"
            ));
        }
    }

    fn on_append_written(&mut self, id: u64, ranges: &[OffsetRange], duplicate: bool) {
        self.stats.written += 1;
        self.stats.duplicates += u64::from(duplicate);
        let acknowledged: u64 = ranges.iter().map(|range| u64::from(range.count)).sum();
        let Some((producer, attempt)) =
            self.record_outcome(id, AppendAttemptOutcome::Written(ranges.to_vec()))
        else {
            return;
        };

        let AppendAttempt { min_allowed_offset, first_sequence: mut first, record_count, .. } = attempt;
        if acknowledged != u64::from(record_count) {
            self.report_malformed_history(format!(
                "attempt {id} has {record_count} records, but {acknowledged} were acknowledged"
            ));
        }

        self.attempts[producer as usize].mark_sequences_used_below(attempt.end_sequence());
        for range in ranges {
            if range.offset < min_allowed_offset {
                let producer = self.producer_name(producer);
                let sequence = first;
                let offset = range.offset;
                self.report_violation(GuaranteeViolation::RealTimeOrder {
                    producer,
                    sequence,
                    offset,
                    end: min_allowed_offset,
                });
            }

            first = first.saturating_add(range.count.into());
            self.known_end_offset = self.known_end_offset.max(range.end_offset());
        }
    }

    /// Records the outcome of an attempt. Returns its producer and the attempt.
    fn record_outcome(&mut self, id: u64, outcome: AppendAttemptOutcome) -> Option<(u32, AppendAttempt)> {
        let Some((producer, index)) = self.pending_attempt_index_by_id.remove(&id) else {
            self.report_malformed_history(format!(
                "attempt {id} has an outcome but was never started, or has two outcomes"
            ));
            return None;
        };
        let attempt = self.attempts[producer as usize].get_mut(index);
        attempt.outcome = outcome;
        Some((producer, attempt.clone()))
    }

    /// Records that a client knows all sequence numbers of a producer below `next` to be used. Returns the producer's
    /// ID.
    fn mark_sequences_used_below(&mut self, producer: &str, next: u64) -> u32 {
        let producer = self.producer_id(producer);
        self.attempts[producer as usize].mark_sequences_used_below(next);
        producer
    }

    fn on_sequence_query(&mut self, id: u64, producer: &str) {
        let producer = self.producer_id(producer);
        let used = self.attempts[producer as usize].used_end_sequence();
        if self.min_sequence_by_query.insert(id, (producer, used)).is_some() {
            self.report_malformed_history(format!("query {id} is sent twice"));
        }
    }

    /// Handles a response that reports this sequence number as unused. Returns the producer.
    fn on_sequence_unused(&mut self, id: u64, reported: u64) -> Option<u32> {
        let Some((producer, used)) = self.min_sequence_by_query.remove(&id) else {
            self.report_malformed_history(format!("query {id} has a response but was never sent"));
            return None;
        };
        if reported < used {
            let producer = self.producer_name(producer);
            self.report_violation(GuaranteeViolation::StaleSequence { id, producer, reported, used });
        }
        Some(producer)
    }

    fn on_end_offset_response(&mut self, id: u64, reported: u64) {
        self.stats.ends += 1;
        self.known_end_offset = self.known_end_offset.max(reported);
        self.max_end_offset_and_query_id = self.max_end_offset_and_query_id.max((reported, id));

        match self.min_end_offset_by_query.remove(&id) {
            Some(end) if reported < end => {
                self.report_violation(GuaranteeViolation::StaleEnd { id, reported, end });
            }
            Some(_) => {}
            None => self.report_malformed_history(format!("query {id} has a response but was never sent")),
        }
    }

    fn on_subscribed(&mut self, reader: u64, from: u64) {
        let reader_state = ReaderState { next_offset: Some(from), batches: Vec::new() };
        if self.readers.insert(reader, reader_state).is_some() {
            self.report_malformed_history(format!("reader {reader} subscribes twice"));
        }
    }

    fn on_read(&mut self, reader: u64, run: &BatchSummary) {
        self.stats.read += u64::from(run.count);
        let run = IndexedBatch::new(self.producer_id(&run.producer), run);
        let reader_state = self.readers.entry(reader).or_default();
        let expected = reader_state.next_offset.replace(run.end_offset()).unwrap_or(run.offset);
        self.known_end_offset = self.known_end_offset.max(run.end_offset());
        reader_state.batches.push(run);
        if expected != run.offset {
            self.report_violation(GuaranteeViolation::Misread { reader, expected, found: run.offset });
        }
    }
}

/// Handlers for the history events that describe the brokers' logs.
impl HistoryChecker {
    fn on_log_batch(&mut self, broker: u64, run: &BatchSummary, was_staged: bool) {
        let producer = self.producer_id(&run.producer);
        let batch = IndexedBatch::new(producer, run);
        if *self.reference_broker.get_or_insert(broker) != broker {
            return self.compare_with_reference_log(broker, batch.offset, |comparison, reference| {
                comparison.compared_batch_count += 1;
                reference.batches.get(comparison.compared_batch_count - 1) == Some(&batch)
            });
        }

        let expected = self.reference_log.end_offset();
        if batch.offset != expected {
            self.report_violation(GuaranteeViolation::NotContiguous {
                broker,
                expected,
                found: batch.offset,
            });
        }

        let continuity = self.reference_log.push(batch, was_staged);
        self.check_sequence_continuity(continuity, producer, batch.epoch, batch.first_sequence, batch.offset);
    }

    fn on_log_marker(&mut self, broker: u64, producer_id: &str, kind: ProducerMarkerKind) {
        let producer_id = self.producer_id(producer_id);
        let offset = self.reference_log.end_offset();
        if *self.reference_broker.get_or_insert(broker) != broker {
            return self.compare_with_reference_log(broker, offset, |comparison, reference| {
                comparison.compared_marker_count += 1;
                let mark = ProducerMarker {
                    preceding_batch_count: comparison.compared_batch_count,
                    producer_id,
                    kind,
                };
                reference.markers.get(comparison.compared_marker_count - 1) == Some(&mark)
            });
        }

        let continuity = self.reference_log.push_marker(producer_id, kind);
        let (epoch, sequence) = match kind {
            ProducerMarkerKind::Skip { first, .. } => (0, first),
            ProducerMarkerKind::Epoch { epoch } => (epoch, 0),
        };
        self.check_sequence_continuity(continuity, producer_id, epoch, sequence, offset);
    }

    fn check_sequence_continuity(
        &mut self,
        continuity: SequenceContinuity,
        producer: u32,
        epoch: u64,
        sequence: u64,
        offset: u64,
    ) {
        let producer = self.producer_name(producer);
        self.report_violation(match continuity {
            SequenceContinuity::Valid => return,
            SequenceContinuity::Empty => GuaranteeViolation::Empty { producer, offset },
            SequenceContinuity::Fenced { current_epoch: by } => {
                GuaranteeViolation::FencedButWritten { producer, sequence, epoch, offset, by }
            }
            SequenceContinuity::Reused { previous_epoch: before } => {
                GuaranteeViolation::EpochReused { producer, epoch, before }
            }
            SequenceContinuity::Gap { from, to } => GuaranteeViolation::Gap { producer, from, to },
            SequenceContinuity::Duplicated => GuaranteeViolation::Duplicated { producer, sequence, offset },
            SequenceContinuity::Reordered { highest_sequence: before } => {
                GuaranteeViolation::Reordered { producer, sequence, offset, before }
            }
        });
    }

    /// Compares the next item of a log with the reference log. Stops comparing that log after the first difference.
    fn compare_with_reference_log(
        &mut self,
        broker: u64,
        offset: u64,
        same: impl FnOnce(&mut LogComparison, &ReferenceLog) -> bool,
    ) {
        let comparison = self.log_comparison_by_broker.entry(broker).or_default();
        if comparison.has_diverged || same(comparison, &self.reference_log) {
            return;
        }
        comparison.has_diverged = true;
        let reference = self.reference_broker.unwrap_or(broker);
        self.report_violation(GuaranteeViolation::LogsDiffer { broker, reference, offset });
    }

    fn on_log_end(&mut self, broker: u64, end: u64) {
        self.stats.logs += 1;
        if *self.reference_broker.get_or_insert(broker) == broker {
            let found = self.reference_log.end_offset();
            if found != end {
                self.report_violation(GuaranteeViolation::NotContiguous { broker, expected: end, found });
            }
        } else {
            self.log_comparison_by_broker.entry(broker).or_default().end_offset = Some(end);
        }
    }
}
