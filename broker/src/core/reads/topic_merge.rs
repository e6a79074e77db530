//! Merges the batches of all topics with a name prefix by their log offsets.
//!
//! The merge follows the topics' chains, so it finds relocated records, and does not read those of other topics. It
//! proceeds in steps of bounded cost: it first visits each topic, and then always advances the cursor with the lowest
//! log offset. A chain can only be read backwards, so a cursor remembers the locations of its next batches.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BatchLocation, Offset, Rejection, TopicError, TopicId, TopicPrefix};
use sequor_state::{state_machine::StateMachine, topics::topic::Topic};
use sequor_wal::Index;

use crate::core::applied_state::{
    chain_reader::{ChainKind, ChainRead, ChainReader, ChainedBatch},
    indexed_state_machine::AppliedView,
};

/// Number of topics that one step visits.
const TOPICS_PER_STEP: usize = 256;
/// The cost of visiting a topic or a batch, expressed as bytes of the log that a scan skips.
const VISIT_COST_BYTES: usize = 128;
/// Number of locations that all cursors remember together, in addition to one each.
const LOCATIONS_MAX: usize = 1 << 17;

/// The result of one step of a merge.
#[derive(Debug)]
pub(super) enum MergeStep {
    /// The next batch, with the log offset of its first record that is neither removed nor delivered.
    Batch(Offset, ChainedBatch),
    /// The step has cost as much as a scan of this many bytes, and has no result.
    Continue(usize),
    /// No record remains before this log offset, at which the merge ends.
    Finished(Offset),
    /// The reader may have missed removed records.
    Failed(Rejection),
}

/// The first wanted record of a batch.
#[derive(Clone, Copy, Debug)]
struct BatchStart {
    log_offset: Offset,
    topic_offset: Offset,
    location: BatchLocation,
    /// The entry that holds the records.
    entry_index: Index,
    end_topic_offset: Offset,
}

#[derive(Debug)]
struct Cursor {
    topic_name: Arc<str>,
    /// The next batches as far as they are known, in reverse order.
    next_batches: Vec<BatchStart>,
    /// The topic offset after the last batch that the reader has passed.
    passed_end: Option<Offset>,
}

/// A merge of the records before a log offset.
///
/// Invariant: a cursor's key is a lower bound for the log offset of its topic's next record. It is exact if the cursor
/// knows its next batch.
#[derive(Debug)]
pub(super) struct TopicMerge {
    topics: TopicPrefix,
    end_offset: Offset,
    /// The name from which topics have not been visited yet.
    unvisited_from: Option<Arc<str>>,
    cursors: BTreeMap<(Offset, TopicId), Cursor>,
    reader: ChainReader,
    /// The rest of the placement that was read last. Its batches are adjacent in the log's order.
    placed_batches: VecDeque<ChainedBatch>,
}

impl TopicMerge {
    /// Starts a merge if a reader at `from` needs one. The reader otherwise scans the log, which shows exactly whether
    /// it has missed a removed record.
    pub(super) fn start_if_needed(topics: &TopicPrefix, state: &StateMachine, from: Offset) -> Option<Self> {
        let end_offset = topics.skips_removed_before.clamp(state.first_offset(), state.end_offset());
        (from < end_offset).then(|| Self {
            topics: topics.clone(),
            end_offset,
            unvisited_from: Some(topics.parent_topic().unwrap_or(&topics.prefix).into()),
            cursors: BTreeMap::new(),
            reader: ChainReader::default(),
            placed_batches: VecDeque::new(),
        })
    }

