//! The state of one topic.

use std::sync::Arc;

use imbl::OrdMap;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BatchLocation, Offset, TopicId, TopicInfo, TopicRetention};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::extent::Extent;
use crate::{append::batch_chain::BatchChain, cpu_cost, state_hash::StateHash};

/// Retention removes whole extents. An extent therefore covers at most the topic's age or size limit divided by this.
/// The leader splits an extent that was written under a higher limit ([`SplitExtent`](crate::ops::SplitExtent)).
const EXTENTS_PER_LIMIT: u64 = 8;

/// A topic: its range of offsets, its retention, and the extents that hold its records.
///
/// Invariants:
/// 1. The extents are contiguous, and end at `end`. The oldest one contains `first`. An empty topic has none.
/// 2. `newest` is the last extent, and `older` has the others by their end offsets.
/// 3. `bytes` is the size of all extents, and `older_hash` is the sum of the hashes of `older`.
#[derive(Clone, Debug)]
pub struct Topic {
    id: TopicId,
    retention: TopicRetention,
    first: Offset,
    end: Offset,
    bytes: u64,
    removed_index: Index,
    older: OrdMap<Offset, Arc<Extent>>,
    newest: Option<Extent>,
    older_hash: StateHash,
}

/// The point from which the leader must trim or split a topic's oldest extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrimDeadline {
    /// When the log is to be trimmed past this offset.
    LogOffset(Offset),
    /// At this log time, in milliseconds.
    LogTime(u64),
}

/// A batch that is appended to a topic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendedBatch {
    pub(crate) log_offset: Offset,
    pub(crate) count: u32,
    pub(crate) location: BatchLocation,
    pub(crate) log_time_ms: u64,
    pub(crate) written_ms: u64,
}

/// A topic as it is stored in a checkpoint.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EncodedTopic {
    id: TopicId,
    retention: TopicRetention,
    first: Offset,
    end: Offset,
    removed_index: Index,
    extents: Vec<Extent>,
}

