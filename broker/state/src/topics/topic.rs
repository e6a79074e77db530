//! The state of one topic.

use std::sync::Arc;

use imbl::OrdMap;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BatchLocation, Offset, TopicId, TopicInfo, TopicRetention};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::extent::Extent;
use crate::{append::batch_chain::BatchChain, cpu_cost, staging::table::Run, state_hash::StateHash};

/// Retention removes whole extents. An extent therefore covers at most the topic's age or size limit divided by this.
/// The leader splits an extent that was written under a higher limit ([`SplitExtent`](crate::ops::SplitExtent)).
const EXTENTS_PER_LIMIT: u64 = 8;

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
    retention: TopicRetention,
    first_offset: Offset,
    end_offset: Offset,
    stored_bytes: u64,
    last_removed_record_index: Index,
    /// The log offset after the last extent that was removed.
    removed_extents_end: Offset,
    older_extents: OrdMap<Offset, Arc<Extent>>,
    newest_extent: Option<Extent>,
    older_extents_hash: StateHash,
    /// The table derives this from the names of its topics.
    subtopic_count: u32,
}

/// The point from which the leader must trim or split a topic's oldest extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrimDeadline {
    /// When the log is to be trimmed past this offset.
    LogOffset(Offset),
    /// At this log time, in milliseconds.
    LogTime(u64),
}

/// A batch, or a run of staged batches, that is appended to a topic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendedRun {
    pub(crate) run: Run,
    pub(crate) log_offset: Offset,
    pub(crate) log_time_ms: u64,
    pub(crate) written_at_ms: u64,
}

/// A topic as it is stored in a checkpoint.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EncodedTopic {
    id: TopicId,
    retention: TopicRetention,
    first_offset: Offset,
    end_offset: Offset,
    last_removed_record_index: Index,
    removed_extents_end: Offset,
    extents: Vec<Extent>,
}