    /// Takes a step towards the first record at or after the log offset `from`, which must never decrease.
    pub(super) fn step(&mut self, applied: AppliedView<'_>, from: Offset) -> ChainRead<MergeStep> {
        let state = applied.machine();
        if let Some(name) = self.unvisited_from.take() {
            return Ok(Ok(self.visit_topics(state, &name, from)));
        }

        let first =
            self.cursors.first_key_value().filter(|((bound, _), _)| from.max(*bound) < self.end_offset);
        let Some((&(bound, id), cursor)) = first else { return Ok(Ok(MergeStep::Finished(self.end_offset))) };
        let Some(topic) = state.topics().get(&cursor.topic_name).filter(|topic| topic.id() == id) else {
            self.cursors.pop_first();
            return Ok(Ok(MergeStep::Continue(VISIT_COST_BYTES)));
        };
        if bound < from {
            self.update_first_cursor(from, |cursor| {
                cursor.passed_end =
                    cursor.next_batches.pop().map(|it| it.end_topic_offset).or(cursor.passed_end);
            });
            return Ok(Ok(MergeStep::Continue(0)));
        }

        let is_current = |next: &&BatchStart| {
            next.topic_offset >= topic.first_offset() && next.entry_index >= applied.log().first_index()
        };
        if let Some(next) = cursor.next_batches.last().filter(is_current) {
            if let Some(placed) = self.placed_batches.pop_front_if(|it| it.position.offset == bound) {
                return Ok(Ok(MergeStep::Batch(bound, placed)));
            }
            let read =
                self.reader.read_batches(applied, ChainKind::Topic, next.location, next.topic_offset)?;
            return Ok(read.map(|batches| {
                self.placed_batches = batches.into();
                MergeStep::Batch(bound, self.placed_batches.pop_front().expect("the location has the record"))
            }));
        }
        if self.may_miss_records(topic, bound)
            || cursor.passed_end.is_some_and(|end| end < topic.first_offset())
        {
            return Ok(Ok(MergeStep::Failed(TopicError::Trimmed.into_rejection(&cursor.topic_name))));
        }
        self.locate_batches(applied, topic, bound)
    }

    /// Adds the cursors of some topics, starting at the name `first`.
    fn visit_topics(&mut self, state: &StateMachine, first: &str, from: Offset) -> MergeStep {
        let mut visited = 0;
        for (name, topic) in state.topics().iter_from(first) {
            let is_selected = self.topics.matches(name);
            if !is_selected && **name > *self.topics.prefix {
                break;
            }
            if visited == TOPICS_PER_STEP {
                self.unvisited_from = Some(Arc::clone(name));
                break;
            }

            visited += 1;
            if is_selected && self.may_miss_records(topic, from) {
                return MergeStep::Failed(TopicError::Trimmed.into_rejection(name));
            }
            if is_selected && let Some(extent) = topic.find_extent(|extent| extent.end_log_offset > from) {
                let cursor =
                    Cursor { topic_name: Arc::clone(name), next_batches: Vec::new(), passed_end: None };
                self.cursors.insert((extent.first_log_offset.max(from), topic.id()), cursor);
            }
        }
        MergeStep::Continue(visited * VISIT_COST_BYTES)
    }

    /// Reads the extent of the first cursor, and remembers its batches from the log offset `from` on.
    fn locate_batches(
        &mut self,
        applied: AppliedView<'_>,
        topic: &Topic,
        from: Offset,
    ) -> ChainRead<MergeStep> {
        let Some(extent) = topic.find_extent(|extent| extent.end_log_offset > from) else {
            self.cursors.pop_first();
            return Ok(Ok(MergeStep::Continue(VISIT_COST_BYTES)));
        };
        let start_of = |chained: &ChainedBatch| {
            let removed = topic.first_offset().0.saturating_sub(chained.first_offset.0);
            let skipped = removed.max(from.0.saturating_sub(chained.position.offset.0));
            (skipped < chained.batch.record_count().into()).then(|| BatchStart {
                log_offset: chained.position.offset.plus(skipped),
                topic_offset: chained.first_offset.plus(skipped),
                location: chained.own_location(),
                entry_index: chained.entry_index,
                end_topic_offset: chained.first_offset.plus(chained.batch.record_count().into()),
            })
        };

        Ok(self.reader.read_extent(applied, topic, extent)?.map(|batches| {
            let share = 1 + LOCATIONS_MAX / self.cursors.len();
            let mut starts: Vec<_> = batches.iter().filter_map(start_of).take(share).collect();
            starts.reverse();
            self.update_first_cursor(extent.end_log_offset, |cursor| cursor.next_batches = starts);
            MergeStep::Continue(extent.stored_bytes() as usize + batches.len() * VISIT_COST_BYTES)
        }))
    }

    /// Changes the batches that the first cursor knows. If none remains, the cursor continues at `bound`.
    fn update_first_cursor(&mut self, bound: Offset, change: impl FnOnce(&mut Cursor)) {
        let Some(((_, id), mut cursor)) = self.cursors.pop_first() else { return };
        change(&mut cursor);
        self.cursors.insert((cursor.next_batches.last().map_or(bound, |next| next.log_offset), id), cursor);
    }

    /// Returns whether a topic may have removed a record from `from` on that the reader has not agreed to skip.
    fn may_miss_records(&self, topic: &Topic, from: Offset) -> bool {
        inject_bug!(PrefixSkipsRemoved, return false);
        from.max(self.topics.skips_removed_before) < topic.removed_end_log_offset().min(self.end_offset)
    }
}
