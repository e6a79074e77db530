//! Log subscriptions, which deliver committed records in order, directly from the memory-mapped log.
//!
//! A subscription remembers the Raft index of its next offset, so it can continue without a search. A delivery consists
//! of slices of the log itself: for each entry, the runs of adjacent batches. The first batch may start before the
//! requested offset.
//!
//! A subscription to a topic or to one producer does not scan the log. Each of its deliveries reads one chain of that
//! topic's or producer's batches (`chain_reader.rs`). Before the window, every reader of several topics merges their
//! chains instead (`topic_merge.rs`). Within the window, it meets removed records too, and skips them or fails.
//!
//! A scan that meets the placement of staged batches reads them from their earlier entries.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    BatchPosition, Offset, ProducerId, RecordFilter, Rejection, Response, SubscribeRequest,
    SubscriptionBatches, TopicError, TopicId, UNNAMED_TOPIC, batch::Batch,
};
use sequor_state::{
    entry_effects::{EntryEffect, EntryEffectIter, Placement},
    state_machine::StateMachine,
    topics::topic::Topic,
};
use sequor_wal::{Index, PrefetchTask, ReadBlockingPolicy};

use super::{
    ReadResult,
    topic_merge::{MergeStep, TopicMerge},
};
use crate::core::{
    HaltReason,
    applied_state::{
        chain_reader::{ChainKind, ChainRead, ChainReader},
        indexed_state_machine::AppliedView,
    },
    replica::prefetch_for_scan,
};

/// Maximum number of producer names that a subscription remembers having sent. Beyond that, it clears the set and sends
/// names again.
const SENT_NAMES_MAX: usize = 4096;
/// Maximum size of the producer names in one delivery in bytes, so that they fit into a frame's body.
const NAMES_BYTES_MAX: usize = 32 << 10;
/// Maximum bytes of the log that a filter may skip in one delivery. The delivery then ends, which reports the scan
/// position to the reader and lets other readers be served.
const SKIPPED_BYTES_MAX: usize = 256 << 10;
/// The cost of checking one record's key, expressed as bytes of the log skipped without inspection.
const KEY_CHECK_COST_BYTES: usize = 64;
/// A reader decompresses a whole delivery. Its batches may exceed the size limit by this factor after that.
const DELIVERY_EXPANSION_MAX: usize = 4;
/// Bytes that each name takes in a delivery in addition to its text.
const NAME_OVERHEAD_BYTES: usize = 16;

/// A reader's position in the log or in a topic, and its filter.
#[derive(Debug)]
pub struct Subscription {
    next_offset: Offset,
    /// The `next` of the last delivery. No record from here to `next_offset` matches the filter.
    last_sent_next_offset: Offset,
    next_scan_index: Option<Index>,
    producers_with_name_sent: BTreeSet<ProducerId>,
    filter: RecordFilter,
    progress_notify_offset: Option<Offset>,
    /// The id of the topic, once it exists.
    topic_id: Option<TopicId>,
    chain_reader: ChainReader,
    merge: Option<Box<TopicMerge>>,
}

impl From<SubscribeRequest> for Subscription {
    fn from(SubscribeRequest { from, filter, progress_at, topic_id }: SubscribeRequest) -> Self {
        Self {
            next_offset: from,
            last_sent_next_offset: from,
            next_scan_index: None,
            producers_with_name_sent: BTreeSet::new(),
            filter,
            progress_notify_offset: progress_at,
            topic_id,
            chain_reader: ChainReader::default(),
            merge: None,
        }
    }
}

impl Subscription {
    /// Creates a subscription that starts at `from`.
    #[must_use]
    pub fn new(from: Offset) -> Self {
        Self::with_filter(from, RecordFilter::default())
    }

    /// Creates a subscription that skips batches without a record that matches the filter.
    #[must_use]
    pub fn with_filter(from: Offset, filter: RecordFilter) -> Self {
        SubscribeRequest::filtered(from, filter).into()
    }