impl Topic {
    pub(super) fn new(id: TopicId, retention: TopicRetention) -> Self {
        let (first, end, older, older_hash) = Default::default();
        Self { id, retention, first, end, bytes: 0, removed_index: 0, older, newest: None, older_hash }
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
    pub fn first(&self) -> Offset {
        self.first
    }

    /// Returns the topic offset that the next record will get.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns the stored size of the extents in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns an upper bound for the entries that hold a copy of a removed record, or 0 if none was removed.
    #[must_use]
    pub fn removed_index(&self) -> Index {
        self.removed_index
    }

    /// Returns the location of the newest batch, unless the topic is empty.
    pub(crate) fn last(&self) -> Option<BatchLocation> {
        self.newest.as_ref().map(Extent::last)
    }

    /// Iterates over the extents that have records at or after the topic offset `from`.
    pub fn extents_from(&self, from: Offset) -> impl Iterator<Item = &Extent> {
        let older = self.older.range(from.plus(1)..).map(|(_, extent)| &**extent);
        older.chain(self.newest.iter().filter(move |newest| newest.end > from))
    }

    /// Returns the extent with the first readable record.
    #[must_use]
    pub fn oldest(&self) -> Option<&Extent> {
        self.older.get_min().map(|(_, extent)| &**extent).or(self.newest.as_ref())
    }

    /// Returns the first extent for which `is_reached` holds, with a binary search. It must hold for all later ones.
    pub fn find_extent(&self, is_reached: impl Fn(&Extent) -> bool) -> Option<&Extent> {
        let (mut offsets, mut found) = (self.first.0..self.end.0, None);
        while !offsets.is_empty() {
            let middle = self.extents_from(Offset(offsets.start.midpoint(offsets.end - 1))).next()?;
            match is_reached(middle) {
                true => (offsets.end, found) = (middle.start.0, Some(middle)),
                false => offsets.start = middle.end.0,
            }
        }
        found
    }

    pub(crate) fn describe(&self, name: &str) -> TopicInfo {
        let Self { id, retention, first, end, bytes, .. } = *self;
        let last_write_ms = self.newest.map(|newest| newest.last_written_ms);
        TopicInfo { name: name.to_owned(), id, first, end, retention, bytes, last_write_ms }
    }

    pub(super) fn trim_deadline(&self) -> Option<TrimDeadline> {
        let oldest = self.oldest()?;
        match self.retention {
            TopicRetention::Log => Some(TrimDeadline::LogOffset(oldest.first_log_offset)),
            TopicRetention::Own { .. } if self.needs_split_by_size(oldest) => Some(TrimDeadline::LogTime(0)),
            TopicRetention::Own { age_ms, .. } => {
                let step_end_ms = oldest.first_time_ms.saturating_add(age_ms? / EXTENTS_PER_LIMIT);
                Some(TrimDeadline::LogTime(oldest.last_time_ms.min(step_end_ms).saturating_add(age_ms?)))
            }
        }
    }

    /// Returns whether the oldest extent has several batches, and keeps the topic over a step above its size limit.
    fn needs_split_by_size(&self, oldest: &Extent) -> bool {
        // Relocated batches share one location.
        let has_several_batches =
            oldest.chain.has_several_locations() || oldest.first_time_ms < oldest.last_time_ms;
        let is_exceeded = |limit: u64| self.bytes.saturating_sub(limit) > limit / EXTENTS_PER_LIMIT;
        has_several_batches && self.retention.bytes().is_some_and(is_exceeded)
    }

    /// Replaces the oldest extent by contiguous extents with the same readable records.
    pub(crate) fn replace_oldest(&mut self, parts: &[Extent]) {
        let Some((last, earlier)) = parts.split_last() else { return };
        self.update_extent(self.first, |oldest| *oldest = *last);
        for part in earlier {
            self.bytes += part.bytes();
            self.older_hash += part.state_hash();
            self.older.insert(part.end, Arc::new(*part));
        }
        self.enforce_size_limit();
    }

    pub(crate) fn append(&mut self, batch: AppendedBatch, chain_bytes_max: u32) {
        let (start, end) = (self.end, self.end.plus(batch.count.into()));
        let alone = Extent {
            start,
            end,
            first_log_offset: batch.log_offset,
            end_log_offset: batch.log_offset.plus(batch.count.into()),
            first_index: batch.location.index,
            first_time_ms: batch.log_time_ms,
            last_time_ms: batch.log_time_ms,
            last_written_ms: batch.written_ms,
            chain: BatchChain::new(batch.location),
        };
        let merged = self.newest.and_then(|newest| {
            let Extent { start, first_log_offset, first_index, first_time_ms, chain, .. } = newest;
            let chain = chain.extended(batch.location, chain_bytes_max)?;
            Some(Extent { start, first_log_offset, first_index, first_time_ms, chain, ..alone })
        });
        match merged.filter(|merged| self.is_within_granularity(merged)) {
            Some(merged) => self.newest = Some(merged),
            None => self.push(alone),
        }
        (self.end, self.bytes) = (end, self.bytes + u64::from(batch.location.bytes));
        self.enforce_size_limit();
    }

    fn is_within_granularity(&self, extent: &Extent) -> bool {
        let fits =
            |amount: u64, limit: Option<u64>| limit.is_none_or(|limit| amount <= limit / EXTENTS_PER_LIMIT);
        fits(extent.bytes(), self.retention.bytes())
            && fits(extent.last_time_ms - extent.first_time_ms, self.retention.age_ms())
    }

    /// Adds an extent at the end. The caller updates `end` and `bytes`.
    fn push(&mut self, extent: Extent) {
        if let Some(full) = self.newest.replace(extent) {
            self.older_hash += full.state_hash();
            self.older.insert(full.end, Arc::new(full));
        }
    }

    fn enforce_size_limit(&mut self) {
        let Some(limit) = self.retention.bytes() else { return };
        while let Some(oldest) = self.oldest().filter(|oldest| self.bytes - oldest.bytes() >= limit) {
            self.trim(oldest.end);
        }
    }

    pub(crate) fn set_retention(&mut self, retention: TopicRetention) {
        self.retention = retention;
        self.enforce_size_limit();
    }

    /// Removes the records before the topic offset `before`, which is at most the end offset.
    pub(crate) fn trim(&mut self, before: Offset) {
        let first = self.first;
        self.first = first.max(before);
        let removed = self.extents_from(first).take_while(|extent| extent.start.max(first) < before);
        self.removed_index = removed.map(|extent| extent.last().index).fold(self.removed_index, Index::max);
        while let Some(&oldest) = self.oldest().filter(|oldest| oldest.end <= before) {
            cpu_cost::spend(2);
            self.bytes -= oldest.bytes();
            match self.older.remove(&oldest.end) {
                Some(_) => self.older_hash -= oldest.state_hash(),
                None => {
                    self.newest = None;
                    inject_bug!(TopicOffsetReused, *self = Self::new(self.id, self.retention));
                }
            }
        }
    }

    /// Records the log offset of the first readable record and the entry that holds it.
    pub(crate) fn locate_first(&mut self, log_offset: Offset, index: Index) {
        self.update_extent(self.first, |oldest| {
            (oldest.first_log_offset, oldest.first_index) = (log_offset, index);
        });
    }

    /// Records that the readable batches of the extent that contains `offset` were copied to this location.
    pub(crate) fn relocate(&mut self, offset: Offset, location: BatchLocation) {
        self.update_extent(offset, |extent| {
            (extent.chain, extent.first_index) = (BatchChain::new(location), location.index);
        });
    }

    /// Applies `change` to the extent that contains `offset`, if there is one. `change` must keep the end offset.
    fn update_extent(&mut self, offset: Offset, change: impl FnOnce(&mut Extent)) {
        let Some(&before) = self.extents_from(offset).next() else { return };
        let mut after = before;
        change(&mut after);
        self.bytes = self.bytes - before.bytes() + after.bytes();
        if after.end == self.end {
            self.newest = Some(after);
        } else {
            self.older_hash -= before.state_hash();
            self.older_hash += after.state_hash();
            self.older.insert(after.end, Arc::new(after));
        }
    }

    /// Returns the hash of everything but the name.
    pub(super) fn state_hash(&self) -> StateHash {
        let limit = |limit: Option<u64>| limit.map_or(0, |limit| limit.wrapping_add(1));
        let (age, size) = (limit(self.retention.age_ms()), limit(self.retention.bytes()));
        let mut extents = self.older_hash;
        extents += self.newest.as_ref().map(Extent::state_hash).unwrap_or_default();
        let is_own = u64::from(self.retention != TopicRetention::Log);
        let Self { id, first, end, bytes, removed_index, .. } = *self;
        StateHash::of([id.0, is_own, age, size, first.0, end.0, bytes, removed_index, extents.0])
    }
}

impl From<&Topic> for EncodedTopic {
    fn from(topic: &Topic) -> Self {
        let Topic { id, retention, first, end, removed_index, .. } = *topic;
        Self {
            id,
            retention,
            first,
            end,
            removed_index,
            extents: topic.extents_from(first).copied().collect(),
        }
    }
}

impl From<EncodedTopic> for Topic {
    fn from(EncodedTopic { id, retention, first, end, removed_index, extents }: EncodedTopic) -> Self {
        let bytes = extents.iter().map(Extent::bytes).sum();
        let mut topic = Self { first, end, bytes, removed_index, ..Self::new(id, retention) };
        extents.into_iter().for_each(|extent| topic.push(extent));
        topic
    }
}
