//! A reference model of the topics, built from the committed log. It shares no code with the state machine's topics.
//!
//! The model keeps every batch that was ever written, and has no extents and no index. Retention may remove records at
//! any time within a tolerance, so the model has a lower and an upper bound for the first offset of each topic.

use std::{
    collections::BTreeMap,
    ops::{Range, RangeInclusive},
};

use bytes::Bytes;
use sequor_protocol::{
    BatchPosition, CompareOp, Offset, ProducerId, Sequence, StoredBatch, TopicChange, TopicId,
    TopicRetention, batch::Batch, stored_batch,
};
use sequor_state::{
    entry_effects::{Commit, EntryEffect, EntryEffectIter},
    ops::{ChangeTopic, Placement, RelocateRecords, TrimTopic},
};
use sequor_wal::Index;

use super::{
    lag_model::LagModel,
    staging_model::{StagedBatch, StagingModel},
};

/// The only compare of a transaction: a topic, an operator, and the offset to compare the topic's end with.
pub(crate) type TopicEndCompare = (&'static str, CompareOp, Offset);

/// A batch of the log.
#[derive(Clone, Debug)]
pub(super) struct ModelBatch {
    pub(super) position: BatchPosition,
    pub(super) batch: Batch,
    /// The entry that appended the batch.
    pub(super) append_entry_index: Index,
    /// The entry with the newest copy of the batch.
    pub(super) newest_copy_entry_index: Index,
    pub(super) log_time_ms: u64,
    /// If the batch was staged: the size of its run in bytes, which retention removes as a whole.
    pub(super) run_bytes: Option<u64>,
    /// The copies that relocations made without the trimmed records, oldest first.
    trimmed_copies: Vec<(BatchPosition, Batch)>,
}

impl ModelBatch {
    /// Iterates over the original and its shortened copies, oldest first.
    pub(super) fn original_and_trimmed_copies(&self) -> impl Iterator<Item = (BatchPosition, &Batch)> {
        let copies = self.trimmed_copies.iter().map(|(position, batch)| (*position, batch));
        std::iter::once((self.position, &self.batch)).chain(copies)
    }

    /// Returns whether a copy has exactly this batch's records from the topic offset `first` on, at their positions.
    fn matches_relocated_copy(&self, first: Offset, position: BatchPosition, copy: &Batch) -> bool {
        let skipped = first.0.saturating_sub(self.topic_offsets().start.0);
        let mut expected = BatchPosition { offset: self.position.offset.plus(skipped), ..self.position };
        expected.topic.iter_mut().for_each(|topic| topic.offset = topic.offset.plus(skipped));
        let ids = |batch: &Batch| (batch.producer(), batch.epoch(), batch.end_sequence());
        let (Ok(original), Ok(copy)) = (self.batch.decompressed(), copy.decompressed()) else { return false };
        position == expected
            && ids(&copy) == ids(&original)
            && copy.records().eq(original.records().skip(skipped as usize))
    }
    pub(super) fn log_offsets(&self) -> Range<Offset> {
        self.position.offset..self.position.offset.plus(self.batch.record_count().into())
    }

    /// Returns the topic offsets of the records. The batch must have a topic.
    pub(super) fn topic_offsets(&self) -> Range<Offset> {
        let first = self.position.topic_offset().expect("the batch has a topic");
        first..first.plus(self.batch.record_count().into())
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        let newest = self.trimmed_copies.last().map_or(&self.batch, |(_, batch)| batch);
        (self.position.encoded_prefix_len() + newest.bytes().len()) as u64
    }
}

/// A topic, which may have been deleted.
#[derive(Debug)]
pub(super) struct ModelTopic {
    pub(super) id: TopicId,
    pub(super) retention: TopicRetention,
    /// The entry that set the retention.
    pub(super) retention_change_index: Index,
    /// The offsets at which the topic may start.
    pub(super) allowed_first_offsets: RangeInclusive<Offset>,
    /// All batches, including the trimmed ones.
    pub(super) batches: Vec<ModelBatch>,
}

impl ModelTopic {
    pub(super) fn end_offset(&self) -> Offset {
        self.batches.last().map(|last| last.topic_offsets().end).unwrap_or_default()
    }

    /// Returns the batches that have a record at or after this topic offset.
    pub(super) fn batches_from(&self, offset: Offset) -> &[ModelBatch] {
        &self.batches[self.batches.partition_point(|batch| batch.topic_offsets().end <= offset)..]
    }

    /// Returns the batch that contains this topic offset, and the log offset of that record.
    pub(super) fn locate_record(&self, offset: Offset) -> Option<(&ModelBatch, Offset)> {
        let batch = self.batches_from(offset).first()?;
        Some((batch, batch.position.offset.plus(offset.0 - batch.topic_offsets().start.0)))
    }

    /// Returns the earliest log time from which the age of a batch may count. For a batch that is older than the
    /// retention, the leader may derive it from a later batch and the wall-clock time between the two.
    fn retention_age_start_ms(&self, batch: &ModelBatch) -> u64 {
        if batch.append_entry_index > self.retention_change_index {
            return batch.log_time_ms;
        }

        let written_ms = |batch: &ModelBatch| batch.position.topic.map_or(0, |topic| topic.written_ms);
        let later = self.batches_from(batch.topic_offsets().start).iter();
        later
            .map(|later| {
                later.log_time_ms.saturating_sub(written_ms(later).saturating_sub(written_ms(batch)))
            })
            .fold(batch.log_time_ms, u64::min)
    }

    fn trim(&mut self, before: Offset) {
        self.allowed_first_offsets =
            before.max(*self.allowed_first_offsets.start())..=before.max(*self.allowed_first_offsets.end());
    }

    /// Allows the removal of the batches that the topic does not need to reach its size limit.
    fn allow_trim_to_size_limit(&mut self) {
        let Some(limit) = self.retention.size_limit_bytes() else { return };
        let mut bytes = 0;
        let oldest_needed = self.batches.iter().rfind(|batch| {
            bytes += batch.stored_bytes();
            bytes >= limit
        });
        if let Some(batch) = oldest_needed {
            self.allowed_first_offsets = *self.allowed_first_offsets.start()
                ..=batch.topic_offsets().start.max(*self.allowed_first_offsets.end());
        }
    }
}

/// The topics and the batches after an entry of the log.
#[derive(Debug, Default)]
pub(super) struct TopicModel {
    /// The last applied entry.
    pub(super) applied_index: Index,
    pub(super) log_time_ms: u64,
    /// The highest offset up to which a trim of the log was requested.
    pub(super) trim_target_offset: Offset,
    /// The ids of the topics that exist.
    pub(super) topic_id_by_name: BTreeMap<String, TopicId>,
    /// The compares of the transactions that clients have sent, by producer and first sequence number.
    pub(super) compare_by_txn: BTreeMap<(ProducerId, Sequence), TopicEndCompare>,
    pub(super) staging: StagingModel,
    pub(super) lags: LagModel,
    /// Every topic that ever existed.
    topics: BTreeMap<TopicId, ModelTopic>,
    producer_names: BTreeMap<ProducerId, String>,
    batches: Vec<ModelBatch>,
}

impl TopicModel {
    /// Returns the topic that has this name now.
    pub(super) fn topic(&self, name: &str) -> Option<&ModelTopic> {
        self.topic_with_id(*self.topic_id_by_name.get(name)?)
    }

    pub(super) fn topic_mut(&mut self, name: &str) -> Option<&mut ModelTopic> {
        self.topics.get_mut(self.topic_id_by_name.get(name)?)
    }

    pub(super) fn names_with_subtopics(&self, name: &str) -> Vec<String> {
        let is_included = |other: &&String| {
            other.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('#'))
        };
        self.topic_id_by_name.keys().filter(is_included).cloned().collect()
    }

    /// Returns the topic with this id, even if it was deleted.
    pub(super) fn topic_with_id(&self, id: TopicId) -> Option<&ModelTopic> {
        self.topics.get(&id)
    }

    /// Returns the batches that have a record at or after this log offset.
    pub(super) fn batches_from(&self, offset: Offset) -> &[ModelBatch] {
        &self.batches[self.batches.partition_point(|batch| batch.log_offsets().end <= offset)..]
    }

    /// Returns whether the producer with this name wrote the batch.
    pub(super) fn is_written_by(&self, batch: &ModelBatch, producer: &str) -> bool {
        self.producer_names.get(&batch.batch.producer()).is_some_and(|name| name == producer)
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// Fails with a description if the entry does something that the model does not allow.
    pub(super) fn apply(&mut self, data: &Bytes) -> Result<(), String> {
        self.applied_index += 1;
        if data.is_empty() {
            return Ok(());
        }

        let effects = EntryEffectIter::from_entry_data(data.clone()).map_err(|error| error.to_string())?;
        self.log_time_ms = effects.header.log_time_ms;
        for effect in effects {
            let effect = effect.map_err(|error| error.to_string())?;
            let placed = self.staging.apply(&effect, self.applied_index, self.log_time_ms)?;
            match effect {
                EntryEffect::StageBatch(staged) => self.create_topic_of(&staged.op.batch()),
                EntryEffect::Placement(placement) => self.place(&placement.op, placed)?,
                EntryEffect::OpenProducer(open) => {
                    self.producer_names.insert(open.leader_assignment.id, open.op.name);
                }
                EntryEffect::Append(append) => {
                    self.create_topic_of(&append.op.batch);
                    self.append(append.op.batch, append.leader_assignment, self.applied_index, None)?;
                }
                EntryEffect::Commit(commit) => self.check_topic_end_compare(&commit.op)?,
                EntryEffect::Trim(trim) => {
                    self.trim_target_offset = self.trim_target_offset.max(trim.op.before);
                }
                EntryEffect::ChangeTopic(change) => self.change_topic(&change.op)?,
                EntryEffect::TrimTopic(trim) => self.apply_retention_trim(&trim.op)?,
                EntryEffect::SplitExtent(split) => {
                    self.existing_topic_mut(&split.op.topic_name)?.allow_trim_to_size_limit();
                }
                EntryEffect::RelocateRecords(relocate) => self.relocate(relocate.op)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn create_topic(&mut self, name: &str, retention: TopicRetention) {
        let id = TopicId(self.topics.len() as u64 + 1);
        let allowed_first_offsets = Offset(0)..=Offset(0);
        let topic = ModelTopic {
            id,
            retention,
            retention_change_index: self.applied_index,
            allowed_first_offsets,
            batches: Vec::new(),
        };
        self.topic_id_by_name.insert(name.to_owned(), id);
        self.topics.insert(id, topic);
    }

    fn existing_topic_mut(&mut self, name: &str) -> Result<&mut ModelTopic, String> {
        self.topic_mut(name).ok_or_else(|| format!("topic {name} is changed, but does not exist"))
    }

    fn create_topic_of(&mut self, batch: &Batch) {
        if let Some(name) = batch.topic().filter(|name| self.topic(name).is_none()) {
            self.create_topic(name, TopicRetention::Log);
        }
    }

    fn place(&mut self, placement: &Placement, batches: Vec<StagedBatch>) -> Result<(), String> {
        let run_bytes = batches.iter().map(|it| stored_batch::stored_bytes(&it.batch) as u64).sum();
        let mut earlier = 0;
        for StagedBatch { batch, entry_index, .. } in batches {
            let position = placement.position_after(earlier);
            earlier += u64::from(batch.record_count());
            self.append(batch, position, entry_index, Some(run_bytes))?;
        }
        Ok(())
    }

    /// Appends a batch whose records are in the entry `entry_index`.
    fn append(
        &mut self,
        batch: Batch,
        position: BatchPosition,
        entry_index: Index,
        run_bytes: Option<u64>,
    ) -> Result<(), String> {
        let producer = self.producer_names.get(&batch.producer()).map_or("", String::as_str);
        self.lags.append(producer, &batch, &position)?;

        let Self { applied_index, log_time_ms, .. } = *self;
        let appended = ModelBatch {
            position,
            batch,
            append_entry_index: applied_index,
            newest_copy_entry_index: entry_index,
            run_bytes,
            log_time_ms,
            trimmed_copies: Vec::new(),
        };

        if let Some(name) = appended.batch.topic() {
            let topic = self.existing_topic_mut(name)?;
            let found = position.topic.map(|it| (it.id, it.offset));
            let expected = (topic.id, topic.end_offset());
            if found != Some(expected) {
                return Err(format!("a batch of topic {name} is at {found:?} instead of {expected:?}"));
            }
            topic.batches.push(appended.clone());
            topic.allow_trim_to_size_limit();
        }

        self.batches.push(appended);
        Ok(())
    }

    fn check_topic_end_compare(&mut self, commit: &Commit) -> Result<(), String> {
        let Some((name, operator, given)) =
            self.compare_by_txn.remove(&(commit.producer, commit.first_sequence))
        else {
            return Ok(());
        };
        let end = self.topic(name).map(ModelTopic::end_offset).unwrap_or_default();
        if operator.evaluate(&end, &given) != commit.failed_compare_index.is_none() {
            return Err(format!(
                "topic {name} ends at {end}, but `{operator:?} {given}` has the wrong result"
            ));
        }
        Ok(())
    }

    fn change_topic(&mut self, ChangeTopic { name, change }: &ChangeTopic) -> Result<(), String> {
        let index = self.applied_index;
        let current = self.topic_id_by_name.get(name).copied();
        match *change {
            TopicChange::Create(retention) | TopicChange::CreateWithSubtopics(retention, _)
                if current.is_none() =>
            {
                self.create_topic(name, retention);
            }
            TopicChange::AddSubtopics(id, _) if current == Some(id) => {}
            TopicChange::SetRetention(id, retention) if current == Some(id) => {
                for name in &self.names_with_subtopics(name) {
                    let topic = self.existing_topic_mut(name)?;
                    topic.retention = retention;
                    topic.retention_change_index = index;
                    topic.allow_trim_to_size_limit();
                }
            }
            TopicChange::Trim(id, before) if current == Some(id) => {
                self.existing_topic_mut(name)?.trim(before);
            }
            TopicChange::Delete(id) if current == Some(id) => {
                self.lags.delete_topic(name);
                self.names_with_subtopics(name)
                    .iter()
                    .for_each(|name| _ = self.topic_id_by_name.remove(name));
            }
            _ => return Err(format!("{change:?} is applied to topic {name}, whose id is {current:?}")),
        }
        for subtopic in change.subtopic_names(name) {
            if self.topic(&subtopic).is_none() {
                let retention = self.existing_topic_mut(name)?.retention;
                self.create_topic(&subtopic, retention);
            }
        }
        Ok(())
    }

    /// Applies a trim that the leader has initiated. The topic's retention must allow it.
    fn apply_retention_trim(
        &mut self,
        TrimTopic { name, new_first_offset, .. }: &TrimTopic,
    ) -> Result<(), String> {
        let Self { trim_target_offset, log_time_ms, .. } = *self;
        let topic = self.existing_topic_mut(name)?;
        let is_expired = |(batch, log_offset): (&ModelBatch, Offset)| match topic.retention {
            TopicRetention::Log => log_offset < trim_target_offset,
            TopicRetention::Own { age_ms, .. } => age_ms.is_some_and(|age_ms| {
                topic.retention_age_start_ms(batch).saturating_add(age_ms) <= log_time_ms
            }),
        };

        if new_first_offset > topic.allowed_first_offsets.end()
            && !topic.locate_record(Offset(new_first_offset.0 - 1)).is_some_and(is_expired)
        {
            return Err(format!(
                "topic {name} is trimmed to {new_first_offset}, against its retention {:?}",
                topic.retention
            ));
        }

        topic.trim(*new_first_offset);
        Ok(())
    }

    fn relocate(
        &mut self,
        RelocateRecords { topic_name, first_offset, mut batches, .. }: RelocateRecords,
    ) -> Result<(), String> {
        let index = self.applied_index;
        let topic = self.existing_topic_mut(&topic_name)?;
        while !batches.is_empty() {
            let copy = StoredBatch::take_verified(&mut batches).map_err(|error| error.to_string())?;
            let batch = Batch::parse(copy.batch).map_err(|error| error.to_string())?;
            let at = topic.batches.partition_point(|it| it.log_offsets().end <= copy.position.offset);
            match topic.batches.get_mut(at) {
                Some(it) if it.matches_relocated_copy(first_offset, copy.position, &batch) => {
                    it.newest_copy_entry_index = index;
                    if copy.position != it.position {
                        it.trimmed_copies.push((copy.position, batch));
                    }
                }
                _ => {
                    return Err(format!(
                        "a relocated batch of topic {topic_name} differs: {:?}",
                        copy.position
                    ));
                }
            }
        }
        Ok(())
    }
}
