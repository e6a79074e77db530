//! The state of one idempotent producer (compare KIP-98): its next sequence number, and the outcome of the earlier
//! ones. `evaluate_append` detects duplicates.
//!
//! ```text
//!   0                       dedup_window                  next_sequence
//!   │  written, evicted     │ batch │ batch │ aborted │ batch │  unused
//!   ▼                       ▼       ▼       ▼         ▼       ▼
//!   ├──────────┬─aborted─┬──┼───────┼───────┼─────────┼───────┼─ ─ ─
//! ```
//!
//! Every sequence number below `next_sequence` is used, and ends as either written or aborted. For the newest ones, the
//! window also stores their offsets and digests. For older ones, only the outcome is known. A staged batch is neither
//! written nor aborted until its transaction ends (`staged_sequences.rs`).
//!
//! A batch is checked in this order: whether the producer is retired, whether any sequence number is aborted, whether
//! all are written (in *any* epoch), whether the epoch is current, whether some overlap written ones, and whether there
//! is a gap. Sequence numbers are checked before the epoch, so that a fenced producer still learns the outcome of its
//! batches.
//!
//! **Equal content does not prove a duplicate.** Two writers with the same name may each append the line `tick`. The
//! window therefore stores the epoch of each batch, and compares it with the sender's:
//!
//! - If a later epoch wrote these sequence numbers, they hold different records even if the content is equal, and the
//!   sender is fenced.
//! - If an older epoch wrote them, the sender is deliberately resending those records, because the response to its open
//!   request reported where its own sequence numbers start.

use std::{ops::Range, sync::Arc};

use imbl::OrdMap;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    self as wire, BatchLocation, BatchMetadata, Epoch, Instance, Offset, OffsetSpan, ProducerId, Rejection,
    Sequence, SequenceOutcome, TopicRecordCounts, TransactionId, UNNAMED_TOPIC,
    batch::Batch,
    limits::{
        ABORT_SEQUENCES_MAX, ABORTED_RANGES_MAX, IN_FLIGHT_BATCHES_MAX, REPORTED_ABORTS_MAX,
        REPORTED_BATCHES_MAX,
    },
};
use serde::{Deserialize, Serialize};

use super::{
    batch_chain::BatchChain,
    dedup_window::{DedupWindow, DedupWindowEntry, WriteKind},
    staged_sequences::StagedSequences,
};
use crate::{
    cluster::ownership::Ownership,
    keys::evaluated_txn::{Commit, TxnOutcome},
    staging::table::{Run, StagingTable},
    state_hash::{StateHash, split_u128},
};

/// The maximum number of batches and ranges of a small producer.
const SMALL_ITEMS_MAX: usize = 64;
/// Size in a checkpoint of a producer's fixed fields, and of each of its batches and ranges, in bytes.
const FIXED_BYTES: usize = 64;
const ITEM_BYTES: usize = 40;
/// Beyond this number of aborted ranges, each discarded range of a named producer's own transaction evicts the oldest
/// one. Failed batches can therefore still be aborted.
pub(crate) const OWNER_ABORTS_MAX: usize = 32_768;
const _: () = assert!(OWNER_ABORTS_MAX < ABORTED_RANGES_MAX);
/// The same limit for the transactions of sessions and keys. A Kafka client has a producer for each partition, and
/// those must stay small however often it aborts.
pub(crate) const RECENT_ABORTS_MAX: usize = 32;

