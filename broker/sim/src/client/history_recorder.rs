//! Records every result that clients and readers observe in a history. The checker for this history is the same one
//! that validates the histories of real processes.
//!
//! [`consistency_check`](crate::consistency_check) lists the guarantees. Some are checked immediately: if a response
//! contradicts an earlier one, the run fails at once, and its fault schedule can be shrunk. The remaining guarantees
//! are checked after the run, when the cluster is quiescent and the recorder has read the brokers' logs.
//!
//! The client library may split a batch if a part of it turns out to be written already. Each part then has its own
//! outcome. [`InFlightBatches`] finds the attempt that an outcome belongs to.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_broker::core::BrokerCore;
use sequor_client::core::LocalProducerId;
use sequor_protocol::{Offset, OffsetSpan, Rejection, Sequence};
use sequor_state::entry_effects::{EntryDecodeError, EntryEffectIter};

use super::record_content::validate_and_summarize_batch;
use crate::{
    checks::{invariants::InvariantViolation, topic_checker::TopicChecker},
    consistency_check::{
        GuaranteeViolation, HistoryChecker, HistoryEvent, HistoryStats, KEYS_PREFIX, KvHistoryEvent,
        LogEventConverter, OffsetRange,
    },
    coverage::StateCoverageCounters,
};

/// Feeds the events of a run into the history checker.
#[derive(Debug, Default)]
pub(crate) struct HistoryRecorder {
    checker: HistoryChecker,
    /// Checks the results that concern topics, which a history does not have.
    pub(crate) topic_checker: TopicChecker,
    last_id: u64,
    /// Number of batches that the client library has split.
    split_batch_count: u64,
}

impl HistoryRecorder {
    /// Returns a new unique ID.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Records the next event.
    ///
    /// # Errors
    /// Returns the first violation that the recorded events contain.
    pub(crate) fn record(&mut self, event: &HistoryEvent) -> Result<(), InvariantViolation> {
        self.checker.process_event(event);
        self.checker.first_violation().map_or(Ok(()), |violation| Err(violation.into()))
    }

    /// If a batch was rejected because some of its sequence numbers are aborted, records those sequence numbers as
    /// aborted.
    pub(crate) fn record_aborted_sequences(
        &mut self,
        producer: &str,
        batch: (Sequence, u32),
        rejection: &Rejection,
    ) -> Result<(), InvariantViolation> {
        let Rejection::Aborted { first, end } = rejection else { return Ok(()) };
        let (begin, count) = batch;
        let sequences = first.max(&begin).0..end.0.min(begin.0 + u64::from(count));
        for sequence in sequences {
            self.record(&HistoryEvent::Aborted { producer: producer.to_owned(), sequence })?;
        }
        Ok(())
    }

    /// Runs the final check. All brokers must be quiescent.
    pub(crate) fn verify_history(
        mut self,
        cores: &[&BrokerCore],
        archive: &[Bytes],
        coverage: &mut StateCoverageCounters,
    ) -> Result<HistoryStats, InvariantViolation> {
        if self.split_batch_count > 0 {
            coverage.record("batch split by the client");
        }
        self.record(&HistoryEvent::Started { brokers: cores.len() as u64 })?;
        for core in cores {
            self.record_broker_log(core, archive, coverage)?;
        }
        self.topic_checker.check_acked_offsets_and_trims()?;
        coverage.merge(self.topic_checker.coverage());
        let verdict = self.checker.run_final_checks();
        verdict.violations.first().map_or(Ok(verdict.stats), |violation| Err(violation.into()))
    }

    /// Reads the log of a broker, and records its effects.
    fn record_broker_log(
        &mut self,
        core: &BrokerCore,
        archive: &[Bytes],
        coverage: &mut StateCoverageCounters,
    ) -> Result<(), InvariantViolation> {
        let unreadable =
            |cause: EntryDecodeError| InvariantViolation(format!("an entry cannot be read: {cause}"));
        let mut converter = LogEventConverter::new(core.status().id.0);
        for data in applied_payloads(core, archive).filter(|data| !data.as_ref().is_ok_and(Bytes::is_empty)) {
            for effect in EntryEffectIter::from_entry_data(data?).map_err(unreadable)? {
                let effect = effect.map_err(unreadable)?;
                coverage.record_effect(&effect);
                for mut event in converter.convert_effect(&effect, |name, offset, batch| {
                    validate_and_summarize_batch(name, offset, batch, 0)
                })? {
                    if let HistoryEvent::Keys(KvHistoryEvent::LogRevision { write, .. }) = &mut event {
                        // Keys outside the prefix belong to no request in the history (`client/large_requests.rs`).
                        write.retain(|(key, _)| key.starts_with(KEYS_PREFIX));
                    }
                    self.record(&event)?;
                }
            }
        }
        self.record(&converter.end())
    }
}

/// Returns the payloads of the entries that a broker has applied. Trimmed entries come from `archive`, which holds all
/// entries from index 1 on.
pub(crate) fn applied_payloads<'a>(
    core: &'a BrokerCore,
    archive: &'a [Bytes],
) -> impl Iterator<Item = Result<Bytes, InvariantViolation>> + 'a {
    let unreadable = |index, cause| InvariantViolation(format!("entry {index} cannot be read: {cause}"));
    let first = core.log().first_index();
    let trimmed = archive.iter().zip(1..first).map(|(data, _)| Ok(data.clone()));
    trimmed.chain((first..=core.applied_index()).map(move |index| match core.log().entry(index) {
        Ok(entry) => Ok(entry.data),
        Err(cause) => Err(unreadable(index, cause)),
    }))
}

