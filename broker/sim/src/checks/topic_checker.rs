//! Compares the brokers' topics, the acknowledged topic offsets, and the records that readers get through the index
//! with a reference model (`topic_model.rs`).
//!
//! | when | what must hold |
//! |---|---|
//! | an entry is applied | Topic offsets are dense. A compare of a topic's end has the right result |
//! | | A topic's first offset moves only as far as a trim or its retention allows |
//! | | The log's first offset does not pass a record of a topic that has the log's retention |
//! | a broker deletes segments | Its log still has a copy of each record that the log, a topic or a transaction keeps |
//! | a broker delivers a topic | The records are not trimmed |
//! | a reader gets records | They are the next ones of its topic or producer, with the right offsets |
//! | | A reader of a prefix misses only records of deleted topics, and removed ones that it agreed to skip |
//! | a client searches a topic | The result is the first record at the requested log offset or time |
//! | the run ends | Each acknowledged topic offset is the record's own. Retention has removed what was due |
//!
//! The checker also runs the checks of `staging_model.rs` and `lag_model.rs`.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_broker::core::BrokerCore;
use sequor_client::core::DeliveredBatch;
use sequor_protocol::{
    Epoch, LogBounds, Offset, OffsetSpec, ProducerId, RecordFilter, Sequence, SubscriptionBatches, TopicId,
    TopicInfo, TopicPrefix, TopicRetention,
};
use sequor_state::state_machine::StateMachine;
use sequor_wal::Index;

use super::{
    invariants::{InvariantViolation, violation_error},
    lag_model::LagModel,
    staging_model::WriteId,
    topic_model::{ModelBatch, ModelTopic, TopicEndCompare, TopicModel},
};
use crate::coverage::StateCoverageCounters;

/// A topic may exceed its age or size limit by that limit divided by this value.
const RETENTION_TOLERANCE_DIVISOR: u64 = 8;