/// The state of one named producer or one session. A session has an empty name.
///
/// Invariants:
/// 1. `epoch` is at least 1, and increases by exactly 1 each time another instance opens the producer.
/// 2. Every sequence number below `next_sequence` is written, unless it is in `aborted_ranges` or `staged`. None from
///    `next_sequence` on is in either.
/// 3. From the first batch of `dedup_window` on, the window, `aborted_ranges` and `staged` cover every sequence number
///    below `next_sequence`. The offsets of appends increase with sequence numbers.
/// 4. The newest batch stays in the window even if it will not be retried, so that a successor can compare its input
///    with it.
/// 5. The ranges in `aborted_ranges` neither overlap nor touch.
/// 6. The current epoch wrote the written sequence numbers from `epoch_start_sequence` on. Older epochs wrote the
///    earlier ones.
/// 7. A retired producer has an empty window and no aborted or staged ranges, because they are never looked up.
/// 8. `aborted_ranges_hash` is the sum of the hashes of `aborted_ranges`.
#[derive(Clone, Debug)]
pub(crate) struct ProducerEntry {
    pub(crate) name: Arc<str>,
    pub(crate) epoch: Epoch,
    pub(crate) instance: Instance,
    pub(crate) opened_at_offset: Offset,
    /// The next sequence number at the time when the current epoch started. Only this epoch has written later sequence
    /// numbers.
    epoch_start_sequence: Sequence,
    pub(crate) next_sequence: Sequence,
    dedup_window: DedupWindow,
    /// The newest batches of a named producer, as part of the index by producer.
    pub(super) newest_batch_chain: Option<BatchChain>,
    pub(super) record_counts: TopicRecordCounts,
    /// The aborted ranges of sequence numbers, from the start (inclusive) to the end (exclusive).
    aborted_ranges: OrdMap<Sequence, Sequence>,
    staged: StagedSequences,
    pub(crate) is_retired: bool,
    pub(crate) annotation: Arc<str>,
    /// The owner of the name or the session.
    pub(crate) ownership: Ownership,
    /// The hash of the name and the annotation.
    metadata_hash: StateHash,
    aborted_ranges_hash: StateHash,
}

/// Whether a transaction is new or a duplicate, according to its sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnDedupResult {
    /// The transaction is new and has the next sequence numbers.
    Next,
    /// The transaction is already committed.
    Duplicate {
        /// The outcome of the original transaction.
        outcome: TxnOutcome,
        /// The end offset when the original transaction was evaluated.
        end: Offset,
    },
}

/// The sequence numbers that a client wants to write, and its epoch.
#[derive(Clone, Copy, Debug)]
struct SequenceRange {
    epoch: Epoch,
    first: Sequence,
    end: Sequence,
}

/// Whether a batch is new or a duplicate, according to its sequence numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendDedupResult {
    /// The batch is new and has the next sequence numbers.
    Next,
    /// The same batch is already written, with the same boundaries and digest.
    Duplicate(OffsetSpan),
    /// The sequence numbers are written, but in batches with different boundaries. The content must be compared with
    /// the log.
    Rebatched {
        /// The offsets at which these sequence numbers are stored, in order.
        spans: Vec<OffsetSpan>,
    },
}

impl ProducerEntry {
    pub(crate) fn new(name: Arc<str>, end: Offset) -> Self {
        Self {
            metadata_hash: hash_metadata(&name, ""),
            annotation: "".into(),
            ownership: Ownership::default(),
            aborted_ranges_hash: StateHash::default(),
            name,
            epoch: Epoch(0),
            instance: Instance::default(),
            opened_at_offset: end,
            epoch_start_sequence: Sequence(0),
            next_sequence: Sequence(0),
            dedup_window: DedupWindow::default(),
            newest_batch_chain: None,
            record_counts: TopicRecordCounts::default(),
            aborted_ranges: OrdMap::new(),
            staged: StagedSequences::default(),
            is_retired: false,
        }
    }

    /// Classifies a batch as new or as a duplicate, or rejects it. The module documentation lists the order of the
    /// checks.
    pub(crate) fn evaluate_append(&self, batch: &Batch) -> Result<AppendDedupResult, Rejection> {
        let range =
            SequenceRange { epoch: batch.epoch(), first: batch.first_sequence(), end: batch.end_sequence() };
        if self.is_next_in_sequence(range)? {
            Ok(AppendDedupResult::Next)
        } else {
            self.evaluate_duplicate(range, batch)
        }
    }

