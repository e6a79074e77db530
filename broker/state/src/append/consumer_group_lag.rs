//! Tracks the lag of consumer groups: how many records each group still has to process.
//!
//! Clients coordinate the groups, and store each group in a key ([`ConsumerGroupState`]). The
//! state machine decodes these keys when they are written, and counts the records that match each filter when they are
//! appended. It therefore knows a group's lag without reading the log, even if no consumer is running or the records
//! are trimmed.
//!
//! ```text
//!   an append  ──► the filter set ──► the counter of each filter that matches
//!   a commit   ──► the group reports how many records it has processed
//!   its lag     =  the counter of its filter - the records that it has processed
//! ```
//!
//! An append costs nothing for filters that match none of its records. Groups with the same filter share one counter.
//! An append updates a group only if it adds the group's first unprocessed record, or a record that the group skips.
//!
//! Staged records are counted when they are staged, and added at their commit (`staging/filter_counts.rs`).

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
    sync::Arc,
};

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    BatchPosition, ConsumerGroupState, FilterSet, GroupLag, InitialBacklogCount, KeyRange, Offset,
    RecordFilter, Rejection, Revision, TopicId, TopicPosition, TopicPrefix, TransactionId,
    batch::Batch,
    parent_or_own_name,
    stored::{KeyKind, Namespace, StoredValue as _, kinds},
};
use serde::{Deserialize, Serialize};

use crate::{
    cpu_cost,
    keys::{
        evaluated_txn::Commit,
        kv::{KeyWrite, KvView},
    },
    staging::{
        filter_counts::{COUNTS_MAX, FilterCounts, MatchCount, depends_on_records},
        table::PartId,
    },
    state_hash::StateHash,
    state_machine::StateMachine,
};

/// Maximum size in bytes of an encoded group, so that it fits into one list page together with its filter.
const GROUP_BYTES_MAX: usize = 72 << 10;
/// Maximum length in bytes of a name in a tracked filter. The feature level fixes it, unlike the limits of requests.
const FILTER_NAME_BYTES_MAX: usize = 255;
/// Maximum number of removals that one listing of groups visits. Beyond it, clients read the log to rule out a loss.
const VISITED_REMOVALS_MAX: usize = 1 << 13;
/// Beyond this number of topics, a topic prefix is assumed to select records of every producer that it matches.
const VISITED_TOPICS_MAX: usize = 1 << 11;
/// Marks a `revision_at_reset` that is no revision, but stands for a commit whose records could not be counted.
const RECOUNT_FLAG: u64 = 1 << 63;

/// All consumer groups, with the record counters from which their lag is computed. A clone is O(1).
///
/// Invariants:
/// 1. `counters_by_filter` has exactly the filters of the groups, and `filter_set` has them in the same order.
/// 2. A counter's `caught_up_groups` has the groups with its filter whose `first_unprocessed` is `None`.
/// 3. `state_hash` is the sum of the hashes of the groups and the counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConsumerGroupTable {
    /// The groups, indexed by the key that stores them.
    groups_by_key: OrdMap<Bytes, TrackedGroup>,
    counters_by_filter: OrdMap<Arc<RecordFilter>, FilterCounter>,
    filter_set: Arc<(FilterSet, Vec<Arc<RecordFilter>>)>,
    state_hash: StateHash,
}

/// Counts the records that have matched a filter since the first group with that filter was registered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FilterCounter {
    matching_record_count: u64,
    /// The offset after the last matching record.
    matched_end_offset: Offset,
    /// Number of groups with this filter.
    group_count: usize,
    /// The keys of the groups that have processed all counted records.
    caught_up_groups: OrdSet<Bytes>,
    /// The hash of the filter.
    filter_hash: StateHash,
}

/// A consumer group and its progress.
#[derive(Clone, Debug)]
struct TrackedGroup {
    group: Arc<ConsumerGroupState>,
    /// The hash of `group`.
    group_hash: StateHash,
    progress: GroupProgress,
}