impl From<&GuaranteeViolation> for InvariantViolation {
    fn from(violation: &GuaranteeViolation) -> Self {
        Self(violation.to_string())
    }
}

/// Returns the offset ranges of a batch's records in the log, in order.
pub(crate) fn offset_ranges(count: u32, offset: Offset, rest: &[OffsetSpan]) -> Vec<OffsetRange> {
    let scattered: u32 = rest.iter().map(|span| span.count).sum();
    let start = OffsetRange { offset: offset.0, count: count - scattered };
    let others = rest.iter().map(|span| OffsetRange { offset: span.offset.0, count: span.count });
    [start].into_iter().chain(others).collect()
}

/// The batches that a client has sent and that have no outcome yet. A restarted client starts with none.
#[derive(Debug, Default)]
pub(crate) struct InFlightBatches(BTreeMap<(LocalProducerId, Sequence), RecordedAttempt>);

#[derive(Clone, Copy, Debug)]
struct RecordedAttempt {
    id: u64,
    record_count: u32,
}

impl InFlightBatches {
    /// Registers an append attempt as in flight.
    pub(crate) fn insert(&mut self, producer: LocalProducerId, first: Sequence, id: u64, record_count: u32) {
        self.0.insert((producer, first), RecordedAttempt { id, record_count });
    }

    /// Removes the attempt that an outcome belongs to, and returns its id. Splits a larger attempt if necessary.
    ///
    /// # Errors
    /// Returns a violation if no such batch was sent.
    pub(crate) fn take_attempt_id(
        &mut self,
        producer: LocalProducerId,
        first: Sequence,
        count: u32,
        recorder: &mut HistoryRecorder,
    ) -> Result<u64, InvariantViolation> {
        let not_sent = || {
            InvariantViolation(format!(
                "{count} records from {first} on have an outcome, but were never sent"
            ))
        };
        let (&(owner, begin), _) = self.0.range(..=(producer, first)).next_back().ok_or_else(not_sent)?;
        if owner == producer && begin < first {
            self.split_attempt(producer, begin, first.0 - begin.0, recorder)?;
        }
        self.split_attempt(producer, first, count.into(), recorder)?;
        let whole = self.0.remove(&(producer, first)).filter(|attempt| attempt.record_count == count);
        whole.map(|attempt| attempt.id).ok_or_else(not_sent)
    }

    /// Splits an attempt after `keep` records, if it has more.
    fn split_attempt(
        &mut self,
        producer: LocalProducerId,
        first: Sequence,
        keep: u64,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let Some(attempt) = self.0.get_mut(&(producer, first)).filter(|it| u64::from(it.record_count) > keep)
        else {
            return Ok(());
        };

        let count = u32::try_from(keep).expect("less than the attempt has");
        let id = attempt.id;
        let rest = RecordedAttempt { id: recorder.next_id(), record_count: attempt.record_count - count };
        attempt.record_count = count;
        self.insert(producer, first.plus(keep), rest.id, rest.record_count);
        recorder.split_batch_count += 1;
        recorder.record(&HistoryEvent::Split { id, count, rest: rest.id })
    }

    /// Drops all attempts, because the client has crashed and will never learn their outcomes.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::core::{ClientCore, Config, MonotonicInstant, ProducerOptions};
    use sequor_protocol::{BrokerId, Member};

    use super::*;
    use crate::{brokers::machine::CLUSTER, consistency_check::RecordDigest};

    #[test]
    fn sequence_numbers_rejected_as_aborted_must_stay_aborted() {
        let mut recorder = HistoryRecorder::default();
        let rejection = Rejection::Aborted { first: Sequence(2), end: Sequence(9) };
        recorder.record_aborted_sequences("a", (Sequence(0), 4), &rejection).unwrap();
        let event = HistoryEvent::SequenceUnused { id: 1, sequence: 3 };
        recorder.record(&HistoryEvent::SequenceQuery { id: 1, producer: "a".into() }).unwrap();
        assert!(recorder.record(&event).is_err(), "3 was reported as aborted before");
    }

    #[test]
    fn contradictory_response_is_detected_immediately() {
        let mut recorder = HistoryRecorder::default();
        let member = Member { id: BrokerId(1), address: "broker-1:7400".into() };
        let mut session = ClientCore::new(Config::new(CLUSTER, vec![member]), 1, MonotonicInstant(0));
        let key =
            session.open_producer(MonotonicInstant(0), "a", ProducerOptions::default(), MonotonicInstant(1));
        let digest = RecordDigest(1);
        let invoked =
            |id, first| HistoryEvent::Invoked { id, producer: "a".into(), epoch: 1, first, count: 6, digest };
        recorder.record(&invoked(7, 0)).unwrap();
        let mut sent = InFlightBatches::default();
        sent.insert(key, Sequence(0), 7, 6);

        // The outcome of the middle part arrives first, so the attempt is split in three.
        let outcomes = [(2, 3), (0, 2), (5, 1)];
        for (first, count) in outcomes {
            let id = sent.take_attempt_id(key, Sequence(first), count, &mut recorder).unwrap();
            let ranges = vec![OffsetRange { offset: 10 + first, count }];
            recorder.record(&HistoryEvent::Written { id, ranges, duplicate: false }).unwrap();
        }

        assert!(
            sent.take_attempt_id(key, Sequence(5), 1, &mut recorder).is_err(),
            "the attempt already has an outcome"
        );

        recorder.record(&HistoryEvent::EndQuery { id: 1 }).unwrap();
        assert!(
            recorder.record(&HistoryEvent::EndResponse { id: 1, end: 15 }).is_err(),
            "the end offset was 16 before"
        );
    }
}