    /// Classifies a batch that is to be staged. For a duplicate, returns the original offsets and transaction.
    pub(crate) fn evaluate_stage(
        &self,
        batch: &Batch,
    ) -> Result<Option<(OffsetSpan, TransactionId)>, Rejection> {
        let first = batch.first_sequence();
        let range = SequenceRange { epoch: batch.epoch(), first, end: batch.end_sequence() };
        if self.is_next_in_sequence(range)? {
            return Ok(None);
        }

        let is_still_staged = |slot: &&DedupWindowEntry| {
            (slot.first_sequence, slot.digest) == (first, batch.digest())
                && matches!(self.outcome_of_used(first), SequenceOutcome::Staged { .. })
                && !self.is_written_by_later_epoch(range)
        };
        let slot = match self.dedup_window.batch_at_or_before(first).filter(is_still_staged) {
            Some(slot) => slot,
            None => self.original_write(range)?,
        };
        match slot.kind {
            WriteKind::Staged(transaction)
                if (slot.first_sequence, slot.digest) == (first, batch.digest()) =>
            {
                Ok(Some((slot.offset_span(), transaction)))
            }
            _ => Err(Rejection::SequenceReused { first, offset: slot.offset }),
        }
    }

    /// Returns the write that used the first of these sequence numbers, which are all used.
    fn original_write(&self, range: SequenceRange) -> Result<&DedupWindowEntry, Rejection> {
        if self.is_written_by_later_epoch(range) {
            return Err(self.fenced_rejection());
        }
        self.check_not_in_doubt(range)?;
        let slot = self.dedup_window.batch_at_or_before(range.first);
        slot.ok_or(Rejection::AlreadyCommitted { next: self.next_sequence })
    }

    /// Rejects sequence numbers of which one is staged or has an unknown outcome. Every other response to a used
    /// sequence number tells the client that it is written.
    fn check_not_in_doubt(&self, SequenceRange { first, end, .. }: SequenceRange) -> Result<(), Rejection> {
        let check = |sequences| {
            self.staged
                .first_in_doubt(sequences)
                .map_or(Ok(()), |first| Err(Rejection::SequenceInDoubt { first }))
        };
        let slots = self.dedup_window.iter_from(first).take_while(|slot| slot.first_sequence < end);
        let mut unchecked = first;
        for written in slots.filter(|slot| slot.staged_in().is_none()) {
            check(unchecked..written.first_sequence)?;
            unchecked = unchecked.max(written.end_sequence());
        }
        check(unchecked..end)
    }

    /// Classifies a transaction with the sequence numbers `first..end` as new or as a duplicate, or rejects it.
    pub(crate) fn evaluate_commit(
        &self,
        epoch: Epoch,
        (first, end): (Sequence, Sequence),
        digest: [u8; 16],
    ) -> Result<TxnDedupResult, Rejection> {
        let range = SequenceRange { epoch, first, end };
        if self.is_next_in_sequence(range)? {
            return Ok(TxnDedupResult::Next);
        }
        let slot = self.original_write(range)?;
        match slot.kind {
            WriteKind::Txn(outcome) if (slot.first_sequence, slot.digest) == (first, digest) => {
                Ok(TxnDedupResult::Duplicate { outcome, end: slot.offset })
            }
            _ => Err(Rejection::SequenceReused { first, offset: slot.offset }),
        }
    }

    /// Returns the topic offsets of the written batches with the sequence numbers `first..end` that have a topic.
    pub(crate) fn topic_offsets(&self, first: Sequence, end: Sequence) -> Vec<Offset> {
        self.dedup_window
            .iter_from(first)
            .take_while(|slot| slot.first_sequence < end)
            .filter_map(|slot| slot.topic_offset)
            .collect()
    }

    /// Returns `true` if these are the next sequence numbers, and `false` if all of them are already used. Rejects
    /// every other case.
    fn is_next_in_sequence(
        &self,
        range @ SequenceRange { epoch, first, end }: SequenceRange,
    ) -> Result<bool, Rejection> {
        self.check_not_retired()?;
        if let Some((first, end)) = self.first_aborted_overlap(first, end) {
            return Err(Rejection::Aborted { first, end });
        }
        if end <= self.next_sequence {
            return Ok(false);
        }

        self.check_epoch(epoch)?;
        if first < self.next_sequence {
            self.check_not_in_doubt(range)?;
            return Err(Rejection::PartlyCommitted { up_to: self.next_sequence });
        }
        if first > self.next_sequence {
            return Err(Rejection::SequenceGap { expected: self.next_sequence, found: first });
        }
        Ok(true)
    }

