//! A reference model of the topics, built from the committed log. It shares no code with the state machine's topics.
//!
//! The model keeps every batch that was ever written, and has no extents and no index. Retention may remove records at
//! any time within a tolerance, so the model has a lower and an upper bound for the first offset of each topic.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::{
    BatchPosition, CompareOp, Offset, ProducerId, Sequence, StoredBatch, TopicChange, TopicId,
    TopicRetention, UNNAMED_TOPIC, batch::Batch, stored_batch,
};
use sequor_state::{
    entry_effects::{Commit, EntryEffect, EntryEffectIter},
    ops::{ChangeTopic, Placement, RelocateRecords, TrimTopic},
};
use sequor_wal::Index;

use super::{
    lag_model::LagModel,
    model_topic::{ModelBatch, ModelTopic},
    relocation_size::RelocationSizeChecker,
    staging_model::{StagedBatch, StagingModel},
};

/// The only compare of a transaction: a topic, an operator, and the offset to compare the topic's end with.
/// `Equal` stands for `Compare::TopicUnchanged`, which also compares the id.
pub(crate) type TopicEndCompare = (&'static str, CompareOp, Offset, Option<TopicId>);

/// The topics and the batches after an entry of the log.
#[derive(Debug)]
pub(super) struct TopicModel {
    /// The last applied entry.
    pub(super) applied_index: Index,
    pub(super) log_time_ms: u64,
    /// The highest log offset up to which a trim of the records without a topic was requested.
    pub(super) trim_target_offset: Offset,
    /// The log offset at which the window starts.
    pub(super) window_offset: Offset,
    /// The entry of the newest removal under each topic name.
    pub(super) last_removal_index_by_name: BTreeMap<String, Index>,
    /// The topic and the first topic offset of each copy, until the checker takes them.
    pub(super) new_copies: Vec<(String, Offset)>,
    pub(super) relocation_sizes: RelocationSizeChecker,
    rules: BTreeMap<String, TopicRetention>,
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

impl Default for TopicModel {
    fn default() -> Self {
        Self {
            applied_index: 0,
            log_time_ms: 0,
            trim_target_offset: Offset(0),
            window_offset: Offset(0),
            last_removal_index_by_name: BTreeMap::new(),
            new_copies: Vec::new(),
            relocation_sizes: RelocationSizeChecker::default(),
            rules: BTreeMap::new(),
            topic_id_by_name: [(UNNAMED_TOPIC.to_owned(), TopicId::UNNAMED)].into(),
            compare_by_txn: BTreeMap::new(),
            staging: StagingModel::default(),
            lags: LagModel::default(),
            topics: [(TopicId::UNNAMED, ModelTopic::new(TopicId::UNNAMED, TopicRetention::Inherited))].into(),
            producer_names: BTreeMap::new(),
            batches: Vec::new(),
        }
    }
}

impl TopicModel {
    /// Returns the topic that has this name now.
    pub(super) fn topic(&self, name: &str) -> Option<&ModelTopic> {
        self.topic_with_id(*self.topic_id_by_name.get(name)?)
    }

    fn topic_mut(&mut self, name: &str) -> Option<&mut ModelTopic> {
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

    /// Returns a batch as its topic lists it. Only that list knows the relocated copies.
    pub(super) fn with_copies(&self, batch: &ModelBatch) -> &ModelBatch {
        &self.topics[&batch.position.topic.id].batches_from(batch.position.topic.offset)[0]
    }

    /// Returns the entry after which the record of a batch at this log offset was gone, or `None` if it is retained.
    pub(super) fn removal_index(&self, batch: &ModelBatch, offset: Offset) -> Option<Index> {
        let start = batch.position.topic;
        self.topics[&start.id].removal_index(start.offset.plus(offset.0 - batch.position.offset.0))
    }

    /// Records the exact offset at which a topic starts now.
    pub(super) fn set_first_offset(&mut self, name: &str, first: Offset) {
        let index = self.applied_index;
        if self.topic_mut(name).is_some_and(|topic| topic.set_first_offset(first, index)) {
            self.last_removal_index_by_name.insert(name.to_owned(), index);
        }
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
            self.relocation_sizes.check_effect(&effect, self.applied_index)?;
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
                    self.window_offset = self.window_offset.max(trim.op.before);
                }
                EntryEffect::AdvanceWindow(advance) => {
                    self.window_offset = self.window_offset.max(advance.op.start.offset);
                }
                EntryEffect::SetRetentionRule(rule) => {
                    self.rules.insert(rule.op.prefix, rule.op.retention);
                    self.resolve_retentions();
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
        let id = TopicId(self.topics.len() as u64);
        self.topic_id_by_name.insert(name.to_owned(), id);
        self.topics.insert(id, ModelTopic::new(id, retention));
        self.resolve_retentions();
    }

    /// Gives each topic its own retention, or else that of its longest prefix with a rule.
    fn resolve_retentions(&mut self) {
        for (name, id) in &self.topic_id_by_name {
            let topic = self.topics.get_mut(id).expect("the model keeps every topic");
            let rules =
                (0..=name.len()).rev().filter_map(|length| self.rules.get(name.get(..length)?).copied());
            let mut candidates = std::iter::once(topic.own_retention).chain(rules);
            let retention =
                candidates.find(|it| *it != TopicRetention::Inherited).unwrap_or(TopicRetention::FOREVER);
            if retention != topic.retention {
                topic.retention = retention;
                topic.retention_change_index = self.applied_index;
            }
        }
    }

    fn existing_topic_mut(&mut self, name: &str) -> Result<&mut ModelTopic, String> {
        self.topic_mut(name).ok_or_else(|| format!("topic {name} is changed, but does not exist"))
    }

    fn create_topic_of(&mut self, batch: &Batch) {
        if let Some(name) = batch.topic().filter(|name| self.topic(name).is_none()) {
            self.create_topic(name, TopicRetention::Inherited);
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

        let name = appended.topic_name();
        let topic = self.existing_topic_mut(name)?;
        let found = (position.topic.id, position.topic.offset);
        let expected = (topic.id, topic.end_offset());
        if found != expected {
            return Err(format!("a batch of topic {name:?} is at {found:?} instead of {expected:?}"));
        }
        topic.batches.push(appended.clone());
        topic.allow_trim_to_size_limit();
        self.batches.push(appended);
        Ok(())
    }

    fn check_topic_end_compare(&mut self, commit: &Commit) -> Result<(), String> {
        let Some((name, operator, given, id)) =
            self.compare_by_txn.remove(&(commit.producer, commit.first_sequence))
        else {
            return Ok(());
        };
        let end = self.topic(name).map(ModelTopic::end_offset).unwrap_or_default();
        let is_replaced = end > Offset(0) && self.topic_id_by_name.get(name) != id.as_ref();
        let holds = operator.evaluate(&end, &given) && !(operator == CompareOp::Equal && is_replaced);
        if holds != commit.failed_compare_index.is_none() {
            return Err(format!(
                "topic {name} ends at {end}, but `{operator:?} {given}` has the wrong result"
            ));
        }
        Ok(())
    }

    fn change_topic(&mut self, ChangeTopic { name, change }: &ChangeTopic) -> Result<(), String> {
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
                    self.existing_topic_mut(name)?.own_retention = retention;
                    self.resolve_retentions();
                    self.existing_topic_mut(name)?.allow_trim_to_size_limit();
                }
            }
            TopicChange::Trim(id, before) if current == Some(id) => {
                self.existing_topic_mut(name)?.trim(before);
            }
            TopicChange::Delete(id) if current == Some(id) => {
                self.lags.delete_topic(name);
                for name in &self.names_with_subtopics(name) {
                    let end = self.existing_topic_mut(name)?.end_offset();
                    self.set_first_offset(name, end);
                    self.topic_id_by_name.remove(name);
                }
            }
            _ => return Err(format!("{change:?} is applied to topic {name}, whose id is {current:?}")),
        }
        for subtopic in change.subtopic_names(name) {
            if self.topic(&subtopic).is_none() {
                let retention = self.existing_topic_mut(name)?.own_retention;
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
        topic.allow_trim_to_size_limit();
        let is_expired = |(batch, log_offset): (&ModelBatch, Offset)| {
            name == UNNAMED_TOPIC && log_offset < trim_target_offset
                || topic.retention.age_limit_ms().is_some_and(|age_ms| {
                    topic.retention_age_start_ms(batch).saturating_add(age_ms) <= log_time_ms
                })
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
        RelocateRecords { topic_name, first_offset, parts, mut batches, .. }: RelocateRecords,
    ) -> Result<(), String> {
        let index = self.applied_index;
        for part in parts.iter().skip(1) {
            let next = self.existing_topic_mut(&topic_name)?.batches_from(part.first_topic_offset).first();
            let is_placed = next.is_some_and(|it| it.newest_copy_entry_index < it.append_entry_index);
            self.staging.coverage.record(if is_placed {
                "relocation split an extent at placed records"
            } else {
                "relocation split an extent"
            });
        }
        let topic = self.existing_topic_mut(&topic_name)?;
        for part in parts.iter().filter(|_| topic.retention.age_limit_ms().is_some()) {
            let last = topic.locate_record(Offset(part.end_topic_offset.0 - 1));
            if last.is_some_and(|(batch, _)| part.last_log_time_ms < topic.retention_age_start_ms(batch)) {
                return Err(format!("a relocation lets {part:?} of topic {topic_name:?} expire early"));
            }
        }
        self.new_copies.push((topic_name.clone(), first_offset));

        let topic = self.existing_topic_mut(&topic_name)?;
        while !batches.is_empty() {
            let copy = StoredBatch::take_verified(&mut batches).map_err(|error| error.to_string())?;
            let batch = Batch::parse(copy.batch).map_err(|error| error.to_string())?;
            let at = topic.batches.partition_point(|it| it.log_offsets().end <= copy.position.offset);
            match topic.batches.get_mut(at) {
                Some(it) if it.matches_relocated_copy(first_offset, copy.position, &batch) => {
                    it.newest_copy_entry_index = index;
                    if copy.position.offset != it.position.offset {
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
