//! Merges the batches of all topics that a reader selects by their log offsets.
//!
//! The merge follows the topics' chains, so it finds relocated records, and does not read those of other topics. It
//! proceeds in steps of bounded cost: it first visits each topic, and then always advances the cursor with the lowest
//! log offset. A chain can only be read backwards, so a cursor remembers the locations of its next batches.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    BatchLocation, Offset, RecordFilter, RemovalId, TopicId, TopicRecordCounts, UNNAMED_TOPIC,
};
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
    /// The reader may have missed removed records of this topic.
    Missed(String),
}

/// The first wanted record of a batch.
#[derive(Clone, Copy, Debug)]
struct BatchStart {
    log_offset: Offset,
    topic_offset: Offset,
    location: BatchLocation,
    /// The entry that holds the records.
    entry_index: Index,
}

#[derive(Debug)]
struct Cursor {
    topic_name: Arc<str>,
    /// The next batches as far as they are known, in reverse order.
    next_batches: Vec<BatchStart>,
}

/// A merge of the records before a log offset.
///
/// Invariant: a cursor's key is a lower bound for the log offset of its topic's next record. It is exact if the cursor
/// knows its next batch.
#[derive(Debug)]
pub(super) struct TopicMerge {
    filter: RecordFilter,
    /// For a reader of one producer, its topics when the merge started. Later ones have no record before `end_offset`.
    producer_topics: Option<TopicRecordCounts>,
    /// The reader has missed no record of the removals up to this one, or skips them.
    last_checked_removal: RemovalId,
    end_offset: Offset,
    /// The name from which topics have not been visited yet.
    unvisited_from: Option<Arc<str>>,
    cursors: BTreeMap<(Offset, TopicId), Cursor>,
    reader: ChainReader,
    /// The rest of the extent or placement that was read last.
    read_batches: VecDeque<ChainedBatch>,
}

impl TopicMerge {
    /// Starts a merge if a reader at `from` precedes the window, or reads a prefix from the start. The reader otherwise
    /// scans the log, which also shows whether a removed record matches its filter.
    pub(super) fn start_if_needed(filter: &RecordFilter, state: &StateMachine, from: Offset) -> Option<Self> {
        let window_offset = state.window_start().offset;
        let (first_name, end_offset) = match &filter.topic_prefix {
            Some(_) if from >= window_offset && from > Offset(0) => return None,
            Some(topics) => (topics.parent_topic().unwrap_or(&topics.prefix), state.end_offset()),
            None => (UNNAMED_TOPIC, window_offset),
        };
        (from < end_offset).then(|| Self {
            filter: filter.clone(),
            producer_topics: filter.single_producer_name().map(|name| state.producers().record_counts(name)),
            last_checked_removal: filter.last_skipped_removal,
            end_offset,
            unvisited_from: Some(first_name.into()),
            cursors: BTreeMap::new(),
            reader: ChainReader::default(),
            read_batches: VecDeque::new(),
        })
    }

    /// Takes a step towards the first record at or after the log offset `from`, which must never decrease.
    pub(super) fn step(&mut self, applied: AppliedView<'_>, from: Offset) -> ChainRead<MergeStep> {
        let state = applied.machine();
        inject_bug!(
            ReaderSkipsToWindow if self.filter.topic_prefix.is_none(),
            return Ok(Ok(MergeStep::Finished(self.end_offset)))
        );
        inject_bug!(PrefixSkipsRemoved, self.last_checked_removal = RemovalId::ALL);
        if self.last_checked_removal < state.topics().removals().upper_bound().id {
            return self.check_removals(applied, from);
        }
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
            self.update_first_cursor(from, |cursor| _ = cursor.next_batches.pop());
            return Ok(Ok(MergeStep::Continue(0)));
        }