    /// Returns an offset above all records that the producer has appended without staging them, or `None` if it is
    /// retired and no longer tracks them.
    pub(crate) fn end_offset(&self) -> Option<Offset> {
        let end = |slot: &DedupWindowEntry| {
            slot.offset.plus(if slot.kind == WriteKind::Append { slot.sequence_count.into() } else { 0 })
        };
        (!self.is_retired).then(|| self.dedup_window.iter().last().map(end).unwrap_or_default())
    }

    pub(crate) fn check_not_retired(&self) -> Result<(), Rejection> {
        if self.is_retired { Err(Rejection::Retired) } else { Ok(()) }
    }

    pub(crate) fn check_epoch(&self, epoch: Epoch) -> Result<(), Rejection> {
        if epoch == self.epoch { Ok(()) } else { Err(self.fenced_rejection()) }
    }

    pub(crate) fn fenced_rejection(&self) -> Rejection {
        Rejection::Fenced { by: self.epoch, at: self.opened_at_offset, next: self.next_sequence }
    }

    /// Returns the first aborted range that overlaps `first..end`.
    fn first_aborted_overlap(&self, first: Sequence, end: Sequence) -> Option<(Sequence, Sequence)> {
        if self.aborted_ranges.is_empty() {
            return None;
        }
        let before = self.aborted_ranges.get_prev(&first).filter(|&(_, &aborted_end)| aborted_end > first);
        let (&from, &to) =
            before.or_else(|| self.aborted_ranges.get_next(&first).filter(|&(&from, _)| from < end))?;
        Some((from, to))
    }

    /// Evaluates a batch whose sequence numbers are all written.
    fn evaluate_duplicate(
        &self,
        range: SequenceRange,
        batch: &Batch,
    ) -> Result<AppendDedupResult, Rejection> {
        let SequenceRange { first, end, .. } = range;
        let slot = self.original_write(range)?;

        let mut written = self.dedup_window.iter_from(first).take_while(|slot| slot.first_sequence < end);
        if let Some(commit) = written.find(|slot| slot.kind != WriteKind::Append) {
            return Err(Rejection::SequenceReused {
                first: commit.first_sequence.max(first),
                offset: commit.offset,
            });
        }

        if slot.first_sequence != first || slot.sequence_count != batch.record_count() {
            return Ok(AppendDedupResult::Rebatched { spans: self.offset_spans(first, end) });
        }
        if slot.digest != batch.digest() {
            return Err(Rejection::SequenceReused { first, offset: slot.offset });
        }
        Ok(AppendDedupResult::Duplicate(slot.offset_span()))
    }

    /// Returns whether an epoch later than the sender's has written any of these sequence numbers.
    fn is_written_by_later_epoch(&self, SequenceRange { epoch, first, end }: SequenceRange) -> bool {
        let mut written = self.dedup_window.iter_from(first).take_while(|slot| slot.first_sequence < end);
        inject_bug!(OtherWritersAppendAcknowledged, return false);
        epoch < self.epoch && (end > self.epoch_start_sequence || written.any(|slot| slot.epoch > epoch))
    }

    /// Returns the offsets of the sequence numbers `first..end`, and the epochs that wrote them.
    fn offset_spans(&self, first: Sequence, end: Sequence) -> Vec<OffsetSpan> {
        let mut spans: Vec<OffsetSpan> = Vec::new();
        for slot in self.dedup_window.iter_from(first).take_while(|slot| slot.first_sequence < end) {
            let skipped = first.0.saturating_sub(slot.first_sequence.0);
            let taken = end.min(slot.end_sequence()).0 - slot.first_sequence.0 - skipped;
            let count = u32::try_from(taken).expect("no more than the batch's count, which is a u32");
            let span = OffsetSpan { count, ..slot.offset_span().skip(skipped as u32) };
            match spans.last_mut() {
                Some(last) if last.is_followed_by(&span) => last.count += count,
                _ => spans.push(span),
            }
        }

        debug_assert_eq!(spans.iter().map(|span| u64::from(span.count)).sum::<u64>(), end.0 - first.0);
        spans
    }

