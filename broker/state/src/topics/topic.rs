//! The state of one topic.

use std::sync::Arc;

use imbl::OrdMap;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BatchLocation, Offset, RetentionRule, TopicId, TopicInfo, TopicRetention};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::{extent::Extent, retention_rules::RetentionRules, writer_bytes::WriterBytes};
use crate::{cluster::ownership::PrincipalId, cpu_cost, staging::table::Run, state_hash::StateHash};

/// Retention removes whole extents. An extent therefore covers at most the topic's age or size limit divided by this.
/// The leader splits an extent that was written under a higher limit ([`SplitExtent`](crate::ops::SplitExtent)).
const EXTENTS_PER_LIMIT: u64 = 8;
/// Maximum number of extents that a size limit removes at once. The leader trims the rest in later entries.
const REMOVED_EXTENTS_MAX: usize = 64;

/// A topic: its range of offsets, its retention, and the extents that hold its records.
///
/// Invariants:
/// 1. The extents are contiguous, and end at `end_offset`. The oldest one contains `first_offset`. An empty topic has
///    none.
/// 2. `newest_extent` is the last extent, and `older_extents` has the others by their end offsets.
/// 3. `stored_bytes` is the size of all extents, and `older_extents_hash` is the sum of the hashes of `older_extents`.
#[derive(Clone, Debug)]
pub struct Topic {
    id: TopicId,
    /// The principal that has created the topic.
    pub(super) owner: PrincipalId,
    pub(super) writer_bytes: WriterBytes,
    own_retention: TopicRetention,
    retention: TopicRetention,
    first_offset: Offset,
    end_offset: Offset,
    stored_bytes: u64,
    last_removed_record_index: Index,
    removed_end_log_offset: Offset,
    older_extents: OrdMap<Offset, Arc<Extent>>,
    newest_extent: Option<Extent>,
    older_extents_hash: StateHash,
    /// The table derives this from the names of its topics.
    subtopic_count: u32,
}

/// A batch, or a run of staged batches, that is appended to a topic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendedRun {
    pub(crate) run: Run,
    pub(crate) writer: PrincipalId,
    pub(crate) log_offset: Offset,
    pub(crate) log_time_ms: u64,
    pub(crate) written_at_ms: u64,
}

/// A topic as it is stored in a checkpoint.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EncodedTopic {
    id: TopicId,
    owner: PrincipalId,
    writer_bytes: WriterBytes,
    own_retention: TopicRetention,
    retention: TopicRetention,
    first_offset: Offset,
    end_offset: Offset,
    last_removed_record_index: Index,
    removed_end_log_offset: Offset,
    extents: Vec<Extent>,
}

impl Topic {
    pub(super) fn new(
        id: TopicId,
        owner: PrincipalId,
        own_retention: TopicRetention,
        retention: TopicRetention,
    ) -> Self {
        Self {
            id,
            owner,
            writer_bytes: WriterBytes::default(),
            own_retention,
            retention,
            first_offset: Offset::default(),
            end_offset: Offset::default(),
            stored_bytes: 0,
            last_removed_record_index: 0,
            removed_end_log_offset: Offset::default(),
            older_extents: OrdMap::default(),
            newest_extent: None,
            older_extents_hash: StateHash::default(),
            subtopic_count: 0,
        }
    }

    /// Returns the id, which no other topic has ever had.
    #[must_use]
    pub fn id(&self) -> TopicId {
        self.id
    }

    /// Returns the topic's own setting.
    #[must_use]
    pub fn own_retention(&self) -> TopicRetention {
        self.own_retention
    }

    /// Returns how long the topic keeps its records. It may be outdated while the table
    /// [resolves new rules](super::topic_table::TopicTable::is_resolving_retention).
    #[must_use]
    pub fn retention(&self) -> TopicRetention {
        self.retention
    }

    /// Returns the topic offset of the first readable record.
    #[must_use]
    pub fn first_offset(&self) -> Offset {
        self.first_offset
    }