    /// Returns the next offset to deliver.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    pub(super) fn filter(&self) -> &RecordFilter {
        &self.filter
    }

    pub(super) fn topic(&self) -> Option<&str> {
        self.filter.topic.as_deref()
    }

    /// Returns whether the subscription has read all records of its topic, or of the log.
    pub(super) fn is_caught_up(&self, state: &StateMachine) -> bool {
        self.next_offset >= state.readable_offsets(self.topic()).end
    }

    /// Returns whether the reader has not been told of the current end offset, or of a change of its topic that ends
    /// the subscription.
    pub(super) fn has_unsent_progress(&self, state: &StateMachine) -> bool {
        self.needs_progress_notification(state.readable_offsets(self.topic()).end)
            || self.is_topic_deleted(state)
            || state.check_no_subtopic_is_missed(&self.filter).is_err()
    }

    fn is_topic_deleted(&self, state: &StateMachine) -> bool {
        let current = self.topic().and_then(|name| state.topics().get(name)).map(Topic::id);
        inject_bug!(TopicIdIgnored, return false);
        self.topic_id.is_some_and(|id| current != Some(id))
    }

    /// Returns whether the subscription follows chains of batches instead of scanning the log.
    fn uses_batch_index(&self) -> bool {
        self.topic().or(self.filter.single_producer_name()).is_some() && self.filter.topic_prefix.is_none()
    }

    /// Returns the offset that the reader waits for, unless a delivery has reported it.
    pub(super) fn pending_progress_offset(&self) -> Option<Offset> {
        self.progress_notify_offset.filter(|offset| self.needs_progress_notification(*offset))
    }

    /// Returns whether no delivery has reported this offset yet.
    pub(super) fn needs_progress_notification(&self, offset: Offset) -> bool {
        self.last_sent_next_offset < offset
    }

    /// Skips the records before `offset`, none of which match the filter. No entry before the index `at` has a later
    /// record.
    pub(super) fn advance_to(&mut self, offset: Offset, at: Index) {
        if offset >= self.next_offset {
            self.next_offset = offset;
            self.next_scan_index = Some(at);
            self.merge = None;
        }
    }

    /// Returns the index at which to continue scanning, or `None` if the subscription is caught up or uses the index.
    fn next_entry_index(&self, applied: AppliedView<'_>) -> Option<Index> {
        let at = || {
            self.next_scan_index
                .unwrap_or_else(|| applied.state.offset_index().index_lower_bound(self.next_offset.0))
        };
        (!self.uses_batch_index() && !self.is_caught_up(applied.machine()))
            .then(|| at().max(applied.log().first_index()))
    }

    /// Returns the next committed records: about `bytes_max` bytes, but at least one batch. Unless `wait` allows
    /// blocking, a scan ends before the first entry that is not in memory.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if the log cannot be read, an entry cannot be decoded, or records are missing from the
    /// log.
    pub(in crate::core) fn read(
        &mut self,
        applied: AppliedView<'_>,
        bytes_max: usize,
        wait: ReadBlockingPolicy,
    ) -> Result<ReadResult, HaltReason> {
        if self.producers_with_name_sent.len() > SENT_NAMES_MAX {
            self.producers_with_name_sent.clear();
        }

        let state = applied.machine();
        let next = self.next_offset;
        let Range { start: first, end } = state.readable_offsets(self.topic());
        if let Some(name) = self.topic() {
            if self.is_topic_deleted(state) {
                return Ok(ReadResult::Ready(Response::Rejected(TopicError::Deleted.into_rejection(name))));
            }
            self.topic_id = state.topics().get(name).map(Topic::id);
        }

        if let Err(rejection) = state.check_no_subtopic_is_missed(&self.filter) {
            return Ok(ReadResult::Ready(Response::Rejected(rejection)));
        }
        if self.topic().is_none() {
            self.merge = self
                .merge
                .take()
                .or_else(|| TopicMerge::start_if_needed(&self.filter, state, next).map(Box::new));
        } else if next < first {
            return Ok(ReadResult::Ready(Response::Rejected(
                state.out_of_range_rejection(self.topic(), next),
            )));
        }

        let uses_index = self.uses_batch_index();
        let index = self.next_entry_index(applied);
        let mut builder = DeliveryBuilder {
            applied,
            producers_with_name_sent: &mut self.producers_with_name_sent,
            filter: &self.filter,
            delivery: SubscriptionBatches { next, end, names: Vec::new(), chunks: Vec::new() },
            remaining_bytes: bytes_max,
            skipped_bytes: 0,
            producer_names_bytes: 0,
            has_batch: false,
            is_full: false,
            failure: None,
        };

        let is_merging = self.merge.is_some();
        if is_merging {
            self.next_scan_index = None;
            if let Err(fetch) = builder.add_merged_batches(&mut self.merge)?
                && builder.delivery.next == next
            {
                return Ok(ReadResult::NeedsDiskRead(vec![fetch]));
            }
        } else if !uses_index {
            let index = self.next_scan_index.insert(index.unwrap_or(applied.state.applied_index() + 1));
            if let Some(fetch) = builder.scan_entries(index, &mut self.chain_reader, wait)?
                && builder.delivery.next == next
            {
                return Ok(ReadResult::NeedsDiskRead(vec![fetch]));
            }
        } else if next < end
            && let Err(fetch) = builder.add_chained_batches(&mut self.chain_reader)?
        {
            return Ok(ReadResult::NeedsDiskRead(vec![fetch]));
        }

        let DeliveryBuilder { delivery, failure, .. } = builder;
        // The reader first gets what precedes the loss. The next call finds it again.
        if let Some(rejection) = failure.filter(|_| delivery.next == next) {
            return Ok(ReadResult::Ready(Response::Rejected(rejection)));
        }
        // An empty delivery keeps an unfinished merge scheduled.
        let has_moved = is_merging || self.needs_progress_notification(delivery.next);
        self.next_offset = delivery.next;
        self.last_sent_next_offset = delivery.next;
        Ok(if has_moved { ReadResult::Ready(Response::Delivery(delivery)) } else { ReadResult::Pending })
    }
}