    /// Evaluates a request to abort all unwritten sequence numbers up to and including `sequence`. Returns
    /// `Ok(Err(outcome))` if `sequence` is already used, and otherwise `Ok(Ok(first))` with the first
    /// sequence number to abort. Rejects the request if the producer is retired, the epoch is not current, `sequence`
    /// is too far ahead, or there are too many aborted ranges.
    pub(crate) fn evaluate_abort(
        &self,
        epoch: Epoch,
        sequence: Sequence,
    ) -> Result<Result<Sequence, SequenceOutcome>, Rejection> {
        match self.sequence_outcome(sequence)? {
            SequenceOutcome::Unwritten => {}
            used => return Ok(Err(used)),
        }

        self.check_epoch(epoch)?;
        if sequence.0 - self.next_sequence.0 >= ABORT_SEQUENCES_MAX {
            return Err(Rejection::SequenceGap { expected: self.next_sequence, found: sequence });
        }
        if self.aborted_ranges.len() >= ABORTED_RANGES_MAX && !self.is_last_sequence_aborted() {
            return Err(Rejection::TooManyAborts { limit: ABORTED_RANGES_MAX as u64 });
        }
        Ok(Ok(self.next_sequence))
    }

    /// Evaluates a request to retire the producer. Returns `Ok(Some(…))` if it is already retired.
    pub(crate) fn evaluate_retire(&self, epoch: Epoch) -> Result<Option<wire::RetireResponse>, Rejection> {
        if self.is_retired {
            return Ok(Some(wire::RetireResponse { next: self.next_sequence }));
        }
        self.check_epoch(epoch).map(|()| None)
    }

    /// Returns whether the sequence number before `next_sequence` is aborted.
    fn is_last_sequence_aborted(&self) -> bool {
        self.aborted_ranges.get_max().is_some_and(|(_, end)| *end == self.next_sequence)
    }

    /// Returns the outcome of one sequence number.
    pub(crate) fn sequence_outcome(&self, sequence: Sequence) -> Result<SequenceOutcome, Rejection> {
        self.check_not_retired()?;
        if sequence >= self.next_sequence {
            return Ok(SequenceOutcome::Unwritten);
        }
        Ok(self.outcome_of_used(sequence))
    }

    /// Returns the outcome of a sequence number below `next_sequence`.
    fn outcome_of_used(&self, sequence: Sequence) -> SequenceOutcome {
        if self.first_aborted_overlap(sequence, sequence.plus(1)).is_some() {
            return SequenceOutcome::Aborted;
        }

        let slot =
            self.dedup_window.batch_at_or_before(sequence).filter(|slot| sequence < slot.end_sequence());
        let staged_in = slot.and_then(DedupWindowEntry::staged_in);
        let may_be_staged = slot.is_none() || staged_in.is_some();
        inject_bug!(StagedResolvedAsCommitted, let may_be_staged = staged_in.is_some());
        if may_be_staged && let Some(outcome) = self.staged.outcome(sequence, staged_in) {
            return outcome;
        }

        SequenceOutcome::Committed {
            offset: slot
                .filter(|slot| slot.kind == WriteKind::Append)
                .map(|slot| slot.offset.plus(sequence.0 - slot.first_sequence.0)),
            epoch: slot
                .map(|slot| slot.epoch)
                .or((sequence >= self.epoch_start_sequence).then_some(self.epoch)),
        }
    }

    pub(crate) fn apply_open(&mut self, instance: Instance, epoch: Epoch, end: Offset) {
        debug_assert_eq!(self.epoch.plus(1), epoch, "opening a producer increments its epoch");
        self.epoch = epoch;
        self.instance = instance;
        self.opened_at_offset = end;
        self.epoch_start_sequence = self.next_sequence;
        // The transaction of a key stays open, but cannot be committed with the batches of an older epoch.
        self.abort_staged(None, usize::MAX, RECENT_ABORTS_MAX);
    }

    /// Records a batch that was appended or staged.
    pub(crate) fn apply_batch(
        &mut self,
        batch: &Batch,
        kind: WriteKind,
        span: OffsetSpan,
        first_unacked: Sequence,
    ) {
        let first_sequence = batch.first_sequence();
        debug_assert_eq!(
            first_sequence, self.next_sequence,
            "an applied batch starts at the next sequence number"
        );

        if let WriteKind::Staged(transaction) = kind {
            self.staged.push(transaction, first_sequence..batch.end_sequence());
        }

        let OffsetSpan { offset, topic_offset, count: sequence_count, epoch } = span;
        let digest = batch.digest();
        // A sequence number that is not written yet cannot have been acknowledged.
        self.push_dedup_entry(
            DedupWindowEntry { first_sequence, sequence_count, offset, topic_offset, epoch, kind, digest },
            first_unacked.min(first_sequence),
        );
    }

