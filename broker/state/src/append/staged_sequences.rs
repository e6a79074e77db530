//! The sequence numbers of one producer that are used, but are known to be neither committed nor aborted.
//!
//! The numbers of a staged batch stay here until its transaction ends. A commit removes them, and every other end
//! moves them to the producer's aborted ranges. Both tables are bounded. Whatever does not fit gets the outcome
//! *unknown*, because a used sequence number that is in no table counts as committed.

use std::ops::Range;

use sequor_protocol::{Sequence, SequenceOutcome, TransactionId};
use serde::{Deserialize, Serialize};

use crate::{staging::table::StagingTable, state_hash::StateHash};

/// Maximum number of staged ranges of a producer. Each other write between two staged batches starts a range.
const STAGED_RANGES_MAX: usize = 256;

/// Consecutive sequence numbers that an open transaction has staged.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StagedRange {
    pub(super) transaction: TransactionId,
    pub(super) sequences: Range<Sequence>,
    /// Whether the range also spans writes outside the transaction, because there was no room for another range.
    pub(super) has_other_writes: bool,
}

/// The staged sequence numbers of a producer, and those whose outcome it no longer has.
///
/// Invariant: the ranges ascend, do not overlap, and are not empty.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct StagedSequences {
    ranges: Vec<StagedRange>,
    /// A lower sequence number may be uncommitted although it is in no range. This bound never decreases.
    unknown_before: Sequence,
}

impl StagedSequences {
    pub(super) fn ranges(&self) -> &[StagedRange] {
        &self.ranges
    }

    /// Adds the sequence numbers of the producer's newest batch.
    pub(super) fn push(&mut self, transaction: TransactionId, sequences: Range<Sequence>) {
        let is_full = self.ranges.len() >= STAGED_RANGES_MAX;
        match self.ranges.last_mut().filter(|last| last.transaction == transaction) {
            Some(last) if is_full || last.sequences.end == sequences.start => {
                last.has_other_writes |= last.sequences.end != sequences.start;
                last.sequences.end = sequences.end;
            }
            _ if is_full => self.mark_unknown_before(sequences.end),
            _ => self.ranges.push(StagedRange { transaction, sequences, has_other_writes: false }),
        }
    }

    /// Removes and returns the ranges of one transaction, or of all.
    pub(super) fn take(&mut self, transaction: Option<TransactionId>) -> Vec<StagedRange> {
        self.ranges.extract_if(.., |range| transaction.is_none_or(|id| id == range.transaction)).collect()
    }

    /// Records that a sequence number before `end` may be uncommitted without being listed.
    pub(super) fn mark_unknown_before(&mut self, end: Sequence) {
        self.unknown_before = self.unknown_before.max(end);
    }

    /// Returns the outcome of a used sequence number that is in no aborted range, or `None` if it is committed.
    /// `staged_in` is the transaction of its batch, if the deduplication window still has that batch.
    pub(super) fn outcome(
        &self,
        sequence: Sequence,
        staged_in: Option<TransactionId>,
    ) -> Option<SequenceOutcome> {
        match self.first_range_from(sequence).filter(|range| range.sequences.contains(&sequence)) {
            Some(range) if !range.has_other_writes || staged_in == Some(range.transaction) => {
                Some(SequenceOutcome::Staged { transaction: range.transaction })
            }
            Some(_) => Some(SequenceOutcome::Unknown),
            None => (sequence < self.unknown_before).then_some(SequenceOutcome::Unknown),
        }
    }

    /// Returns the first of these sequence numbers that may be staged or unknown.
    pub(super) fn first_in_doubt(&self, sequences: Range<Sequence>) -> Option<Sequence> {
        let first = if sequences.start < self.unknown_before {
            sequences.start
        } else {
            self.first_range_from(sequences.start)?.sequences.start.max(sequences.start)
        };
        (first < sequences.end).then_some(first)
    }

    /// Returns a half-open range that includes all staged and unknown sequence numbers, if there are any.
    pub(super) fn bounds(&self) -> Option<(Sequence, Sequence)> {
        let end =
            self.ranges.last().map(|last| last.sequences.end).unwrap_or_default().max(self.unknown_before);
        Some((self.first_in_doubt(Sequence(0)..end)?, end))
    }

    /// Returns the range that contains this sequence number, or else the next one.
    fn first_range_from(&self, sequence: Sequence) -> Option<&StagedRange> {
        self.ranges.get(self.ranges.partition_point(|range| range.sequences.end <= sequence))
    }

    pub(super) fn state_hash(&self) -> StateHash {
        let mut sum = StateHash(self.unknown_before.0);
        for StagedRange { transaction, sequences, has_other_writes } in &self.ranges {
            sum += StateHash::of_numbers([
                transaction.0,
                sequences.start.0,
                sequences.end.0,
                (*has_other_writes).into(),
            ]);
        }
        sum
    }

    /// Asserts that the ranges ascend up to `next_sequence`, and belong to open transactions.
    pub(super) fn check_invariants(&self, next_sequence: Sequence, staging: &StagingTable) {
        assert!(
            self.ranges.is_sorted_by(|a, b| a.sequences.end <= b.sequences.start),
            "staged ranges ascend"
        );
        assert!(self.bounds().is_none_or(|(_, end)| end <= next_sequence), "staged numbers are used");
        for range in &self.ranges {
            assert!(
                !range.sequences.is_empty() && staging.is_open(range.transaction),
                "{range:?} is not staged"
            );
        }
    }
}