/// The progress of a group through the records that match its filter.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct GroupProgress {
    /// The revision at which the group was created or its offset was last reset. `end_offset_at_reset` is the end
    /// offset of its topic, or of the log, at that time.
    revision_at_reset: Revision,
    end_offset_at_reset: Offset,
    /// A lower bound for the offsets of the initial backlog. The position of an idle group can be much older.
    backlog_start: Offset,
    /// The number of matching records that were already in the log at the last reset, once a client has counted them.
    initial_backlog: Option<InitialBacklogCount>,
    /// Number of records in the filter's counter that the group has processed or skips.
    processed_record_count: u64,
    /// A lower bound for the offset of the remaining counted records, or `None` if there are none.
    first_unprocessed: Option<Offset>,
    /// Log time in milliseconds when the group last processed a record, or when a record arrived while it was caught
    /// up.
    lagging_since_ms: u64,
}

/// What the commit of a staged transaction adds to each filter, by the filter's index.
#[derive(Debug, Default)]
pub(crate) struct TransactionMatches {
    /// The positions in these counts are offsets.
    counted: BTreeMap<usize, MatchCount>,
    /// The offsets among which an unknown number of further records match.
    uncounted: BTreeMap<usize, Range<Offset>>,
}

/// The groups and the filter counters, as stored in a checkpoint.
pub(crate) type GroupsCheckpoint =
    (Vec<(ConsumerGroupState, GroupProgress)>, Vec<(RecordFilter, u64, Offset)>);

impl FilterCounter {
    fn state_hash(&self) -> StateHash {
        StateHash::of_numbers([self.filter_hash.0, self.matching_record_count, self.matched_end_offset.0])
    }
}

impl TrackedGroup {
    fn new(group: ConsumerGroupState, progress: GroupProgress) -> Self {
        Self { group_hash: StateHash::of_value(&group), group: Arc::new(group), progress }
    }

    fn state_hash(&self) -> StateHash {
        StateHash::of_numbers([self.group_hash.0, StateHash::of_value(&self.progress).0])
    }

    /// Returns a lower bound for the offsets of the unprocessed records, or `None` if there are none.
    fn first_unprocessed(&self) -> Option<Offset> {
        let GroupProgress { first_unprocessed, initial_backlog, backlog_start, .. } = self.progress;
        let first = match self.remaining_initial_backlog() {
            0 => first_unprocessed?,
            _ => initial_backlog.map_or(backlog_start, |counted| counted.first_unprocessed),
        };
        Some(first.max(self.group.position))
    }

    /// Returns how many records that were already in the log at the last offset reset are still unprocessed, or an
    /// upper bound if no client has counted them.
    fn remaining_initial_backlog(&self) -> u64 {
        let start = self.group.position.max(self.progress.backlog_start);
        let upper_bound = self.progress.end_offset_at_reset.0.saturating_sub(start.0);
        let left =
            |counted: InitialBacklogCount| counted.records.saturating_sub(self.group.processed.earlier);
        self.progress.initial_backlog.map_or(upper_bound, left).min(upper_bound)
    }

    /// Returns whether a move to `position` passes records on both sides of an extended backlog that is not counted.
    /// [`Self::split_progress`] cannot tell them apart.
    fn passes_uncounted_backlog(&self, position: Offset) -> bool {
        let GroupProgress { revision_at_reset, end_offset_at_reset: end, initial_backlog, .. } =
            self.progress;
        revision_at_reset.0 & RECOUNT_FLAG != 0
            && initial_backlog.is_none()
            && self.group.position < end
            && end < position
    }

    /// Returns how many records of the filter's counter the group has processed up to its state `next`, and its initial
    /// backlog after that.
    fn split_progress(&self, next: &ConsumerGroupState) -> (u64, Option<InitialBacklogCount>) {
        let later = next.processed.later.saturating_sub(self.group.processed.later);
        let backlog = self.progress.initial_backlog;
        if self.progress.revision_at_reset.0 & RECOUNT_FLAG == 0 {
            return (later, backlog);
        }

        // A running member does not know that its backlog has grown, and reports those records as later ones.
        let earlier = next.processed.earlier.saturating_sub(self.group.processed.earlier);
        let passed = later.saturating_add(earlier).saturating_sub(self.remaining_initial_backlog());
        let backlog =
            backlog.map(|it| InitialBacklogCount { records: it.records.saturating_sub(later), ..it });
        (passed, backlog)
    }
}