    /// Indexes and counts committed batches of a named producer. If they start a new chain, returns the end of the full
    /// one.
    pub(super) fn add_committed_run(
        &mut self,
        topic: Option<&str>,
        Run { chain: batches, record_count, .. }: Run,
        bytes_max: u32,
    ) -> Option<BatchLocation> {
        if self.name.is_empty() {
            return None;
        }
        self.record_counts.add(topic.unwrap_or(UNNAMED_TOPIC), record_count.into());
        let extended =
            self.newest_batch_chain.and_then(|chain| chain.with_chain_appended(batches, bytes_max));
        let previous = self.newest_batch_chain.replace(extended.unwrap_or(batches));
        previous.filter(|_| extended.is_none()).map(|full| full.last_location)
    }

    pub(crate) fn apply_commit(&mut self, commit: &Commit, offset: Offset) {
        let Commit { first_sequence, sequence_count, epoch, request_digest: digest, first_unacked, .. } =
            *commit;
        let kind = WriteKind::Txn(commit.outcome());
        self.push_dedup_entry(
            DedupWindowEntry {
                first_sequence,
                sequence_count,
                offset,
                topic_offset: None,
                epoch,
                kind,
                digest,
            },
            first_unacked.min(first_sequence),
        );
    }

    fn push_dedup_entry(&mut self, slot: DedupWindowEntry, settled: Sequence) {
        self.next_sequence = slot.end_sequence();
        self.dedup_window.push(slot);
        // Evict the batches that the client will not retry, and any beyond the in-flight limit.
        self.dedup_window
            .evict_while(|len, oldest| len > IN_FLIGHT_BATCHES_MAX || oldest.end_sequence() <= settled);
    }

    pub(crate) fn apply_abort(&mut self, first: Sequence, end: Sequence) {
        debug_assert_eq!(first, self.next_sequence, "an abort starts at the next sequence number");
        let touching = self.aborted_ranges.get_max().filter(|(_, before)| *before == first);
        let first = touching.map_or(first, |(before, _)| *before);
        self.insert_aborted_range(first, end);
        self.next_sequence = end;
    }

    /// Makes the sequence numbers that a transaction has staged count as written.
    pub(crate) fn commit_staged(&mut self, transaction: TransactionId) {
        self.staged.take(Some(transaction));
    }

    /// Aborts the sequence numbers that one transaction has staged, or that any has. Only the newest `new_ranges_max`
    /// ranges are recorded, and each evicts the oldest aborted range if there are more than `kept_ranges_max`.
    pub(crate) fn abort_staged(
        &mut self,
        transaction: Option<TransactionId>,
        new_ranges_max: usize,
        kept_ranges_max: usize,
    ) {
        let discarded = self.staged.take(transaction);
        inject_bug!(StagedSequencesNotAborted, return);
        for (newer_count, range) in discarded.into_iter().rev().enumerate() {
            let Range { start, mut end } = range.sequences;
            if range.has_other_writes || newer_count >= new_ranges_max {
                self.staged.mark_unknown_before(end);
                continue;
            }

            if let Some(next_end) = self.aborted_ranges.remove(&end) {
                self.aborted_ranges_hash -= StateHash::of_numbers([end.0, next_end.0]);
                end = next_end;
            }
            let touching = self.aborted_ranges.get_prev(&start).filter(|(_, before)| **before == start);
            self.insert_aborted_range(touching.map_or(start, |(first, _)| *first), end);

            if self.aborted_ranges.len() > kept_ranges_max
                && let Some(&(first, end)) = self.aborted_ranges.get_min()
            {
                self.aborted_ranges.remove(&first);
                self.aborted_ranges_hash -= StateHash::of_numbers([first.0, end.0]);
                self.staged.mark_unknown_before(end);
            }
        }
    }

    pub(crate) fn apply_annotation(&mut self, note: &str) {
        self.annotation = note.into();
        self.metadata_hash = hash_metadata(&self.name, note);
    }

