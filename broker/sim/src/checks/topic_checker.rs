//! Compares the brokers' topics and the acknowledged topic offsets with a reference model (`topic_model.rs`).
//!
//! | when | what must hold |
//! |---|---|
//! | an entry is applied | Topic offsets are dense. A compare of a topic's end has the right result |
//! | | A topic's first offset moves only as far as a trim or its retention allows |
//! | | The log's first offset is that of the oldest retained record |
//! | a broker deletes segments | Its log still has a copy of each record of the window, a topic or a transaction |
//! | a client searches a topic | The result is the first record at the requested log offset or time |
//! | the run ends | Each acknowledged topic offset is the record's own. Retention has removed what was due |
//!
//! The checker also runs the checks of `reader_checker.rs`, `relocation_size.rs`, `staging_model.rs` and
//! `lag_model.rs`.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_broker::core::BrokerCore;
use sequor_protocol::{
    Epoch, LogBounds, Offset, OffsetSpec, ProducerId, RemovalId, Sequence, TopicInfo, UNNAMED_TOPIC,
};
use sequor_state::state_machine::StateMachine;
use sequor_wal::Index;

use super::{
    invariants::{InvariantViolation, violation_error},
    lag_model::LagModel,
    model_topic::{ModelBatch, ModelTopic},
    staging_model::WriteId,
    topic_model::{TopicEndCompare, TopicModel},
};
use crate::coverage::StateCoverageCounters;