    /// Returns the topic offset that the next record will get.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.end_offset
    }

    /// Returns the stored size of the extents in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Returns an upper bound for the entries that hold a copy of a removed record, or 0 if none was removed.
    #[must_use]
    pub fn last_removed_record_index(&self) -> Index {
        self.last_removed_record_index
    }

    /// Returns the log offset after the last removed record, or 0. A partly trimmed extent gives an upper bound.
    pub(super) fn removed_end_log_offset(&self) -> Offset {
        self.removed_end_log_offset
    }

    /// Returns whether the oldest extent starts with removed records. The leader then reads it, and splits them off.
    #[must_use]
    pub fn has_partly_trimmed_extent(&self) -> bool {
        self.oldest_extent().is_some_and(|oldest| oldest.first_topic_offset < self.first_offset)
    }

    /// Returns the number of subtopics.
    #[must_use]
    pub fn subtopic_count(&self) -> u32 {
        self.subtopic_count
    }

    pub(super) fn count_new_subtopic(&mut self) {
        self.subtopic_count += 1;
    }

    /// Returns the location of the newest batch, unless the topic is empty.
    pub(crate) fn last_batch_location(&self) -> Option<BatchLocation> {
        self.newest_extent.as_ref().map(Extent::last_batch_location)
    }

    /// Iterates over the extents that have records at or after the topic offset `from`.
    pub fn extents_from(&self, from: Offset) -> impl Iterator<Item = &Extent> {
        let older = self.older_extents.range(from.plus(1)..).map(|(_, extent)| &**extent);
        older.chain(self.newest_extent.iter().filter(move |newest| newest.end_topic_offset > from))
    }

    /// Returns the extent with the first readable record.
    #[must_use]
    pub fn oldest_extent(&self) -> Option<&Extent> {
        self.older_extents.get_min().map(|(_, extent)| &**extent).or(self.newest_extent.as_ref())
    }

    pub(crate) fn newest_extent(&self) -> Option<&Extent> {
        self.newest_extent.as_ref()
    }

    /// Returns the extent that ends at this topic offset, if another one follows it.
    #[must_use]
    pub fn extent_before(&self, offset: Offset) -> Option<&Extent> {
        self.older_extents.get(&offset).map(|extent| &**extent)
    }

    /// Returns the first extent for which `is_reached` holds, with a binary search. It must hold for all later ones.
    pub fn find_extent(&self, is_reached: impl Fn(&Extent) -> bool) -> Option<&Extent> {
        let mut offsets = self.first_offset.0..self.end_offset.0;
        let mut found = None;
        while !offsets.is_empty() {
            let middle = self.extents_from(Offset(offsets.start.midpoint(offsets.end - 1))).next()?;
            if is_reached(middle) {
                offsets.end = middle.first_topic_offset.0;
                found = Some(middle);
            } else {
                offsets.start = middle.end_topic_offset.0;
            }
        }
        found
    }

    pub(super) fn describe(&self, name: &str, rules: &RetentionRules) -> TopicInfo {
        let (prefix, retention) = rules.longest_match(name);
        let Self { id, first_offset: first, end_offset: end, stored_bytes: bytes, .. } = *self;
        let last_write_ms = self.newest_extent.map(|newest| newest.last_written_at_ms);
        TopicInfo {
            name: name.to_owned(),
            id,
            first,
            end,
            retention: self.own_retention,
            effective_retention: rules.resolve(name, self.own_retention),
            retention_rule: RetentionRule { prefix: prefix.to_owned(), retention },
            bytes,
            last_write_ms,
            subtopic_count: self.subtopic_count,
        }
    }

    /// Returns the log time in milliseconds from which the leader must trim or split the oldest extent.
    pub(super) fn trim_deadline_ms(&self) -> Option<u64> {
        let oldest = self.oldest_extent()?;
        if oldest.first_topic_offset < self.first_offset
            || self.reaches_size_limit_without(oldest.stored_bytes())
            || self.needs_split_by_size(oldest)
        {
            return Some(0);
        }
        let age_ms = self.retention.age_limit_ms()?;
        let step_end_ms = oldest.first_log_time_ms.saturating_add(age_ms / EXTENTS_PER_LIMIT);
        Some(oldest.last_log_time_ms.min(step_end_ms).saturating_add(age_ms))
    }

    /// Returns whether the size limit permits the removal of the oldest `bytes` bytes.
    #[must_use]
    pub fn reaches_size_limit_without(&self, bytes: u64) -> bool {
        self.retention.size_limit_bytes().is_some_and(|limit| self.stored_bytes - bytes >= limit)
    }

    /// Returns whether the oldest extent has several batches, and keeps the topic over a step above its size limit.
    fn needs_split_by_size(&self, oldest: &Extent) -> bool {
        let is_exceeded = |limit: u64| self.stored_bytes.saturating_sub(limit) > limit / EXTENTS_PER_LIMIT;
        oldest.chain.has_several_batches() && self.retention.size_limit_bytes().is_some_and(is_exceeded)
    }

    /// Returns whether `parts` are valid, and have exactly the readable records of one extent.
    pub(crate) fn is_split_of_extent(&self, parts: &[Extent]) -> bool {
        let Some((first, last)) = parts.first().zip(parts.last()) else { return false };
        self.extents_from(first.first_topic_offset).next().is_some_and(|whole| {
            let is_valid = |part: &Extent| {
                part.first_topic_offset < part.end_topic_offset
                    && part.stored_bytes() <= whole.stored_bytes()
                    && [part.first_log_time_ms, part.last_log_time_ms, whole.last_log_time_ms].is_sorted()
            };
            first.first_topic_offset == whole.first_topic_offset.max(self.first_offset)
                && last.end_topic_offset == whole.end_topic_offset
                && parts.is_sorted_by(|one, next| one.end_topic_offset == next.first_topic_offset)
                && parts.iter().all(is_valid)
        })
    }

    /// Replaces an extent by [its parts](Self::is_split_of_extent), if there are any.
    pub(crate) fn split_extent(&mut self, parts: &[Extent]) {
        let Some(last) = parts.last() else { return };
        self.remove_extent(last.end_topic_offset);
        parts.iter().for_each(|part| self.insert_extent(*part));
    }

    /// Lowers the upper bound for the log offset after the last removed record.
    pub(crate) fn set_removed_end_log_offset(&mut self, end: Offset) {
        self.removed_end_log_offset = self.removed_end_log_offset.min(end);
    }

    pub(super) fn append(&mut self, appended: AppendedRun, chain_bytes_max: u32) {
        let AppendedRun { run, writer, log_offset, log_time_ms, written_at_ms } = appended;
        let end_topic_offset = self.end_offset.plus(run.record_count.into());
        let alone = Extent {
            first_topic_offset: self.end_offset,
            end_topic_offset,
            first_log_offset: log_offset,
            end_log_offset: log_offset.plus(run.record_count.into()),
            first_entry_index: run.first_entry_index,
            first_log_time_ms: log_time_ms,
            last_log_time_ms: log_time_ms,
            last_written_at_ms: written_at_ms,
            max_timestamp: run.max_timestamp,
            chain: run.chain,
        };

        self.writer_bytes.add(writer, alone.stored_bytes());
        let newest = self.remove_extent(self.end_offset);
        self.end_offset = end_topic_offset;
        self.insert_or_merge(newest, alone, chain_bytes_max);
        self.enforce_size_limit();
    }

    /// Inserts an extent and its predecessor, as one extent if that is small enough.
    fn insert_or_merge(&mut self, previous: Option<Extent>, extent: Extent, chain_bytes_max: u32) {
        let merged = previous.and_then(|previous| previous.merged_with(&extent, chain_bytes_max));
        match merged.filter(|merged| self.fits_retention_granularity(merged)) {
            Some(merged) => self.insert_extent(merged),
            None => previous.into_iter().chain([extent]).for_each(|extent| self.insert_extent(extent)),
        }
    }

    fn fits_retention_granularity(&self, extent: &Extent) -> bool {
        self.retention
            .size_limit_bytes()
            .is_none_or(|limit| extent.stored_bytes() <= limit / EXTENTS_PER_LIMIT)
            && (self.retention.age_limit_ms().is_none() || self.expires_as_whole(extent))
    }

    /// Returns whether the topic has an age limit that removes all records of this extent at once.
    #[must_use]
    pub fn expires_as_whole(&self, extent: &Extent) -> bool {
        let span_ms = extent.last_log_time_ms - extent.first_log_time_ms;
        self.retention.age_limit_ms().is_some_and(|age_ms| span_ms <= age_ms / EXTENTS_PER_LIMIT)
    }

    fn insert_extent(&mut self, extent: Extent) {
        self.stored_bytes += extent.stored_bytes();
        if extent.end_topic_offset == self.end_offset {
            self.newest_extent = Some(extent);
        } else {
            self.older_extents_hash += extent.state_hash();
            self.older_extents.insert(extent.end_topic_offset, Arc::new(extent));
        }
    }

    /// Removes the extent that ends at this topic offset, if there is one.
    fn remove_extent(&mut self, end: Offset) -> Option<Extent> {
        let extent = if end == self.end_offset {
            self.newest_extent.take()?
        } else {
            let older = *self.older_extents.remove(&end)?;
            self.older_extents_hash -= older.state_hash();
            older
        };
        self.stored_bytes -= extent.stored_bytes();
        Some(extent)
    }

    pub(crate) fn enforce_size_limit(&mut self) {
        for _ in 0..REMOVED_EXTENTS_MAX {
            match self.oldest_extent() {
                Some(oldest) if self.reaches_size_limit_without(oldest.stored_bytes()) => {
                    self.trim(oldest.end_topic_offset);
                }
                _ => return,
            }
        }
    }

    /// Sets the topic's own retention, and the one that applies. It removes no record yet.
    pub(super) fn set_retention(&mut self, own_retention: TopicRetention, retention: TopicRetention) {
        self.own_retention = own_retention;
        self.retention = retention;
    }

    /// Removes the records before the topic offset `before`, which is at most the end offset.
    pub(crate) fn trim(&mut self, before: Offset) {
        while let Some(&oldest) = self.oldest_extent().filter(|_| self.first_offset < before) {
            cpu_cost::charge_units(2);
            self.first_offset = before.min(oldest.end_topic_offset);
            self.record_copy_of_removed_records(oldest.last_batch_location().index);
            let kept_records = oldest.end_topic_offset.0 - self.first_offset.0;
            self.removed_end_log_offset = Offset(oldest.end_log_offset.0.saturating_sub(kept_records));
            if kept_records == 0 {
                self.remove_extent(oldest.end_topic_offset);
            }
        }
        inject_bug!(
            TopicOffsetReused,
            if self.newest_extent.is_none() {
                *self = Self::new(self.id, self.owner, self.own_retention, self.retention);
            }
        );
    }

    /// Records that the batches of the extent that contains `offset` were copied to `location`. If the copy has a
    /// `link` to the previous extent, the two are merged, which undoes the splits of earlier relocations.
    pub(crate) fn relocate_extent(
        &mut self,
        offset: Offset,
        location: BatchLocation,
        link: Option<BatchLocation>,
        chain_bytes_max: u32,
    ) {
        let Some(&original) = self.extents_from(offset).next() else { return };
        self.remove_extent(original.end_topic_offset);
        let copy = Extent {
            chain: original.chain.copied_to(location),
            first_entry_index: location.index,
            ..original
        };
        let is_linked = self.extent_before(copy.first_topic_offset).map(Extent::last_batch_location) == link;
        let previous = is_linked.then(|| self.remove_extent(copy.first_topic_offset)).flatten();
        self.insert_or_merge(previous, copy, chain_bytes_max);
    }

    /// Records that the entry `index` has a copy of removed records, which delays their erasure.
    pub(crate) fn record_copy_of_removed_records(&mut self, index: Index) {
        self.last_removed_record_index = self.last_removed_record_index.max(index);
    }

    /// Returns the hash of everything but the name.
    pub(super) fn state_hash(&self) -> StateHash {
        let limit = |limit: Option<u64>| limit.map_or(0, |limit| limit.wrapping_add(1));
        let age = limit(self.retention.age_limit_ms());
        let size = limit(self.retention.size_limit_bytes());
        let mut extents = self.older_extents_hash;
        extents += self.newest_extent.as_ref().map(Extent::state_hash).unwrap_or_default();

        let is_own = u64::from(self.own_retention != TopicRetention::Inherited);
        let Self { id, first_offset, end_offset, stored_bytes, last_removed_record_index, .. } = *self;
        StateHash::of_numbers([
            id.0,
            is_own,
            age,
            size,
            first_offset.0,
            end_offset.0,
            stored_bytes,
            last_removed_record_index,
            self.removed_end_log_offset.0,
            extents.0,
            self.owner.0,
            self.writer_bytes.state_hash().0,
        ])
    }

    /// Asserts that the extents cover the readable offsets, and recomputes their size and hash.
    pub(super) fn check_invariants(&self) {
        let extents = || self.older_extents.values().map(|extent| &**extent).chain(&self.newest_extent);
        let is_followed = |a: &&Extent, b: &&Extent| {
            a.end_topic_offset == b.first_topic_offset && a.end_log_offset <= b.first_log_offset
        };
        assert!(extents().is_sorted_by(is_followed), "the extents are contiguous: {self:?}");
        let end = self.newest_extent.map_or(self.first_offset, |newest| newest.end_topic_offset);
        assert_eq!(self.end_offset, end, "the extents end with their topic");
        let has_first =
            |it: &Extent| (it.first_topic_offset..it.end_topic_offset).contains(&self.first_offset);
        assert!(self.oldest_extent().is_none_or(has_first), "the oldest extent has the first record");
        assert!(
            self.older_extents.iter().all(|(end, it)| *end == it.end_topic_offset),
            "the index of extents"
        );

        assert_eq!(
            self.stored_bytes,
            extents().map(Extent::stored_bytes).sum::<u64>(),
            "the size of a topic"
        );
        let hashes = self.older_extents.values().map(|extent| extent.state_hash());
        assert_eq!(self.older_extents_hash, hashes.sum(), "the hash of the extents");
    }
}

impl From<&Topic> for EncodedTopic {
    fn from(topic: &Topic) -> Self {
        let Topic { id, retention, first_offset, end_offset, last_removed_record_index, .. } = *topic;
        Self {
            id,
            owner: topic.owner,
            writer_bytes: topic.writer_bytes.clone(),
            own_retention: topic.own_retention,
            retention,
            first_offset,
            end_offset,
            last_removed_record_index,
            removed_end_log_offset: topic.removed_end_log_offset,
            extents: topic.extents_from(first_offset).copied().collect(),
        }
    }
}

impl From<EncodedTopic> for Topic {
    fn from(encoded: EncodedTopic) -> Self {
        let EncodedTopic {
            id, retention, first_offset, end_offset, last_removed_record_index, extents, ..
        } = encoded;
        let mut topic = Self {
            first_offset,
            end_offset,
            last_removed_record_index,
            removed_end_log_offset: encoded.removed_end_log_offset,
            writer_bytes: encoded.writer_bytes,
            ..Self::new(id, encoded.owner, encoded.own_retention, retention)
        };
        extents.into_iter().for_each(|extent| topic.insert_extent(extent));
        topic
    }
}