    pub(crate) fn apply_retire(&mut self) {
        self.is_retired = true;
        self.staged = StagedSequences::default();
        self.dedup_window = DedupWindow::default();
        self.aborted_ranges = OrdMap::new();
        self.aborted_ranges_hash = StateHash::default();
    }

    pub(crate) fn describe(&self, id: ProducerId) -> wire::ProducerInfo {
        let batches = || self.dedup_window.iter().filter(|slot| !matches!(slot.kind, WriteKind::Txn(_)));
        let omitted = batches().count().saturating_sub(REPORTED_BATCHES_MAX);
        let batches = batches().skip(omitted).map(|slot| BatchMetadata {
            first: slot.first_sequence,
            count: slot.sequence_count,
            offset: slot.offset,
            epoch: slot.epoch,
            digest: slot.digest,
            outcome: self.outcome_of_used(slot.first_sequence),
        });

        let omitted = self.aborted_ranges.len().saturating_sub(REPORTED_ABORTS_MAX);
        let aborted = self.aborted_ranges.iter().skip(omitted).map(|(&first, &end)| (first, end));
        wire::ProducerInfo {
            name: self.name.to_string(),
            id,
            epoch: self.epoch,
            instance: self.instance,
            next: self.next_sequence,
            batches: batches.collect(),
            aborted: aborted.collect(),
            aborted_count: self.aborted_ranges.iter().map(|(first, end)| end.0 - first.0).sum(),
            in_doubt: self.staged.bounds(),
            retired: self.is_retired,
            note: self.annotation.to_string(),
            record_counts: self.record_counts.clone(),
        }
    }

    /// Returns the hash of the producer's whole state.
    pub(crate) fn state_hash(&self, id: ProducerId) -> StateHash {
        let [low, high] = split_u128(self.instance.0);
        let [text, window, aborted] =
            [self.metadata_hash, self.dedup_window.state_hash(), self.aborted_ranges_hash]
                .map(|StateHash(sum)| sum);
        let numbers = [
            self.epoch.0,
            self.opened_at_offset.0,
            self.epoch_start_sequence.0,
            self.next_sequence.0,
            self.is_retired.into(),
        ];

        let [epoch, opened_at, epoch_start, next, retired] = numbers;
        let [index, part, size] = self.newest_batch_chain.map(BatchChain::hash_input).unwrap_or_default();
        let counts: StateHash =
            self.record_counts.iter().map(|(topic, count)| StateHash::of_numbers([topic, count])).sum();
        StateHash::of_numbers([
            id.0,
            text,
            epoch,
            opened_at,
            epoch_start,
            next,
            retired,
            low,
            high,
            window,
            aborted,
            self.staged.state_hash().0,
            index,
            part,
            size,
            counts.0,
            self.ownership.hash_input(),
        ])
    }

    /// Returns an upper estimate of the producer's size in a checkpoint, in bytes.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let item_count = self.dedup_window.len() + self.aborted_ranges.len() + self.staged.ranges().len();
        (FIXED_BYTES + self.name.len() + self.annotation.len() + item_count * ITEM_BYTES) as u64
    }

    /// Returns whether the encoded producer takes at most a few kilobytes, so that it fits into a packed block.
    pub(crate) fn fits_packed_block(&self) -> bool {
        self.dedup_window.len() + self.aborted_ranges.len() + self.staged.ranges().len() <= SMALL_ITEMS_MAX
    }

    fn insert_aborted_range(&mut self, first: Sequence, end: Sequence) {
        self.aborted_ranges_hash += StateHash::of_numbers([first.0, end.0]);
        if let Some(before) = self.aborted_ranges.insert(first, end) {
            self.aborted_ranges_hash -= StateHash::of_numbers([first.0, before.0]);
        }
    }

    /// Asserts that the window and the ranges account for the used sequence numbers, and recomputes the hashes.
    pub(super) fn check_invariants(&self, staging: &StagingTable) {
        self.dedup_window.check_invariants();
        self.staged.check_invariants(self.next_sequence, staging);
        assert!(
            self.epoch > Epoch(0) && self.epoch_start_sequence <= self.next_sequence,
            "the epoch has started"
        );
        assert_eq!(self.metadata_hash, hash_metadata(&self.name, &self.annotation), "the hash of the name");

        let bounds = self.aborted_ranges.iter().flat_map(|(first, end)| [*first, *end]);
        assert!(bounds.is_sorted_by(|a, b| a < b), "aborted ranges neither overlap nor touch");
        assert!(
            self.aborted_ranges.values().all(|end| *end <= self.next_sequence),
            "aborted numbers are used"
        );
        let hashes = self.aborted_ranges.iter().map(|(first, end)| StateHash::of_numbers([first.0, end.0]));
        assert_eq!(self.aborted_ranges_hash, hashes.sum(), "the hash of the aborted ranges");

        let next_starts = self.dedup_window.iter().skip(1).map(|slot| slot.first_sequence);
        for (slot, next) in self.dedup_window.iter().zip(next_starts.chain([self.next_sequence])) {
            let end = slot.end_sequence();
            let is_aborted = self.first_aborted_overlap(slot.first_sequence, end).is_some();
            assert!(!is_aborted || slot.staged_in().is_some(), "{slot:?} is both written and aborted");
            assert_eq!(
                slot.epoch == self.epoch,
                slot.first_sequence >= self.epoch_start_sequence,
                "{slot:?}"
            );
            let is_gap_aborted =
                || matches!(self.outcome_of_used(end), SequenceOutcome::Aborted | SequenceOutcome::Unknown);
            assert!(end == next || end < next && is_gap_aborted(), "the window has a gap after {slot:?}");
        }
    }
}