/// A topic may exceed its age or size limit by that limit divided by this value.
const RETENTION_TOLERANCE_DIVISOR: u64 = 8;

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
    pub(super) model: TopicModel,
    /// The last entry after which a broker's state was compared with the model.
    pub(super) last_compared_index: Index,
    /// The brokers' id for the removals up to that entry. The checker passes it to readers, and does not interpret it.
    pub(super) last_removal: RemovalId,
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

    /// Records the free space that a broker with a limited volume has last measured.
    pub(crate) fn record_free_bytes(&mut self, core: &BrokerCore, free_bytes: u64) {
        self.model.relocation_sizes.record_free_bytes(core, free_bytes);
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

        let window_offset = self.model.window_offset;
        if self.model.batches_from(window_offset).first().is_some_and(|it| it.append_entry_index < start) {
            return violation_error(format!(
                "broker {id} has deleted offset {window_offset}, which is in the window"
            ));
        }

        let open = (self.model.staging.first_entry_index(), "segments deleted beside an open transaction");
        let placed = (self.first_placed_entry_index(window_offset), "segments deleted beside placed records");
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
            if let Some(lost) = topic.retained_batches().iter().find(|it| it.newest_copy_entry_index < start)
            {
                let offset = lost.topic_offsets().start;
                return violation_error(format!(
                    "broker {id} has deleted offset {offset} of topic {name}, which keeps it"
                ));
            }
        }
        Ok(())
    }

    fn topics(&self) -> impl Iterator<Item = (&String, &ModelTopic)> {
        self.model.topic_id_by_name.keys().filter_map(|name| Some((name, self.model.topic(name)?)))
    }

    /// Compares a state with the model, and narrows the model's bounds to the first offsets of that state.
    fn check_state_and_refine_model(&mut self, state: &StateMachine) -> Result<(), String> {
        self.model.staging.check_state(state)?;
        self.model.lags.check_state(state, &mut self.model.staging.coverage)?;

        if state.topics().len() + 1 != self.model.topic_id_by_name.len() {
            return Err(format!(
                "there are {} topics instead of {:?}",
                state.topics().len(),
                self.model.topic_id_by_name
            ));
        }

        for (name, actual) in state.topics().iter_from(UNNAMED_TOPIC) {
            if actual.subtopic_count() as usize + 1 != self.model.names_with_subtopics(name).len() {
                return Err(format!("topic {name} counts {} subtopics", actual.subtopic_count()));
            }
            let topic = self.model.topic(name).ok_or_else(|| format!("topic {name} must not exist"))?;
            let first = actual.first_offset();
            let found = (actual.id(), actual.own_retention(), actual.retention(), actual.end_offset());
            let expected = (topic.id, topic.own_retention, topic.retention, topic.end_offset());
            if found != expected {
                return Err(format!(
                    "topic {name} has the id, retentions and end {found:?} instead of {expected:?}"
                ));
            }

            if !topic.allowed_first_offsets.contains(&first) {
                return Err(format!(
                    "topic {name} starts at {first}, which is not in {:?}",
                    topic.allowed_first_offsets
                ));
            }
            self.model.set_first_offset(name, first);
        }
        if let Some((name, topic)) = self.topics().find(|(_, topic)| exceeds_size_limit(topic)) {
            return Err(format!("topic {name} exceeds its retention {:?}", topic.retention));
        }

        for (name, offset) in std::mem::take(&mut self.model.new_copies) {
            let extent = state.topics().get(&name).and_then(|topic| topic.extents_from(offset).next());
            if extent.is_some_and(|extent| extent.first_topic_offset < offset) {
                self.model.staging.coverage.record("relocation merged extents");
            }
        }

        self.last_compared_index = self.model.applied_index;
        self.last_removal = state.topics().removals().upper_bound().id;
        self.check_first_log_offset(state)
    }

    /// Checks that the log starts at the oldest retained record. It may start earlier until the leader has read the
    /// extents that are partly trimmed.
    fn check_first_log_offset(&self, state: &StateMachine) -> Result<(), String> {
        let oldest = self.topics().filter_map(|(_, it)| it.locate_record(*it.allowed_first_offsets.start()));
        let expected = oldest.map(|(_, offset)| offset).min().unwrap_or(state.end_offset());
        let is_exact =
            || !state.topics().iter_from(UNNAMED_TOPIC).any(|(_, it)| it.has_partly_trimmed_extent());
        let found = state.first_offset();
        if found > expected || found < expected && is_exact() {
            return Err(format!("the log starts at {found} instead of {expected}"));
        }
        Ok(())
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
                OffsetSpec::Time(wanted) => batch.position.topic.written_ms >= wanted,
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

        for (name, topic) in self.topics() {
            let Some((_, offset)) = topic.locate_record(*topic.allowed_first_offsets.start()) else {
                continue;
            };
            let is_overdue = name == UNNAMED_TOPIC && offset < trim_target_offset
                || topic.retention_change_index <= index && has_overdue_records(topic, log_time_ms);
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

/// Returns whether a topic has records that its retention had to remove by this log time, even if it was lowered after
/// they were written. Batches with the same log time may stay together.
fn has_overdue_records(topic: &ModelTopic, log_time_ms: u64) -> bool {
    let with_tolerance = |limit: u64| limit + limit / RETENTION_TOLERANCE_DIVISOR;
    let kept = topic.retained_batches();
    // The leader can only estimate the log time of a batch that precedes the change.
    let oldest = kept.iter().find(|it| it.append_entry_index > topic.retention_change_index);
    let newer = kept.iter().filter(|it| (kept[0].log_time_ms + 1..log_time_ms).contains(&it.log_time_ms));
    let newer_bytes: u64 = newer.map(ModelBatch::stored_bytes).sum();
    topic.retention.size_limit_bytes().is_some_and(|limit| newer_bytes > with_tolerance(limit))
        || oldest
            .zip(topic.retention.age_limit_ms())
            .is_some_and(|(it, age_ms)| it.log_time_ms + with_tolerance(age_ms) < log_time_ms)
}

/// Returns whether a topic exceeds its size limit by more than the tolerance. The tolerance does not hold for batches
/// that were written before the limit was set.
fn exceeds_size_limit(topic: &ModelTopic) -> bool {
    let kept = topic.retained_batches();
    topic.retention.size_limit_bytes().zip(kept.first()).is_some_and(|(limit, oldest)| {
        let tolerance =
            oldest.run_bytes.unwrap_or(oldest.stored_bytes()).max(limit / RETENTION_TOLERANCE_DIVISOR);
        oldest.append_entry_index > topic.retention_change_index
            && kept.iter().map(ModelBatch::stored_bytes).sum::<u64>() >= limit + tolerance
    })
}