/// What a reader reads through the index.
#[derive(Clone, Debug)]
pub(crate) enum IndexedSource {
    /// A topic, with its id once the reader has got a record.
    Topic(&'static str, Option<TopicId>),
    /// All topics with a prefix.
    Prefix(TopicPrefix),
    /// The records of the producer with this name.
    Producer(String),
    /// The batches that have a key with this prefix. The broker scans the log for them.
    Keys(&'static str),
}

impl IndexedSource {
    /// Returns the filter of a subscription to this source.
    pub(crate) fn filter(&self) -> RecordFilter {
        match self {
            Self::Topic(name, _) => RecordFilter::stored_topic(name),
            Self::Prefix(topics) => {
                RecordFilter { topic_prefix: Some(topics.clone()), ..RecordFilter::default() }
            }
            Self::Keys(prefix) => RecordFilter { keys: Some((*prefix).into()), ..RecordFilter::default() },
            Self::Producer(name) => RecordFilter { producer: Some(name.clone()), ..RecordFilter::default() },
        }
    }
}

/// The position of a reader of a topic or of one producer.
#[derive(Debug)]
pub(crate) struct IndexedReader {
    pub(crate) source: IndexedSource,
    pub(crate) next_offset: Offset,
}

/// The state of the model when the faults ended. Whatever retention allowed to remove then must be gone at the end.
#[derive(Clone, Copy, Debug, Default)]
struct DueTrims {
    index: Index,
    log_time_ms: u64,
    trim_target_offset: Offset,
}

/// Verifies the invariants that the module documentation lists.
#[derive(Debug, Default)]
pub(crate) struct TopicChecker {
    model: TopicModel,
    /// The last entry after which a broker's state was compared with the model.
    last_compared_index: Index,
    /// The first offset of the log after that entry.
    log_first_offset: Offset,
    /// The first index of each broker's log at its last check.
    first_index_by_broker: BTreeMap<u64, Index>,
    /// The log offsets and the topic offsets that clients got for the same record.
    acked_log_and_topic_offsets: Vec<(Offset, Option<Offset>)>,
    due_trims: DueTrims,
}

impl TopicChecker {
    /// Records the compare of a transaction that a client sends.
    pub(crate) fn record_txn_compare(&mut self, txn: (ProducerId, Sequence), compare: TopicEndCompare) {
        self.model.compare_by_txn.insert(txn, compare);
    }

    /// Records the batches that a commit request must append, if it commits.
    pub(crate) fn record_staged_commit(&mut self, request: WriteId, epoch: Epoch, batches: Vec<WriteId>) {
        self.model.staging.batches_by_commit.insert((request, epoch), batches);
    }

    pub(crate) fn lag_model(&self) -> &LagModel {
        &self.model.lags
    }

    /// Returns the states that the staged transactions and their readers have reached.
    pub(crate) fn coverage(&self) -> &StateCoverageCounters {
        &self.model.staging.coverage
    }

    /// Returns the first entry with a staged batch whose record has a log offset from `from` on.
    pub(crate) fn first_placed_entry_index(&self, from: Offset) -> Option<Index> {
        let placed = self.model.batches_from(from).iter().filter(|it| it.run_bytes.is_some());
        placed.map(|it| it.newest_copy_entry_index).min()
    }

    /// Records the offsets that a client got for a record.
    pub(crate) fn record_acked_offsets(&mut self, log_offset: Offset, topic_offset: Option<Offset>) {
        self.acked_log_and_topic_offsets.push((log_offset, topic_offset));
    }

    /// Checks the new entries in `archive`, and a broker that has just handled an event.
    pub(crate) fn check_broker(
        &mut self,
        id: u64,
        core: &BrokerCore,
        archive: &[Bytes],
    ) -> Result<(), InvariantViolation> {
        for data in &archive[self.model.applied_index as usize..] {
            self.model
                .apply(data)
                .or_else(|what| violation_error(format!("{what}, in entry {}", self.model.applied_index)))?;
        }

        let index = self.model.applied_index;
        if core.applied_index() != index {
            return Ok(());
        }

        if index > self.last_compared_index {
            self.check_state_and_refine_model(core.state())
                .or_else(|what| violation_error(format!("{what}, after entry {index}")))?;
        }
        let start = core.log().first_index();
        if self.first_index_by_broker.insert(id, start) == Some(start) {
            return Ok(());
        }

        let open = (self.model.staging.first_entry_index(), "segments deleted beside an open transaction");
        let placed =
            (self.first_placed_entry_index(self.log_first_offset), "segments deleted beside placed records");
        for (needed, label) in [open, placed] {
            let Some(needed) = needed.filter(|_| start > 1) else { continue };
            if needed < start {
                return violation_error(format!(
                    "broker {id} has deleted entry {needed}, whose staged batch is needed"
                ));
            }
            self.model.staging.coverage.record(label);
        }

        for (name, topic) in self.topics() {
            if let Some(lost) = topic
                .batches_from(*topic.allowed_first_offsets.start())
                .iter()
                .find(|it| it.newest_copy_entry_index < start)
            {
                let offset = lost.topic_offsets().start;
                return violation_error(format!(
                    "broker {id} has deleted offset {offset} of topic {name}, which keeps it"
                ));
            }
        }
        Ok(())
    }

    /// Returns the end offset of the committed log.
    pub(crate) fn end_offset(&self) -> Offset {
        self.model.batches_from(Offset(0)).last().map(|last| last.log_offsets().end).unwrap_or_default()
    }

    fn topics(&self) -> impl Iterator<Item = (&String, &ModelTopic)> {
        self.model.topic_id_by_name.keys().filter_map(|name| Some((name, self.model.topic(name)?)))
    }

    /// Compares a state with the model, and narrows the model's bounds to the first offsets of that state.
    fn check_state_and_refine_model(&mut self, state: &StateMachine) -> Result<(), String> {
        self.model.staging.check_state(state)?;
        self.model.lags.check_state(state, &mut self.model.staging.coverage)?;

        let log_first = state.first_offset();
        if log_first > self.model.trim_target_offset {
            return Err(format!("the log starts at {log_first}, but was not trimmed that far"));
        }
        if state.topics().len() != self.model.topic_id_by_name.len() {
            return Err(format!(
                "there are {} topics instead of {:?}",
                state.topics().len(),
                self.model.topic_id_by_name
            ));
        }

        for (name, actual) in state.topics().iter_from("") {
            if actual.subtopic_count() as usize + 1 != self.model.names_with_subtopics(name).len() {
                return Err(format!("topic {name} counts {} subtopics", actual.subtopic_count()));
            }
            let topic = self.model.topic_mut(name).ok_or_else(|| format!("topic {name} must not exist"))?;
            let first = actual.first_offset();
            let found = (actual.id(), actual.retention(), actual.end_offset());
            let expected = (topic.id, topic.retention, topic.end_offset());
            if found != expected {
                return Err(format!(
                    "topic {name} has the id, retention and end {found:?} instead of {expected:?}"
                ));
            }

            if !topic.allowed_first_offsets.contains(&first) {
                return Err(format!(
                    "topic {name} starts at {first}, which is not in {:?}",
                    topic.allowed_first_offsets
                ));
            }
            topic.allowed_first_offsets = first..=first;

            // A topic that has just got the log's retention keeps its older records until the leader trims it.
            if topic.retention == TopicRetention::Log
                && topic.retention_change_index <= self.last_compared_index
                && log_first > self.log_first_offset
                && let Some((_, oldest)) =
                    topic.locate_record(first).filter(|(_, oldest)| *oldest < log_first)
            {
                return Err(format!(
                    "the log starts at {log_first}, but topic {name} still has offset {oldest}"
                ));
            }

            if exceeds_size_limit(topic) {
                return Err(format!("topic {name} exceeds its retention {:?}", topic.retention));
            }
        }

        self.last_compared_index = self.model.applied_index;
        self.log_first_offset = log_first;
        Ok(())
    }

    /// Checks a delivery of a topic at the time when a broker sends it.
    pub(crate) fn check_delivery(
        &self,
        core: &BrokerCore,
        name: &str,
        delivery: &SubscriptionBatches,
        coverage: &mut StateCoverageCounters,
    ) -> Result<(), InvariantViolation> {
        let Some(position) = delivery.batches().flatten().next().and_then(|stored| stored.position.topic)
        else {
            return Ok(());
        };

        // The model does not have the entries that the broker has applied in this iteration.
        let Some((batch, _)) =
            self.model.topic_with_id(position.id).and_then(|it| it.locate_record(position.offset))
        else {
            return Ok(());
        };
        if batch.topic_offsets().end <= core.state().readable_offsets(Some(name)).start {
            return violation_error(format!(
                "offset {} of topic {name} is delivered after its trim",
                position.offset
            ));
        }

        if batch.append_entry_index < core.log().first_index() {
            coverage.record(if core.is_leader() {
                "leader delivered relocated records"
            } else {
                "follower delivered relocated records"
            });
        }
        Ok(())
    }

    /// Checks that `batches` are all records of a reader from its position up to `next`, and advances the reader.
    pub(crate) fn check_read_and_advance(
        &mut self,
        reader: &mut IndexedReader,
        batches: &[DeliveredBatch],
        next: Offset,
    ) -> Result<(), InvariantViolation> {
        if let (IndexedSource::Topic(_, id @ None), Some(first)) = (&mut reader.source, batches.first()) {
            *id = first.position.topic.map(|topic| topic.id);
        }

        let from = reader.next_offset;
        let is_delivered =
            |it: &ModelBatch| batches.iter().any(|found| it.log_offsets().contains(&found.position.offset));
        let unread = self.unread_batches(reader).take_while(|(offset, _)| *offset < next);
        let expected: Vec<_> =
            unread.filter(|(_, it)| is_delivered(it) || !self.may_skip(reader, it, next)).collect();
        let is_equal = |(found, (offset, it)): (&DeliveredBatch, &(Offset, &ModelBatch))| {
            let start = found.first_offset.plus(found.records_to_skip.into());
            (start == from.max(*offset) || start > from && self.may_skip(reader, it, start))
                && it.original_and_trimmed_copies().any(|(position, batch)| {
                    (position, batch.digest()) == (found.position, found.batch.digest())
                })
        };

        if next < from || batches.len() != expected.len() || !batches.iter().zip(&expected).all(is_equal) {
            let offsets: Vec<_> = batches.iter().map(|batch| batch.first_offset.0).collect();
            return violation_error(format!(
                "{reader:?} got the wrong batches up to offset {next}: {offsets:?}"
            ));
        }

        if expected.iter().any(|(_, it)| it.run_bytes.is_some()) {
            self.model.staging.coverage.record(match reader.source {
                IndexedSource::Topic(..) => "placed records read by topic",
                IndexedSource::Prefix(_) => "placed records read by prefix",
                IndexedSource::Producer(_) => "placed records read by producer",
                IndexedSource::Keys(_) => "placed records read by key",
            });
        }
        reader.next_offset = next;
        Ok(())
    }

    /// Returns whether a reader may miss the records of a batch before the log offset `end`.
    fn may_skip(&self, reader: &IndexedReader, batch: &ModelBatch, end: Offset) -> bool {
        let IndexedSource::Prefix(topics) = &reader.source else { return false };
        let current = batch.batch.topic().and_then(|name| self.model.topic(name)).zip(batch.position.topic);
        let Some((topic, start)) = current.filter(|(topic, start)| topic.id == start.id) else { return true };
        let end = end.min(batch.log_offsets().end);
        let is_removed =
            start.offset.plus(end.0 - batch.position.offset.0) <= *topic.allowed_first_offsets.end();
        end <= reader.next_offset || is_removed && end <= topics.skips_removed_before
    }

    /// Iterates over the batches that a reader has yet to get, each with the offset at which the reader sees it.
    fn unread_batches<'a>(
        &'a self,
        reader: &'a IndexedReader,
    ) -> Box<dyn Iterator<Item = (Offset, &'a ModelBatch)> + 'a> {
        match &reader.source {
            IndexedSource::Topic(name, id) => {
                let topic = id.map_or(self.model.topic(name), |id| self.model.topic_with_id(id));
                let batches = topic.into_iter().flat_map(|topic| topic.batches_from(reader.next_offset));
                let batches = batches.filter(|it| it.batch.topic() == Some(*name));
                Box::new(batches.map(|it| (it.topic_offsets().start, it)))
            }
            IndexedSource::Prefix(topics) => {
                let batches = self.model.batches_from(reader.next_offset).iter();
                let selected = batches.filter(|it| it.batch.topic().is_some_and(|name| topics.matches(name)));
                // Only a topic's own list has the relocated copies.
                let in_topic = selected.filter_map(|it| {
                    let start = it.position.topic?;
                    self.model.topic_with_id(start.id)?.batches_from(start.offset).first()
                });
                Box::new(in_topic.map(|it| (it.position.offset, it)))
            }
            IndexedSource::Keys(_) => {
                let filter = reader.source.filter();
                let batches =
                    self.model.batches_from(reader.next_offset).iter().map(|it| (it.position.offset, it));
                Box::new(batches.filter(move |(offset, it)| filter.may_match_batch("", &it.batch, *offset)))
            }
            IndexedSource::Producer(name) => {
                let batches = self.model.batches_from(reader.next_offset).iter();
                Box::new(
                    batches
                        .filter(|it| self.model.is_written_by(it, name))
                        .map(|it| (it.position.offset, it)),
                )
            }
        }
    }

    /// Checks the result of a search in a topic. The client had listed the topic before it searched for `at`.
    pub(crate) fn check_offset_lookup(
        &self,
        listed: &TopicInfo,
        at: OffsetSpec,
        found: LogBounds,
    ) -> Result<(), InvariantViolation> {
        let topic = self.model.topic_with_id(listed.id).filter(|topic| found.topic_id == Some(topic.id));
        let Some(topic) = topic else { return Ok(()) };
        let is_reached = |offset| {
            topic.locate_record(offset).map(|(batch, log_offset)| match at {
                OffsetSpec::Now | OffsetSpec::RecordTimestamp { .. } => false,
                OffsetSpec::Offset(wanted) => log_offset >= wanted,
                OffsetSpec::Time(wanted) => batch.position.topic.is_some_and(|it| it.written_ms >= wanted),
            })
        };

        // Only the listed records are known to have existed at the time of the search.
        let is_early =
            found.end < found.first || found.end < listed.end && is_reached(found.end) != Some(true);
        let is_late = found.end > found.first && is_reached(Offset(found.end.0 - 1)) != Some(false);
        if is_early || is_late {
            return violation_error(format!(
                "the search for {at:?} in topic {} found {found:?}",
                listed.name
            ));
        }
        Ok(())
    }

    /// Returns whether the topic that a reader has read from was deleted, or `None` if it has not read from any.
    pub(crate) fn is_topic_deleted(&self, reader: &IndexedReader) -> Option<bool> {
        let IndexedSource::Topic(name, Some(id)) = reader.source else { return None };
        Some(self.model.topic_id_by_name.get(name) != Some(&id))
    }

    /// Returns whether a reader waits neither for a record nor for the error that its topic was deleted.
    pub(crate) fn is_caught_up(&self, reader: &IndexedReader) -> bool {
        self.unread_batches(reader).all(|(_, it)| self.may_skip(reader, it, it.log_offsets().end))
            && self.is_topic_deleted(reader) != Some(true)
    }

    /// Requires the trims that are due now to be done by the end of the run: see
    /// [`Self::check_acked_offsets_and_trims`].
    pub(crate) fn record_due_trims(&mut self) {
        let TopicModel { applied_index: index, log_time_ms, trim_target_offset, .. } = self.model;
        self.due_trims = DueTrims { index, log_time_ms, trim_target_offset };
    }

    /// Checks the acknowledged offsets, and that the required trims are done. The cluster must be quiescent.
    pub(crate) fn check_acked_offsets_and_trims(&self) -> Result<(), InvariantViolation> {
        for &(offset, acknowledged) in &self.acked_log_and_topic_offsets {
            let batch = self.model.batches_from(offset).first();
            let actual =
                batch.and_then(|it| Some(it.position.topic_offset()?.plus(offset.0 - it.position.offset.0)));
            if acknowledged != actual {
                return violation_error(format!(
                    "the record at offset {offset} has the topic offset {actual:?}, but got {acknowledged:?}"
                ));
            }
        }

        let DueTrims { index, log_time_ms, trim_target_offset } = self.due_trims;
        if let Some(id) = self.model.staging.overdue_at(log_time_ms) {
            return violation_error(format!("transaction {id} is still open after its timeout"));
        }
        if self.log_first_offset < trim_target_offset {
            return violation_error(format!(
                "the log still starts at {} instead of {trim_target_offset}",
                self.log_first_offset
            ));
        }

        for (name, topic) in self.topics().filter(|(_, topic)| topic.retention_change_index <= index) {
            let Some((batch, offset)) = topic.locate_record(*topic.allowed_first_offsets.start()) else {
                continue;
            };

            let is_overdue = match topic.retention {
                TopicRetention::Log => offset < trim_target_offset,
                TopicRetention::Own { age_ms, .. } => age_ms.is_some_and(|age_ms| {
                    batch.append_entry_index > topic.retention_change_index
                        && batch.log_time_ms + age_ms + age_ms / RETENTION_TOLERANCE_DIVISOR < log_time_ms
                }),
            };

            if is_overdue {
                let retention = topic.retention;
                return violation_error(format!(
                    "topic {name} still has log offset {offset}, against {retention:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns whether a topic exceeds its size limit by more than the tolerance. The tolerance does not hold for batches
/// that were written before the limit was set.
fn exceeds_size_limit(topic: &ModelTopic) -> bool {
    let kept = topic.batches_from(*topic.allowed_first_offsets.start());
    topic.retention.size_limit_bytes().zip(kept.first()).is_some_and(|(limit, oldest)| {
        let tolerance =
            oldest.run_bytes.unwrap_or(oldest.stored_bytes()).max(limit / RETENTION_TOLERANCE_DIVISOR);
        oldest.append_entry_index > topic.retention_change_index
            && kept.iter().map(ModelBatch::stored_bytes).sum::<u64>() >= limit + tolerance
    })
}