impl ConsumerGroupTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.groups_by_key.is_empty()
    }

    /// Returns the hash of all groups, or 0 if there are none.
    pub(crate) fn state_hash(&self) -> StateHash {
        self.state_hash
    }

    pub(crate) fn to_checkpoint(&self) -> GroupsCheckpoint {
        let groups = self.groups_by_key.values().map(|tracked| ((*tracked.group).clone(), tracked.progress));
        let counters = self
            .counters_by_filter
            .iter()
            .map(|(filter, it)| ((**filter).clone(), it.matching_record_count, it.matched_end_offset));
        (groups.collect(), counters.collect())
    }

    pub(crate) fn from_checkpoint((all, counters): GroupsCheckpoint) -> Self {
        let mut groups = Self::default();
        for (group, progress) in all {
            groups.put(group.storage_key(), TrackedGroup::new(group, progress));
        }

        for (filter, records, end) in counters {
            groups.update_counter(&filter, |counter| {
                counter.matching_record_count = records;
                counter.matched_end_offset = end;
            });
        }

        groups.rebuild_filter_set();
        groups
    }

    /// Applies `change` to the counter of a filter, if it exists, and updates the hash.
    fn update_counter<T>(
        &mut self,
        filter: &RecordFilter,
        change: impl FnOnce(&mut FilterCounter) -> T,
    ) -> Option<T> {
        let counter = self.counters_by_filter.get_mut(filter)?;
        self.state_hash -= counter.state_hash();
        let changed = change(counter);
        self.state_hash += counter.state_hash();
        Some(changed)
    }

    /// Adds a group, or replaces one with the same filter.
    fn put(&mut self, key: Bytes, tracked: TrackedGroup) {
        cpu_cost::charge_units(8);
        let group = Arc::clone(&tracked.group);
        let is_caught_up = tracked.progress.first_unprocessed.is_none();
        if !self.counters_by_filter.contains_key(&group.filter) {
            let counter =
                FilterCounter { filter_hash: StateHash::of_value(&group.filter), ..FilterCounter::default() };
            self.state_hash += counter.state_hash();
            self.counters_by_filter.insert(Arc::new(group.filter.clone()), counter);
        }

        self.state_hash += tracked.state_hash();
        let before = self.groups_by_key.insert(key.clone(), tracked);
        self.state_hash -= before.as_ref().map(TrackedGroup::state_hash).unwrap_or_default();
        self.update_counter(&group.filter, |counter| {
            counter.group_count += usize::from(before.is_none());
            if is_caught_up {
                counter.caught_up_groups.insert(key)
            } else {
                counter.caught_up_groups.remove(&key)
            }
        });
    }

    fn remove(&mut self, key: &Bytes) {
        let Some(tracked) = self.groups_by_key.remove(key) else { return };
        self.state_hash -= tracked.state_hash();
        let filter = &tracked.group.filter;
        let left = self.update_counter(filter, |counter| {
            counter.caught_up_groups.remove(key);
            counter.group_count -= 1;
            counter.group_count
        });
        if left == Some(0) {
            self.state_hash -= self
                .counters_by_filter
                .remove(filter)
                .as_ref()
                .map(FilterCounter::state_hash)
                .unwrap_or_default();
        }
    }

    fn rebuild_filter_set(&mut self) {
        let filters: Vec<_> = self.counters_by_filter.keys().cloned().collect();
        filters.iter().for_each(|filter| cpu_cost::charge_bytes(filter.keys.as_ref().map_or(0, Bytes::len)));
        self.filter_set = Arc::new((FilterSet::new(filters.iter().map(|filter| &**filter)), filters));
    }

    fn groups_in_range<'a>(
        &'a self,
        keys: &KeyRange,
    ) -> impl Iterator<Item = (&'a Bytes, &'a TrackedGroup)> + use<'a> {
        self.groups_by_key.range::<_, Bytes>(match keys.clone() {
            KeyRange::One(key) => (Bound::Included(key.clone()), Bound::Included(key)),
            KeyRange::Between { from, until } => {
                let until = until.map(|until| until.max(from.clone()));
                (Bound::Included(from), until.map_or(Bound::Unbounded, Bound::Excluded))
            }
        })
    }

    /// Applies a transaction's writes to the keys of groups. `end_of` returns the end offset of a topic, or of the log,
    /// before the transaction's records. No record is removed from the log offset `removed_end` on.
    pub(crate) fn apply_commit(
        &mut self,
        commit: &Commit,
        end_of: impl Fn(Option<&str>) -> Offset,
        removed_end: Offset,
        now_ms: u64,
    ) {
        let mut values = &commit.concatenated_values[..];
        let mut filters_changed = false;
        for written in &commit.key_writes {
            match written {
                KeyWrite::Put { key, bytes, version, lease, .. } => {
                    let value;
                    (value, values) = values.split_at(*bytes as usize);
                    if kinds::GROUP_OFFSET.contains(key) {
                        let group = decode_group(key, value).filter(|_| lease.is_none());
                        let before = self.groups_by_key.get(key).map(|before| &before.group.filter);
                        if before != group.as_ref().map(|group| &group.filter) {
                            self.remove(key);
                            filters_changed = true;
                        }
                        let placed = commit.base_revision.plus(1);
                        if let Some(group) = group {
                            let end = end_of(group.filter.topic.as_deref());
                            // A new group has not appended any output records yet, so it has none to skip.
                            let is_backlog_dense = group.reads_every_offset()
                                || *version == 1
                                    && group.filter.matches_all()
                                    && group.position >= removed_end;
                            self.apply_group_write(group, is_backlog_dense, placed, end, now_ms);
                        }
                    } else if let Some((name, [])) = kinds::GROUP_BACKLOG.parse(key) {
                        self.apply_backlog_count(kinds::GROUP_OFFSET.key(name), value);
                    }
                }
                KeyWrite::Delete { keys, .. } => {
                    let deleted: Vec<_> = self.groups_in_range(keys).map(|(key, _)| key.clone()).collect();
                    deleted.iter().for_each(|key| self.remove(key));
                    filters_changed |= !deleted.is_empty();
                }
            }
        }

        if filters_changed {
            self.rebuild_filter_set();
        }
    }

    fn apply_group_write(
        &mut self,
        group: ConsumerGroupState,
        is_backlog_dense: bool,
        reset_revision: Revision,
        end_offset_at_reset: Offset,
        now_ms: u64,
    ) {
        let key = group.storage_key();
        let (records, end) = self
            .counters_by_filter
            .get(&group.filter)
            .map(|it| (it.matching_record_count, it.matched_end_offset))
            .unwrap_or_default();

        let before =
            self.groups_by_key.get(&key).filter(|it| !group.is_reset && it.group.position <= group.position);
        // The counts include the removed records that the group now skips, and their number is unknown.
        let needs_recount = before.is_some_and(|it| {
            it.group.last_skipped_removal != group.last_skipped_removal
                || group.position < end && it.passes_uncounted_backlog(group.position)
        });
        let progress = if let Some(tracked @ TrackedGroup { group: before, progress, .. }) = before {
            let (passed, initial_backlog) = tracked.split_progress(&group);
            // The group may also have moved past trimmed records, which it does not count as processed.
            let done_min = records.saturating_sub(end.0.saturating_sub(group.position.0));
            let done = progress.processed_record_count.saturating_add(passed).clamp(done_min, records);
            let waits_from_ms =
                if group.processed == before.processed { progress.lagging_since_ms } else { now_ms };
            GroupProgress {
                processed_record_count: done,
                first_unprocessed: progress.first_unprocessed.filter(|_| done < records),
                lagging_since_ms: waits_from_ms,
                initial_backlog,
                ..*progress
            }
        } else {
            let all = InitialBacklogCount {
                reset_revision,
                records: end_offset_at_reset.0.saturating_sub(group.position.0),
                first_unprocessed: group.position,
            };
            let initial_backlog = is_backlog_dense.then_some(all);
            GroupProgress {
                revision_at_reset: reset_revision,
                end_offset_at_reset,
                backlog_start: group.position,
                initial_backlog,
                processed_record_count: records,
                first_unprocessed: None,
                lagging_since_ms: now_ms,
            }
        };

        let tracked = TrackedGroup::new(group, progress);
        if needs_recount {
            self.extend_initial_backlog(key, tracked, end_offset_at_reset..end_offset_at_reset, now_ms);
        } else {
            self.put(key, tracked);
        }
    }

    fn apply_backlog_count(&mut self, key: Bytes, value: &[u8]) {
        if let Ok(counted) = InitialBacklogCount::from_bytes(value)
            && let Some(mut tracked) = self.groups_by_key.get(&key).cloned()
            && tracked.progress.revision_at_reset == counted.reset_revision
        {
            tracked.progress.initial_backlog = Some(counted);
            self.put(key, tracked);
        }
    }

    /// Counts the records of a batch at this position.
    pub(crate) fn apply_append(
        &mut self,
        producer: &str,
        batch: &Batch,
        position: &BatchPosition,
        now_ms: u64,
    ) {
        let filter_set = Arc::clone(&self.filter_set);
        for (filter_index, matched) in filter_set.0.match_batch(producer, batch, position) {
            let filter = &*filter_set.1[filter_index];
            cpu_cost::charge_units(matched.offsets.len() as u64 / 4);
            let end = matched.offsets.last().map_or(Offset(0), |last| last.plus(1));
            let own_output =
                matched.own_output_by_group.iter().map(|(group, all)| (&group[..], all.len() as u64));
            let first_for = |group: &ConsumerGroupState| matched.offsets_for_group(group).next();
            self.add_matches(filter, (matched.offsets.len() as u64, end), own_output, first_for, now_ms);
        }
    }

    /// Returns the counts of a part of a staged transaction after one more batch. `earlier` records precede the batch
    /// in the part, and `counted` has their counts, if there are any.
    pub(crate) fn count_staged_batch(
        &self,
        producer: &str,
        batch: &Batch,
        (_, earlier_parts): PartId,
        earlier: u64,
        counted: Option<&FilterCounts>,
    ) -> FilterCounts {
        let (filter_set, filters) = &*self.filter_set;
        let mut indexes = filter_set.filters_for_source(producer, batch.topic());
        cpu_cost::charge_units(indexes.len() as u64);
        indexes.retain(|index| depends_on_records(&filters[*index]));
        let is_counted = !indexes.is_empty() && earlier_parts as usize * indexes.len() <= COUNTS_MAX;
        let Some(Ok(batch)) = is_counted.then(|| batch.decompressed()) else {
            return FilterCounts::uninspected();
        };

        let offset = Offset(earlier);
        let topic =
            TopicPosition { id: TopicId(batch.topic().is_some().into()), offset, ..TopicPosition::default() };
        let matches =
            filter_set.match_batch(producer, &batch, &BatchPosition { offset, previous: None, topic });
        matches.values().for_each(|matched| cpu_cost::charge_units(matched.offsets.len() as u64 / 4));
        let hash = |index: &usize| self.counters_by_filter[&filters[*index]].filter_hash;
        let matches = indexes.iter().map(|index| (hash(index), matches.get(index)));
        match counted {
            Some(counted) => counted.with_batch(&batch, matches),
            None => FilterCounts::new(indexes.iter().map(hash)).with_batch(&batch, matches),
        }
    }

    /// Sums up the counts of a staged transaction whose records are placed next.
    pub(crate) fn match_transaction(&self, id: TransactionId, state: &StateMachine) -> TransactionMatches {
        let (filter_set, filters) = &*self.filter_set;
        let mut matches = TransactionMatches::default();
        let mut log_end = state.end_offset;
        let mut topic_ends = BTreeMap::new();
        let mut visited_pairs = 0;
        // Beyond the limit, a filter leaves this set at its next match, so that it is visited only once more.
        let mut remaining_filters: Option<FilterSet> = None;
        for part in state.staging.parts_of(id) {
            let producer = state.producers.filter_name(part.source.producer);
            let topic = part.source.topic.and_then(|id| state.topics.name_of(id));
            let topic_end = topic_ends.entry(topic).or_insert_with(|| state.readable_offsets(topic).end);
            if visited_pairs > COUNTS_MAX && remaining_filters.is_none() {
                cpu_cost::charge_units(filters.len() as u64);
                remaining_filters = Some(FilterSet::new(filters.iter().map(|filter| &**filter)));
            }

            for index in remaining_filters.as_ref().unwrap_or(filter_set).filters_for_source(&producer, topic)
            {
                cpu_cost::charge_units(1);
                visited_pairs += 1;
                let filter = &*filters[index];
                let first = if filter.topic.is_some() { *topic_end } else { log_end };
                let count = if let Some(remaining) = &mut remaining_filters {
                    remaining.remove(index, filter);
                    None
                } else {
                    let hash = self.counters_by_filter[filter].filter_hash;
                    part.filter_counts.count_at_commit(filter, hash, first, part.record_count)
                };
                match count {
                    None => _ = matches.uncounted.entry(index).or_insert(first..first),
                    Some(count) if count.record_count == 0 => {}
                    Some(count) => matches.counted.entry(index).or_default().add(count.placed_at(first)),
                }
            }
            *topic_end = topic_end.plus(part.record_count);
            log_end = log_end.plus(part.record_count);
        }

        for (index, offsets) in &mut matches.uncounted {
            offsets.end = filters[*index].topic.as_deref().map_or(log_end, |name| topic_ends[&Some(name)]);
        }
        matches
    }

    /// Adds the result of [`Self::match_transaction`] to the groups.
    pub(crate) fn apply_transaction(&mut self, matches: TransactionMatches, now_ms: u64) {
        let filter_set = Arc::clone(&self.filter_set);
        for (index, count) in matches.counted {
            let own_output = count.own_output_by_group.iter().map(|(group, all)| (&group[..], *all));
            let first_for = |group: &ConsumerGroupState| {
                let skipped = group.skipped_provenance().map_or(0, |name| count.own_output_of(name));
                (skipped < count.record_count).then_some(Offset(count.first_position))
            };
            let matched = (count.record_count, Offset(count.end_position));
            self.add_matches(&filter_set.1[index], matched, own_output, first_for, now_ms);
        }

        let uncounted: BTreeMap<_, _> =
            matches.uncounted.into_iter().map(|(index, offsets)| (&*filter_set.1[index], offsets)).collect();
        if !uncounted.is_empty() {
            cpu_cost::charge_units(self.groups_by_key.len() as u64);
            for (key, tracked) in self.groups_by_key.clone() {
                if let Some(offsets) = uncounted.get(&tracked.group.filter).cloned() {
                    self.extend_initial_backlog(key, tracked, offsets, now_ms);
                }
            }
        }
    }

    /// Makes the unprocessed records and those at the `added` offsets the group's initial backlog. Its lag is an upper
    /// bound until a client has counted them.
    fn extend_initial_backlog(
        &mut self,
        key: Bytes,
        mut tracked: TrackedGroup,
        added: Range<Offset>,
        now_ms: u64,
    ) {
        let first_unprocessed = tracked.first_unprocessed();
        let is_lagging = first_unprocessed.is_some();
        // The sum grows with each extension, so a count from before it is rejected.
        let version = added.end.0.wrapping_add(tracked.group.last_skipped_removal.0);
        tracked.progress = GroupProgress {
            revision_at_reset: Revision(RECOUNT_FLAG | version),
            end_offset_at_reset: added.end,
            backlog_start: first_unprocessed.map_or(added.start, |first| first.min(added.start)),
            initial_backlog: None,
            processed_record_count: self.counters_by_filter[&tracked.group.filter].matching_record_count,
            first_unprocessed: None,
            lagging_since_ms: if is_lagging { tracked.progress.lagging_since_ms } else { now_ms },
        };
        self.put(key, tracked);
    }

    /// Adds `count` records that match a filter and end at the offset `end`. `own_output` has the number that each
    /// group skips. `first_for` returns a lower bound for those that a group has to process, if there are any.
    fn add_matches<'a>(
        &mut self,
        filter: &RecordFilter,
        (count, end): (u64, Offset),
        own_output: impl Iterator<Item = (&'a [u8], u64)>,
        first_for: impl Fn(&ConsumerGroupState) -> Option<Offset>,
        now_ms: u64,
    ) {
        let caught_up = self.update_counter(filter, |counter| {
            counter.matching_record_count += count;
            counter.matched_end_offset = end;
            counter.caught_up_groups.clone()
        });

        for (family, skipped) in own_output {
            let number = filter.partition.map(|partition| format!("/{}", partition.number));
            let name = format!("{}{}", String::from_utf8_lossy(family), number.unwrap_or_default());
            let key = kinds::GROUP_OFFSET.key(&name);
            let is_target = |it: &&TrackedGroup| {
                it.group.filter == *filter && it.group.skipped_provenance() == Some(family)
            };
            if let Some(mut tracked) = self.groups_by_key.get(&key).filter(is_target).cloned() {
                tracked.progress.processed_record_count += skipped;
                self.put(key, tracked);
            }
        }

        for key in caught_up.unwrap_or_default() {
            let mut tracked = self.groups_by_key[&key].clone();
            tracked.progress.first_unprocessed = first_for(&tracked.group);
            if tracked.progress.first_unprocessed.is_some() {
                if tracked.remaining_initial_backlog() == 0 {
                    tracked.progress.lagging_since_ms = now_ms;
                }
                self.put(key, tracked);
            }
        }
    }

    /// Returns the lag at `now_ms` of each group whose state key is in `keys`.
    pub(crate) fn lags(
        &self,
        keys: &KeyRange,
        state: &StateMachine,
        now_ms: u64,
    ) -> impl Iterator<Item = GroupLag> {
        let removals = state.topics.removals();
        let mut budget = VISITED_REMOVALS_MAX;
        self.groups_in_range(keys).map(move |(_, tracked)| {
            let mut lag = self.lag(tracked, state, now_ms);
            let ConsumerGroupState { filter, last_skipped_removal, .. } = &*tracked.group;
            if filter.topic.is_none() && lag.may_have_missed_records() {
                lag.removed_end =
                    removals.end_after(*last_skipped_removal, filter.topic_prefix.as_ref(), &mut budget);
            }
            lag
        })
    }

    /// Returns the lag of a group. For a group of several topics, `removed_end` is the bound for all topics.
    fn lag(&self, tracked: &TrackedGroup, state: &StateMachine, log_time_ms: u64) -> GroupLag {
        let TrackedGroup { group, progress, .. } = tracked;
        let kv = state.kv();
        let log = state.readable_offsets(group.filter.topic.as_deref());
        let counter = &self.counters_by_filter[&group.filter];
        let earlier = tracked.remaining_initial_backlog();
        let later = counter.matching_record_count.saturating_sub(progress.processed_record_count);
        let removals = state.topics.removals().upper_bound();
        let count = |kind: KeyKind, name: &str| kv.count_in_range(&kind.range_for_name(name)) as u64;
        GroupLag {
            group: (**group).clone(),
            records: earlier + later,
            is_exact: earlier == 0 || progress.initial_backlog.is_some(),
            first_unprocessed: tracked.first_unprocessed().unwrap_or(log.end.max(group.position)),
            until: self.unprocessed_end(tracked),
            first: if group.filter.topic_prefix.is_some() { Offset(0) } else { log.start },
            removed_end: if group.filter.topic.is_some() { log.start } else { removals.end },
            last_removal: removals.id,
            waiting_ms: if earlier + later > 0 {
                log_time_ms.saturating_sub(progress.lagging_since_ms)
            } else {
                0
            },
            members: count(kinds::LOCK_ENTRY, &Namespace::GROUP.lock_name(group.parent_or_own_name()))
                + count(kinds::GROUP_MEMBER, &group.name),
            dead_letters: count(kinds::DEAD_LETTER, &group.name),
            reset_revision: progress.revision_at_reset,
            since: progress.end_offset_at_reset,
        }
    }

    /// Returns an exclusive upper bound for the offsets of a group's unprocessed records.
    fn unprocessed_end(&self, TrackedGroup { group, progress, .. }: &TrackedGroup) -> Offset {
        let counter = &self.counters_by_filter[&group.filter];
        if counter.matching_record_count > progress.processed_record_count {
            counter.matched_end_offset
        } else {
            progress.end_offset_at_reset
        }
    }

    /// Checks that no group names this topic or its subtopics, and that no other group may still need their records.
    pub(crate) fn check_topic_unused(&self, topic: &str, state: &StateMachine) -> Result<(), Rejection> {
        inject_bug!(TopicInUseAdmitted, return Ok(()));
        cpu_cost::charge_units(self.groups_by_key.len() as u64 / 4);
        let names = state.topics.names_with_subtopics(topic);
        let topics = || names.iter().filter_map(|name| state.topics.get(name));
        let start =
            topics().filter_map(|it| Some(it.oldest_extent()?.first_log_offset)).min().unwrap_or_default();
        let end =
            topics().filter_map(|it| Some(it.newest_extent()?.end_log_offset)).max().unwrap_or_default();
        let needs_topic = |tracked: &&TrackedGroup| {
            let filter = &tracked.group.filter;
            let prefix = filter.topic_prefix.as_ref().map(|TopicPrefix { prefix }| prefix.as_str());
            match filter.topic.as_deref().or(prefix.filter(|prefix| parent_or_own_name(prefix) != *prefix)) {
                Some(name) => parent_or_own_name(name) == topic,
                None => {
                    filter.selects_topic(topic)
                        && tracked.first_unprocessed().is_some_and(|first| first < end)
                        && start < self.unprocessed_end(tracked)
                }
            }
        };
        match self.groups_by_key.values().find(needs_topic) {
            Some(it) => Err(Rejection::TopicInUse {
                group: it.group.parent_or_own_name().to_owned(),
                topic: topic.to_owned(),
            }),
            None => Ok(()),
        }
    }

    /// Checks that every group that filters by the producer `name` has processed all of that producer's records, which
    /// end at `end_offset`.
    ///
    /// # Errors
    /// Returns [`Rejection::ProducerInUse`] with the first such group.
    pub(crate) fn check_producer_consumed(
        &self,
        name: &str,
        end_offset: Offset,
        state: &StateMachine,
    ) -> Result<(), Rejection> {
        // The filters without a producer sort first.
        let filters = self.counters_by_filter.keys().rev().take_while(|filter| filter.producer.is_some());
        let filters: Vec<_> =
            filters.filter(|it| it.matches_producer(name) && may_have_records(name, it, state)).collect();
        if filters.is_empty() {
            return Ok(());
        }

        let reads = |it: &&TrackedGroup| filters.iter().any(|filter| ***filter == it.group.filter);
        for GroupLag { group, records, first_unprocessed: open, until, first, .. } in
            self.groups_by_key.values().filter(reads).map(|it| self.lag(it, state, 0))
        {
            // `end_offset` is a log offset, so it is no bound for a group that reads a topic.
            let offset = open.max(first);
            let until = if group.filter.topic.is_some() { until } else { until.min(end_offset) };
            // The deletion of a group begins with its own producer.
            if records > 0 && offset < until && group.output_producer_name() != name {
                return Err(Rejection::ProducerInUse {
                    group: group.parent_or_own_name().to_owned(),
                    producer: name.to_string(),
                    offset,
                });
            }
        }
        Ok(())
    }

    /// Recomputes the counters, the index of the filters and the hash. Asserts that each group has its key in `kv`.
    pub(crate) fn check_invariants(&self, kv: &KvView) {
        let rebuilt = Self::from_checkpoint(self.to_checkpoint());
        assert_eq!(self.counters_by_filter, rebuilt.counters_by_filter, "the counters of the groups");
        assert_eq!(self.filter_set, rebuilt.filter_set, "the index of the groups' filters");
        assert_eq!(self.state_hash, rebuilt.state_hash, "the hash of the groups");
        for (key, TrackedGroup { group, progress, .. }) in &self.groups_by_key {
            assert!(kv.mod_revision(key).is_some(), "group {} has no key", group.name);
            let matched = self.counters_by_filter[&group.filter].matching_record_count;
            assert!(
                progress.processed_record_count <= matched,
                "group {} is ahead of its filter",
                group.name
            );
        }
    }
}