fn hash_metadata(name: &str, note: &str) -> StateHash {
    StateHash::of_numbers([name, note].map(|text| StateHash::of_bytes(text.as_bytes()).0))
}

/// A producer as it is stored while it is idle, and in a checkpoint.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EncodedProducer {
    /// The name comes first, so that it can be decoded alone.
    name: String,
    epoch: Epoch,
    instance: Instance,
    opened_at_offset: Offset,
    epoch_start_sequence: Sequence,
    next_sequence: Sequence,
    dedup_entries: Vec<DedupWindowEntry>,
    aborted_ranges: Vec<(Sequence, Sequence)>,
    staged: StagedSequences,
    is_retired: bool,
    annotation: String,
    newest_batch_chain: Option<BatchChain>,
    record_counts: TopicRecordCounts,
    ownership: Ownership,
}

impl From<&ProducerEntry> for EncodedProducer {
    fn from(producer: &ProducerEntry) -> Self {
        let dedup_entries = producer.dedup_window.iter().copied().collect();
        let aborted_ranges = producer.aborted_ranges.iter().map(|(&first, &end)| (first, end)).collect();
        let ProducerEntry {
            epoch,
            instance,
            opened_at_offset,
            epoch_start_sequence,
            next_sequence,
            is_retired,
            newest_batch_chain,
            ..
        } = *producer;

        let name = producer.name.to_string();
        let annotation = producer.annotation.to_string();
        Self {
            name,
            epoch,
            instance,
            opened_at_offset,
            epoch_start_sequence,
            next_sequence,
            dedup_entries,
            aborted_ranges,
            staged: producer.staged.clone(),
            is_retired,
            annotation,
            newest_batch_chain,
            record_counts: producer.record_counts.clone(),
            ownership: producer.ownership,
        }
    }
}

impl From<EncodedProducer> for ProducerEntry {
    fn from(encoded: EncodedProducer) -> Self {
        let mut producer = Self::new(encoded.name.into(), encoded.opened_at_offset);
        let EncodedProducer { epoch, instance, epoch_start_sequence, next_sequence, is_retired, .. } =
            encoded;
        producer.epoch = epoch;
        producer.newest_batch_chain = encoded.newest_batch_chain;
        producer.apply_annotation(&encoded.annotation);
        producer.instance = instance;
        producer.epoch_start_sequence = epoch_start_sequence;
        producer.next_sequence = next_sequence;
        producer.is_retired = is_retired;
        producer.staged = encoded.staged;
        producer.record_counts = encoded.record_counts;
        producer.ownership = encoded.ownership;
        encoded.dedup_entries.into_iter().for_each(|slot| producer.dedup_window.push(slot));
        encoded.aborted_ranges.into_iter().for_each(|(first, end)| producer.insert_aborted_range(first, end));
        producer
    }
}
