//! One topic of the reference model (`topic_model.rs`), with all batches that it ever had.

use std::ops::{Range, RangeInclusive};

use sequor_protocol::{
    BatchPosition, Offset, TopicId, TopicRetention, UNNAMED_TOPIC, batch::Batch, stored_batch,
};
use sequor_wal::Index;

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
    pub(super) trimmed_copies: Vec<(BatchPosition, Batch)>,
}

impl ModelBatch {
    /// Returns whether a batch is the original or one of its shortened copies.
    pub(super) fn has_copy(&self, position: BatchPosition, batch: &Batch) -> bool {
        let copies = self.trimmed_copies.iter().map(|(position, batch)| (*position, batch));
        let mut all = std::iter::once((self.position, &self.batch)).chain(copies);
        all.any(|(at, it)| {
            without_topic_link(at) == without_topic_link(position) && it.digest() == batch.digest()
        })
    }

    pub(super) fn topic_name(&self) -> &str {
        self.batch.topic().unwrap_or(UNNAMED_TOPIC)
    }

    /// Returns whether a copy has exactly this batch's records from the topic offset `first` on, at their positions.
    pub(super) fn matches_relocated_copy(
        &self,
        first: Offset,
        position: BatchPosition,
        copy: &Batch,
    ) -> bool {
        let skipped = first.0.saturating_sub(self.topic_offsets().start.0);
        let mut expected = BatchPosition { offset: self.position.offset.plus(skipped), ..self.position };
        expected.topic.offset = expected.topic.offset.plus(skipped);
        let ids = |batch: &Batch| (batch.producer(), batch.epoch(), batch.end_sequence());
        let (Ok(original), Ok(copy)) = (self.batch.decompressed(), copy.decompressed()) else { return false };
        without_topic_link(position) == without_topic_link(expected)
            && ids(&copy) == ids(&original)
            && copy.records().eq(original.records().skip(skipped as usize))
    }

    pub(super) fn log_offsets(&self) -> Range<Offset> {
        self.position.offset..self.position.offset.plus(self.batch.record_count().into())
    }

    pub(super) fn topic_offsets(&self) -> Range<Offset> {
        let first = self.position.topic.offset;
        first..first.plus(self.batch.record_count().into())
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        let newest = self.trimmed_copies.last().map_or(&self.batch, |(_, batch)| batch);
        (stored_batch::PREFIX_BYTES + newest.bytes().len()) as u64
    }
}

/// Clears the only field that a relocation may change.
fn without_topic_link(mut position: BatchPosition) -> BatchPosition {
    position.topic.previous = None;
    position
}

/// A topic, which may have been deleted.
#[derive(Debug)]
pub(super) struct ModelTopic {
    pub(super) id: TopicId,
    pub(super) own_retention: TopicRetention,
    /// The retention that applies.
    pub(super) retention: TopicRetention,
    /// The entry since which that retention applies.
    pub(super) retention_change_index: Index,
    /// The offsets at which the topic may start.
    pub(super) allowed_first_offsets: RangeInclusive<Offset>,
    /// All batches, including the trimmed ones.
    pub(super) batches: Vec<ModelBatch>,
    /// The first offset after each removal, and the first entry after which the checker knew of it. Both ascend.
    removals: Vec<(Offset, Index)>,
}

impl ModelTopic {
    /// Creates an empty topic. The caller then sets the retention that applies.
    pub(super) fn new(id: TopicId, own_retention: TopicRetention) -> Self {
        Self {
            id,
            own_retention,
            retention: TopicRetention::FOREVER,
            retention_change_index: 0,
            allowed_first_offsets: Offset(0)..=Offset(0),
            batches: Vec::new(),
            removals: Vec::new(),
        }
    }

    /// Records that the topic starts at `first` after the entry `index`. Returns whether it has removed records.
    pub(super) fn set_first_offset(&mut self, first: Offset, index: Index) -> bool {
        self.allowed_first_offsets = first..=first;
        let has_moved = first > self.removals.last().map_or(Offset(0), |(first, _)| *first);
        if has_moved {
            self.removals.push((first, index));
        }
        has_moved
    }

    /// Returns the entry after which the record at this topic offset was gone, or `None` if the topic retains it.
    pub(super) fn removal_index(&self, offset: Offset) -> Option<Index> {
        let position = self.removals.partition_point(|(first, _)| *first <= offset);
        self.removals.get(position).map(|(_, index)| *index)
    }

    pub(super) fn retained_batches(&self) -> &[ModelBatch] {
        self.batches_from(*self.allowed_first_offsets.start())
    }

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
    pub(super) fn retention_age_start_ms(&self, batch: &ModelBatch) -> u64 {
        if batch.append_entry_index > self.retention_change_index {
            return batch.log_time_ms;
        }

        let written_ms = |batch: &ModelBatch| batch.position.topic.written_ms;
        let later = self.batches_from(batch.topic_offsets().start).iter();
        later
            .map(|later| {
                later.log_time_ms.saturating_sub(written_ms(later).saturating_sub(written_ms(batch)))
            })
            .fold(batch.log_time_ms, u64::min)
    }

    pub(super) fn trim(&mut self, before: Offset) {
        self.allowed_first_offsets =
            before.max(*self.allowed_first_offsets.start())..=before.max(*self.allowed_first_offsets.end());
    }

    /// Allows the removal of the batches that the topic does not need to reach its size limit.
    pub(super) fn allow_trim_to_size_limit(&mut self) {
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