/// Assembles one delivery.
struct DeliveryBuilder<'a> {
    applied: AppliedView<'a>,
    producers_with_name_sent: &'a mut BTreeSet<ProducerId>,
    filter: &'a RecordFilter,
    delivery: SubscriptionBatches,
    remaining_bytes: usize,
    skipped_bytes: usize,
    producer_names_bytes: usize,
    /// Whether the delivery has a batch.
    has_batch: bool,
    is_full: bool,
    /// Why the subscription must end.
    failure: Option<Rejection>,
}

impl DeliveryBuilder<'_> {
    /// Adds the batches of the entries from `index` on, and advances `index` to where the next delivery continues.
    /// Returns a disk read if the scan has stopped because its next batch is not in memory.
    fn scan_entries(
        &mut self,
        index: &mut Index,
        reader: &mut ChainReader,
        wait: ReadBlockingPolicy,
    ) -> Result<Option<PrefetchTask>, HaltReason> {
        let last = self.applied.state.applied_index();
        inject_bug!(FollowerServesUncommitted if !self.applied.replica.is_leader(), let last = {
            self.delivery.end = Offset(u64::MAX);
            self.applied.log().last_index()
        });

        while self.delivery.next < self.delivery.end && *index <= last && self.remaining_bytes > 0 {
            let Some(data) = self.applied.entry_data_at(*index, wait)? else {
                return Ok(Some(prefetch_for_scan(self.applied.log(), *index)));
            };
            let before = self.delivery.next;
            let fetch = self.add_entry(*index, &data, reader)?;
            if self.is_full || fetch.is_some() {
                return Ok(fetch);
            }
            *index += 1;
            if self.delivery.next == before {
                // A relocation or a sequencer can write gigabytes without a record.
                *index = self.applied.state.offset_index().index_lower_bound(before.0).max(*index);
            }
        }
        Ok(None)
    }

    /// Adds the batches of the next chain of the filter's topic or producer.
    fn add_chained_batches(&mut self, reader: &mut ChainReader) -> ChainRead<()> {
        let state = self.applied.machine();
        let from = self.delivery.next;
        let chain = match (&self.filter.topic, self.filter.single_producer_name()) {
            (Some(name), _) => {
                let extent = state.topics().get(name).and_then(|topic| topic.extents_from(from).next());
                extent.map(|extent| {
                    (ChainKind::Topic, extent.last_batch_location(), Some(extent.end_topic_offset))
                })
            }
            (None, producer) => {
                let chain = producer.and_then(|name| state.producers().first_chain_from(name, from));
                chain.map(|(last, until)| (ChainKind::Producer, last, until))
            }
        };
        let Some((kind, last, until)) = chain else {
            self.delivery.next = self.delivery.end;
            return Ok(Ok(()));
        };

        Ok(reader.read_batches(self.applied, kind, last, from)?.map(|batches| {
            for chained in batches {
                let is_added = if kind == ChainKind::Topic {
                    self.try_add_batch(&chained.batch, chained.first_offset, chained.encoded.len())
                } else {
                    self.try_add_scanned_batch(&chained.batch, &chained.position, chained.encoded.len())
                };
                if is_added {
                    self.push_chunk(chained.encoded);
                }
                if self.is_full {
                    return;
                }
            }
            self.delivery.next = until.unwrap_or(self.delivery.end);
        }))
    }

    /// Adds the next batches of a merge, and removes the merge when it is finished.
    fn add_merged_batches(&mut self, merge: &mut Option<Box<TopicMerge>>) -> ChainRead<()> {
        while !self.is_full
            && let Some(running) = merge
        {
            match running.step(self.applied, self.delivery.next)? {
                Err(fetch) => return Ok(Err(fetch)),
                // The batch starts with removed records. The reader skips them if a delivery has ended after them.
                Ok(MergeStep::Batch(start, chained))
                    if start > chained.position.offset.max(self.delivery.next) =>
                {
                    self.delivery.next = start;
                    self.is_full = true;
                }
                Ok(MergeStep::Batch(_, chained)) => {
                    if self.try_add_batch(&chained.batch, chained.position.offset, chained.encoded.len()) {
                        self.push_chunk(chained.encoded);
                    }
                }
                Ok(MergeStep::Continue(cost_bytes)) => self.count_skipped_bytes(cost_bytes),
                Ok(MergeStep::Finished(end)) => {
                    self.delivery.next = self.delivery.next.max(end);
                    *merge = None;
                }
                Ok(MergeStep::Missed(topic)) => self.fail_for_missed_records(&topic),
            }
        }
        Ok(Ok(()))
    }

    fn count_skipped_bytes(&mut self, bytes: usize) {
        self.skipped_bytes += bytes;
        self.is_full = self.skipped_bytes >= SKIPPED_BYTES_MAX;
    }

    fn fail_for_missed_records(&mut self, topic: &str) {
        let state = self.applied.machine();
        self.failure =
            Some(if self.filter.topic_prefix.is_none() && self.delivery.next < state.first_offset() {
                state.out_of_range_rejection(None, self.delivery.next)
            } else {
                TopicError::Trimmed.into_rejection(topic)
            });
        self.is_full = true;
    }

    /// Like [`Self::try_add_batch`], for a batch in the window. Its topic may be unwanted, or may have removed it.
    fn try_add_scanned_batch(&mut self, batch: &Batch, position: &BatchPosition, bytes: usize) -> bool {
        let topics = self.applied.machine().topics();
        let after = position.offset.plus(batch.record_count().into());
        let start = position.offset.max(self.delivery.next);
        let may_be_removed = start < topics.removals().upper_bound().end;
        inject_bug!(ScanDeliversRemoved, let may_be_removed = false);
        if after <= start || !may_be_removed && self.filter.topic_prefix.is_none() {
            return self.try_add_batch(batch, position.offset, bytes);
        }

        let name = batch.topic().unwrap_or(UNNAMED_TOPIC);
        if !self.filter.selects_topic(name) {
            self.skip_batch(batch, after, bytes);
            return false;
        }
        let first_kept =
            topics.get(name).filter(|topic| topic.id() == position.topic.id).map_or(after, |topic| {
                position
                    .offset
                    .plus(topic.first_offset().0.saturating_sub(position.topic.offset.0))
                    .min(after)
            });
        if first_kept <= start || !self.may_match(batch, position.offset) {
            return self.try_add_batch(batch, position.offset, bytes);
        }

        if topics.removals().newest_of(name).id > self.filter.last_skipped_removal {
            self.fail_for_missed_records(name);
        } else {
            self.skip_batch(batch, first_kept, bytes);
            // The reader drops the start of a batch only if a delivery has ended after it.
            self.is_full |= first_kept < after;
        }
        false
    }

    fn may_match(&self, batch: &Batch, first: Offset) -> bool {
        let producer = || self.applied.machine().producers().filter_name(batch.producer());
        self.filter.matches_all() || self.filter.may_match_batch(&producer(), batch, first)
    }

    /// Continues at the offset `next`, and counts the cost of the batch before it.
    fn skip_batch(&mut self, batch: &Batch, next: Offset, bytes: usize) {
        let has_checked_keys = self.filter.keys.is_some() || self.filter.partition.is_some();
        self.count_skipped_bytes(
            bytes + usize::from(has_checked_keys) * batch.record_count() as usize * KEY_CHECK_COST_BYTES,
        );
        self.delivery.next = next;
    }

    /// Adds a batch that starts at the offset `first` and takes `bytes` bytes in the log. Returns `false` if the batch
    /// was already delivered or is filtered out, or if the delivery is full. The first batch always fits.
    fn try_add_batch(&mut self, batch: &Batch, first: Offset, bytes: usize) -> bool {
        let after = first.plus(batch.record_count().into());
        if after <= self.delivery.next {
            return false;
        }

        let bytes = bytes.max(batch.decompressed_bytes() / DELIVERY_EXPANSION_MAX);
        if !self.may_match(batch, first) {
            self.skip_batch(batch, after, bytes);
            return false;
        }

        self.is_full =
            self.has_batch && (bytes > self.remaining_bytes || self.producer_names_bytes >= NAMES_BYTES_MAX);
        if self.is_full {
            return false;
        }

        self.add_producer_name(batch.producer());
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
        self.has_batch = true;
        self.delivery.next = after;
        true
    }

    /// Adds the batches of one entry. Adjacent batches become one chunk. Returns a disk read if staged batches are not
    /// in memory.
    fn add_entry(
        &mut self,
        index: Index,
        data: &Bytes,
        reader: &mut ChainReader,
    ) -> Result<Option<PrefetchTask>, HaltReason> {
        let undecodable = |cause| HaltReason::UndecodableEntry { index, cause };
        if data.is_empty() {
            return Ok(None);
        }

        let mut effects = EntryEffectIter::from_entry_data(data.clone()).map_err(undecodable)?;
        let mut adjacent = 0..0;
        while !self.is_full {
            let begin = data.len() - effects.remaining_bytes();
            let Some(effect) = effects.next().transpose().map_err(undecodable)? else { break };
            if effect.appended_offsets().is_some_and(|offsets| offsets.start > self.delivery.next) {
                return Err(missing_segment_error(self.applied, self.delivery.next));
            }

            let end = data.len() - effects.remaining_bytes();
            match effect {
                EntryEffect::Append(written)
                    if self.try_add_scanned_batch(
                        &written.op.batch,
                        &written.leader_assignment,
                        end - begin,
                    ) =>
                {
                    if adjacent.end != begin {
                        self.push_chunk(data.slice(adjacent));
                        adjacent = begin..begin;
                    }
                    adjacent.end = end;
                }
                EntryEffect::Placement(placed) => {
                    self.push_chunk(data.slice(std::mem::take(&mut adjacent)));
                    if let Err(fetch) = self.add_placement(index, &placed.op, reader)? {
                        return Ok(Some(fetch));
                    }
                }
                _ => {}
            }
        }

        self.push_chunk(data.slice(adjacent));
        Ok(None)
    }

    /// Adds the staged batches of a placement in the entry `index`. It does not read them if the filter rejects their
    /// producer or their topic.
    fn add_placement(
        &mut self,
        index: Index,
        placement: &Placement,
        reader: &mut ChainReader,
    ) -> ChainRead<()> {
        let state = self.applied.machine();
        let from = self.delivery.next;
        // Only the batches have the name of a deleted topic.
        let topic = state.topics().name_of(placement.position_after(0).topic.id);
        let is_wanted = topic.is_none_or(|name| self.filter.selects_topic(name))
            && self.filter.matches_producer(&state.producers().filter_name(placement.producer()));
        let end = placement.position_after(placement.run().record_count.into()).offset;
        if !is_wanted && end > from {
            self.delivery.next = end;
            self.count_skipped_bytes(placement.location(index).bytes as usize);
            return Ok(Ok(()));
        }

        let placed = (placement, placement.location(index));
        Ok(reader.read_placement(self.applied, ChainKind::Producer, placed, from)?.map(|batches| {
            for chained in batches {
                if self.try_add_scanned_batch(&chained.batch, &chained.position, chained.encoded.len()) {
                    self.push_chunk(chained.encoded);
                }
                if self.is_full {
                    return;
                }
            }
        }))
    }

    fn push_chunk(&mut self, run: Bytes) {
        if !run.is_empty() {
            self.delivery.chunks.push(run);
        }
    }

    fn add_producer_name(&mut self, producer: ProducerId) {
        if self.producers_with_name_sent.insert(producer)
            && let Some(name) = self.applied.machine().producers().name(producer)
        {
            self.producer_names_bytes += name.len() + NAME_OVERHEAD_BYTES;
            self.delivery.names.push((producer, name.to_owned()));
        }
    }
}

/// Returns the error for a record that is missing from the log although it was never trimmed, which means that a
/// segment file is missing.
fn missing_segment_error(applied: AppliedView<'_>, next: Offset) -> HaltReason {
    let before = sequor_wal::RepairPlan::segment_name_before_first(&*applied.log().disk()).ok().flatten();
    let expected = format!("the record at offset {next}");
    let found = "a log that starts later".into();
    let file = before.unwrap_or_else(|| "the log".into());
    HaltReason::Log(sequor_wal::CorruptionDetails { file, offset: 0, expected, found }.into())
}