        let is_current = |next: &&BatchStart| {
            next.topic_offset >= topic.first_offset() && next.entry_index >= applied.log().first_index()
        };
        if let Some(next) = cursor.next_batches.last().filter(is_current) {
            if let Some(batch) = self.read_batches.pop_front_if(|it| it.position.offset == bound) {
                return Ok(Ok(MergeStep::Batch(bound, batch)));
            }
            let read =
                self.reader.read_batches(applied, ChainKind::Topic, next.location, next.topic_offset)?;
            return Ok(read.map(|batches| {
                self.read_batches = batches.into();
                MergeStep::Batch(bound, self.read_batches.pop_front().expect("the location has the record"))
            }));
        }
        self.locate_batches(applied, topic, bound)
    }

    /// Returns whether a topic can have records for the reader.
    fn selects_topic(&self, name: &str) -> bool {
        self.filter.selects_topic(name)
            && self.producer_topics.as_ref().is_none_or(|counts| counts.get(name) != Some(0))
    }

    /// Adds the cursors of some topics, starting at the name `first`.
    fn visit_topics(&mut self, state: &StateMachine, first: &str, from: Offset) -> MergeStep {
        let mut visited = 0;
        for (name, topic) in state.topics().iter_from(first) {
            if !self.filter.selects_topic(name)
                && self.filter.topic_prefix.as_ref().is_some_and(|topics| **name > *topics.prefix)
            {
                break;
            }
            if visited == TOPICS_PER_STEP {
                self.unvisited_from = Some(Arc::clone(name));
                break;
            }

            visited += 1;
            if self.selects_topic(name)
                && let Some(extent) = topic.find_extent(|extent| extent.end_log_offset > from)
            {
                let cursor = Cursor { topic_name: Arc::clone(name), next_batches: Vec::new() };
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
            })
        };

        Ok(self.reader.read_extent(applied, topic, extent)?.map(|batches| {
            let share = 1 + LOCATIONS_MAX / self.cursors.len();
            let mut starts: Vec<_> = batches.iter().filter_map(start_of).take(share).collect();
            starts.reverse();
            self.update_first_cursor(extent.end_log_offset, |cursor| cursor.next_batches = starts);
            let cost_bytes = extent.stored_bytes() as usize + batches.len() * VISIT_COST_BYTES;
            self.read_batches = batches.into();
            MergeStep::Continue(cost_bytes)
        }))
    }

    /// Changes the batches that the first cursor knows. If none remains, the cursor continues at `bound`.
    fn update_first_cursor(&mut self, bound: Offset, change: impl FnOnce(&mut Cursor)) {
        let Some(((_, id), mut cursor)) = self.cursors.pop_first() else { return };
        change(&mut cursor);
        self.cursors.insert((cursor.next_batches.last().map_or(bound, |next| next.log_offset), id), cursor);
    }

    /// Checks whether the next removals have taken a record of a selected topic from the log offset `from` on.
    fn check_removals(&mut self, applied: AppliedView<'_>, from: Offset) -> ChainRead<MergeStep> {
        let topics = applied.machine().topics();
        let mut cost_bytes = 0;
        for (name, removal) in topics.removals().iter_after(self.last_checked_removal).take(TOPICS_PER_STEP) {
            if removal.end > from && name.is_none_or(|name| self.selects_topic(name)) {
                let missed = MergeStep::Missed(name.unwrap_or(UNNAMED_TOPIC).to_owned());
                let inexact =
                    name.and_then(|name| topics.get(name)).filter(|it| it.has_partly_trimmed_extent());
                let Some((topic, extent)) = inexact.zip(inexact.and_then(Topic::oldest_extent)) else {
                    return Ok(Ok(missed));
                };

                // The state has only an upper bound for the end of this removal.
                let last_removed = Offset(topic.first_offset().0 - 1);
                let read = self.reader.read_batches(
                    applied,
                    ChainKind::Topic,
                    extent.last_batch_location(),
                    last_removed,
                )?;
                return Ok(read.map(|batches| {
                    if batches[0].position.offset.plus(last_removed.0 - batches[0].first_offset.0) >= from {
                        return missed;
                    }
                    self.last_checked_removal = removal.id;
                    MergeStep::Continue(cost_bytes + extent.stored_bytes() as usize)
                }));
            }
            self.last_checked_removal = removal.id;
            cost_bytes += VISIT_COST_BYTES;
        }
        Ok(Ok(MergeStep::Continue(cost_bytes)))
    }
}