impl Topic {
    pub(super) fn new(id: TopicId, retention: TopicRetention) -> Self {
        Self {
            id,
            retention,
            first_offset: Offset::default(),
            end_offset: Offset::default(),
            stored_bytes: 0,
            last_removed_record_index: 0,
            removed_extents_end: Offset::default(),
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

    /// Returns how long the topic keeps its records.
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

    /// Returns an upper bound for the log offset after the last removed record, or 0 if none was removed.
    #[must_use]
    pub fn removed_end_log_offset(&self) -> Offset {
        match self.oldest_extent() {
            Some(oldest) if oldest.first_topic_offset < self.first_offset => Offset(
                oldest.end_log_offset.0.saturating_sub(oldest.end_topic_offset.0 - self.first_offset.0),
            ),
            _ => self.removed_extents_end,
        }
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

    pub(crate) fn describe(&self, name: &str) -> TopicInfo {
        let Self { id, retention, first_offset: first, end_offset: end, stored_bytes: bytes, .. } = *self;
        let last_write_ms = self.newest_extent.map(|newest| newest.last_written_at_ms);
        TopicInfo {
            name: name.to_owned(),
            id,
            first,
            end,
            retention,
            bytes,
            last_write_ms,
            subtopic_count: self.subtopic_count,
        }
    }

    pub(super) fn trim_deadline(&self) -> Option<TrimDeadline> {
        let oldest = self.oldest_extent()?;
        match self.retention {
            TopicRetention::Log => Some(TrimDeadline::LogOffset(oldest.first_log_offset)),
            TopicRetention::Own { .. } if self.needs_split_by_size(oldest) => Some(TrimDeadline::LogTime(0)),
            TopicRetention::Own { age_ms, .. } => {
                let step_end_ms = oldest.first_log_time_ms.saturating_add(age_ms? / EXTENTS_PER_LIMIT);
                Some(TrimDeadline::LogTime(oldest.last_log_time_ms.min(step_end_ms).saturating_add(age_ms?)))
            }
        }
    }

    /// Returns whether the oldest extent has several batches, and keeps the topic over a step above its size limit.
    fn needs_split_by_size(&self, oldest: &Extent) -> bool {
        // Relocated batches share one location.
        let has_several_batches =
            oldest.chain.has_several_locations() || oldest.first_log_time_ms < oldest.last_log_time_ms;
        let is_exceeded = |limit: u64| self.stored_bytes.saturating_sub(limit) > limit / EXTENTS_PER_LIMIT;
        has_several_batches && self.retention.size_limit_bytes().is_some_and(is_exceeded)
    }

    /// Replaces the oldest extent by contiguous extents with the same readable records.
    pub(crate) fn replace_oldest_extent(&mut self, parts: &[Extent]) {
        let Some((last, earlier)) = parts.split_last() else { return };
        // The parts omit the batches that are already trimmed.
        self.removed_extents_end = self.removed_end_log_offset().min(parts[0].first_log_offset);
        self.update_extent(self.first_offset, |oldest| *oldest = *last);
        for part in earlier {
            self.stored_bytes += part.stored_bytes();
            self.older_extents_hash += part.state_hash();
            self.older_extents.insert(part.end_topic_offset, Arc::new(*part));
        }
        self.enforce_size_limit();
    }

    pub(crate) fn append(&mut self, appended: AppendedRun, chain_bytes_max: u32) {
        let AppendedRun { run, log_offset, log_time_ms, written_at_ms } = appended;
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

        let merged = self.newest_extent.and_then(|newest| {
            Some(Extent {
                first_topic_offset: newest.first_topic_offset,
                first_log_offset: newest.first_log_offset,
                // Staged batches can be older than those that were appended before their commit.
                first_entry_index: newest.first_entry_index.min(run.first_entry_index),
                first_log_time_ms: newest.first_log_time_ms,
                chain: newest.chain.with_chain_appended(run.chain, chain_bytes_max)?,
                max_timestamp: newest.max_timestamp.max(run.max_timestamp),
                ..alone
            })
        });
        match merged.filter(|merged| self.fits_retention_granularity(merged)) {
            Some(merged) => self.newest_extent = Some(merged),
            None => self.push_extent(alone),
        }
        self.end_offset = end_topic_offset;
        self.stored_bytes += run.stored_bytes();
        self.enforce_size_limit();
    }

    fn fits_retention_granularity(&self, extent: &Extent) -> bool {
        let fits =
            |amount: u64, limit: Option<u64>| limit.is_none_or(|limit| amount <= limit / EXTENTS_PER_LIMIT);
        fits(extent.stored_bytes(), self.retention.size_limit_bytes())
            && fits(extent.last_log_time_ms - extent.first_log_time_ms, self.retention.age_limit_ms())
    }

    /// Adds an extent at the end. The caller updates `end_offset` and `stored_bytes`.
    fn push_extent(&mut self, extent: Extent) {
        if let Some(full) = self.newest_extent.replace(extent) {
            self.older_extents_hash += full.state_hash();
            self.older_extents.insert(full.end_topic_offset, Arc::new(full));
        }
    }

    fn enforce_size_limit(&mut self) {
        let Some(limit) = self.retention.size_limit_bytes() else { return };
        while let Some(oldest) =
            self.oldest_extent().filter(|oldest| self.stored_bytes - oldest.stored_bytes() >= limit)
        {
            self.trim(oldest.end_topic_offset);
        }
    }

    pub(crate) fn set_retention(&mut self, retention: TopicRetention) {
        self.retention = retention;
        self.enforce_size_limit();
    }

    /// Removes the records before the topic offset `before`, which is at most the end offset.
    pub(crate) fn trim(&mut self, before: Offset) {
        let first = self.first_offset;
        self.first_offset = first.max(before);
        let removed =
            self.extents_from(first).take_while(|extent| extent.first_topic_offset.max(first) < before);
        self.last_removed_record_index = removed
            .map(|extent| extent.last_batch_location().index)
            .fold(self.last_removed_record_index, Index::max);

        while let Some(&oldest) = self.oldest_extent().filter(|oldest| oldest.end_topic_offset <= before) {
            cpu_cost::charge_units(2);
            self.stored_bytes -= oldest.stored_bytes();
            self.removed_extents_end = oldest.end_log_offset;
            match self.older_extents.remove(&oldest.end_topic_offset) {
                Some(_) => self.older_extents_hash -= oldest.state_hash(),
                None => {
                    self.newest_extent = None;
                    inject_bug!(TopicOffsetReused, *self = Self::new(self.id, self.retention));
                }
            }
        }
    }

    /// Records the log offset of the first readable record, and the first entry that the rest of its extent needs.
    pub(crate) fn set_first_record_location(&mut self, log_offset: Offset, index: Index) {
        self.update_extent(self.first_offset, |oldest| {
            oldest.first_log_offset = log_offset;
            oldest.first_entry_index = index;
        });
    }

    /// Records that the readable batches of the extent that contains `offset` were copied to this location.
    pub(crate) fn relocate_extent(&mut self, offset: Offset, location: BatchLocation) {
        self.update_extent(offset, |extent| {
            extent.chain = BatchChain::new(location);
            extent.first_entry_index = location.index;
        });
    }

    /// Records that the entry `index` has a copy of removed records, which delays their erasure.
    pub(crate) fn record_copy_of_removed_records(&mut self, index: Index) {
        self.last_removed_record_index = index;
    }

    /// Applies `change` to the extent that contains `offset`, if there is one. `change` must keep the end offset.
    fn update_extent(&mut self, offset: Offset, change: impl FnOnce(&mut Extent)) {
        let Some(&before) = self.extents_from(offset).next() else { return };
        let mut after = before;
        change(&mut after);
        self.stored_bytes = self.stored_bytes - before.stored_bytes() + after.stored_bytes();

        if after.end_topic_offset == self.end_offset {
            self.newest_extent = Some(after);
        } else {
            self.older_extents_hash -= before.state_hash();
            self.older_extents_hash += after.state_hash();
            self.older_extents.insert(after.end_topic_offset, Arc::new(after));
        }
    }

    /// Returns the hash of everything but the name.
    pub(super) fn state_hash(&self) -> StateHash {
        let limit = |limit: Option<u64>| limit.map_or(0, |limit| limit.wrapping_add(1));
        let age = limit(self.retention.age_limit_ms());
        let size = limit(self.retention.size_limit_bytes());
        let mut extents = self.older_extents_hash;
        extents += self.newest_extent.as_ref().map(Extent::state_hash).unwrap_or_default();

        let is_own = u64::from(self.retention != TopicRetention::Log);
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
            self.removed_extents_end.0,
            extents.0,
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
            retention,
            first_offset,
            end_offset,
            last_removed_record_index,
            removed_extents_end: topic.removed_extents_end,
            extents: topic.extents_from(first_offset).copied().collect(),
        }
    }
}

impl From<EncodedTopic> for Topic {
    fn from(encoded: EncodedTopic) -> Self {
        let EncodedTopic {
            id, retention, first_offset, end_offset, last_removed_record_index, extents, ..
        } = encoded;
        let stored_bytes = extents.iter().map(Extent::stored_bytes).sum();
        let mut topic = Self {
            first_offset,
            end_offset,
            stored_bytes,
            last_removed_record_index,
            removed_extents_end: encoded.removed_extents_end,
            ..Self::new(id, retention)
        };
        extents.into_iter().for_each(|extent| topic.push_extent(extent));
        topic
    }
}