/// Returns `false` if a producer has never written to any of the topics that a filter selects.
fn may_have_records(producer: &str, filter: &RecordFilter, state: &StateMachine) -> bool {
    let counts = state.producers.record_counts(producer);
    let may_have_written = |topic: &str| counts.get(topic) != Some(0) && state.topics.get(topic).is_some();
    let Some(topics) = &filter.topic_prefix else {
        return filter.topic.as_deref().is_none_or(may_have_written);
    };
    // The name of a topic's first partition does not start with the prefix `NAME#`.
    if topics.parent_topic().is_some_and(may_have_written) {
        return true;
    }

    let prefix = topics.prefix.as_str();
    let names =
        state.topics.iter_from(prefix).map(|(name, _)| name).take_while(|name| name.starts_with(prefix));
    names.enumerate().any(|(visited, name)| {
        visited == VISITED_TOPICS_MAX || topics.matches(name) && may_have_written(name)
    })
}

/// Decodes the group that is stored in a key. Returns `None` for a partitioned group or an invalid value.
fn decode_group(key: &Bytes, value: &[u8]) -> Option<ConsumerGroupState> {
    let group = ConsumerGroupState::from_bytes(value).ok()?;
    (is_within_limits(&group, value.len()) && group.partitions.is_none() && group.storage_key() == key)
        .then_some(group)
}

/// Returns whether the brokers can track a group whose stored value has `value_bytes` bytes.
pub(crate) fn is_within_limits(group: &ConsumerGroupState, value_bytes: usize) -> bool {
    let names = [&group.filter.topic, &group.filter.producer];
    let has_short_names =
        names.into_iter().flatten().all(|name| (1..=FILTER_NAME_BYTES_MAX).contains(&name.len()));
    let is_valid =
        |topics: &TopicPrefix| group.filter.topic.is_none() && topics.prefix.len() <= FILTER_NAME_BYTES_MAX;
    value_bytes <= GROUP_BYTES_MAX
        && has_short_names
        && group.filter.topic_prefix.as_ref().is_none_or(is_valid)
}
