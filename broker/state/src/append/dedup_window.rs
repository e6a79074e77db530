//! The deduplication window: the newest batches of a producer, against which retries are compared.
//!
//! New batches are added at one end, and old ones are evicted at the other. The window rarely holds more than the
//! batches in flight: a few dozen, and at most 4,096. It is therefore a single copy-on-write buffer.
//!
//! A leader copies the deduplication window once per event-loop iteration, because its draft state starts as a clone of
//! the head state. After that copy, and always on a follower, adding a batch costs only a few memory writes. A
//! persistent map would avoid the copy, but would cost more per batch.

use std::{collections::VecDeque, sync::Arc};

use sequor_protocol::{Epoch, Offset, OffsetSpan, Sequence, TransactionId};
use serde::{Deserialize, Serialize};

use crate::{
    keys::evaluated_txn::TxnOutcome,
    state_hash::{StateHash, split_u128},
};

/// Number of extra slots that each copy reserves for new batches.
const SPARE_CAPACITY: usize = 16;

/// What has used a range of sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WriteKind {
    /// A batch that was appended.
    Append,
    /// A transaction with this outcome. Its batches are the next entries in the window.
    Txn(TxnOutcome),
    /// A batch that was staged in this transaction. Its offsets are lower bounds.
    Staged(TransactionId),
}

/// The metadata of one batch or transaction in the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DedupWindowEntry {
    pub(crate) first_sequence: Sequence,
    pub(crate) sequence_count: u32,
    pub(crate) offset: Offset,
    pub(crate) topic_offset: Option<Offset>,
    /// The epoch that wrote the batch.
    pub(crate) epoch: Epoch,
    pub(crate) kind: WriteKind,
    pub(crate) digest: [u8; 16],
}

impl DedupWindowEntry {
    /// Returns the sequence number after the last one of the batch.
    pub(crate) fn end_sequence(&self) -> Sequence {
        self.first_sequence.plus(self.sequence_count.into())
    }

    /// Returns the transaction in which the batch was staged, if any.
    pub(crate) fn staged_in(&self) -> Option<TransactionId> {
        if let WriteKind::Staged(transaction) = self.kind { Some(transaction) } else { None }
    }

    /// Returns the offsets of the batch's records.
    pub(crate) fn offset_span(&self) -> OffsetSpan {
        let Self { offset, topic_offset, sequence_count: count, epoch, .. } = *self;
        OffsetSpan { offset, topic_offset, count, epoch }
    }

    fn state_hash(&self) -> StateHash {
        let [low, high] = split_u128(self.digest);
        let kind = match self.kind {
            WriteKind::Append => 0,
            WriteKind::Txn(outcome) => outcome.state_hash().0,
            WriteKind::Staged(transaction) => transaction.0,
        };
        let topic_offset = self.topic_offset.map_or(u64::MAX, |offset| offset.0);
        StateHash::of_numbers([
            self.first_sequence.0,
            self.sequence_count.into(),
            self.offset.0,
            topic_offset,
            self.epoch.0,
            kind,
            low,
            high,
        ])
    }
}

/// The newest batches of a producer, in sequence order, for detecting duplicates.
///
/// Invariants: the sequence ranges of the slots ascend and do not overlap; `state_hash` is the sum of the hashes of the
/// slots.
#[derive(Clone, Debug, Default)]
pub(crate) struct DedupWindow {
    entries: Arc<VecDeque<DedupWindowEntry>>,
    state_hash: StateHash,
}

impl DedupWindow {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the hash of all batches.
    pub(crate) fn state_hash(&self) -> StateHash {
        self.state_hash
    }

    /// Iterates over all batches, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &DedupWindowEntry> {
        self.entries.iter()
    }

    /// Returns the batch that contains this sequence number, or else the last batch before it.
    pub(crate) fn batch_at_or_before(&self, sequence: Sequence) -> Option<&DedupWindowEntry> {
        self.entries.get(self.first_index_after(sequence).checked_sub(1)?)
    }

    /// Iterates over the batches, starting with the one at `sequence`.
    pub(crate) fn iter_from(&self, sequence: Sequence) -> impl Iterator<Item = &DedupWindowEntry> {
        self.entries.range(self.first_index_after(sequence).saturating_sub(1)..)
    }

    /// Returns the index of the first batch that starts above this sequence number.
    fn first_index_after(&self, sequence: Sequence) -> usize {
        self.entries.partition_point(|slot| slot.first_sequence <= sequence)
    }

    /// Adds a batch at the end.
    pub(crate) fn push(&mut self, slot: DedupWindowEntry) {
        debug_assert!(
            self.entries.back().is_none_or(|last| last.end_sequence() <= slot.first_sequence),
            "sequence numbers increase"
        );
        self.state_hash += slot.state_hash();
        self.entries_mut().push_back(slot);
    }

    /// Evicts the oldest batches while `is_old` returns true, but never the newest one. `is_old` receives the number of
    /// batches and the oldest batch.
    pub(crate) fn evict_while(&mut self, is_old: impl Fn(usize, &DedupWindowEntry) -> bool) {
        while self.len() > 1 && self.entries.front().is_some_and(|oldest| is_old(self.len(), oldest)) {
            if let Some(oldest) = self.entries_mut().pop_front() {
                self.state_hash -= oldest.state_hash();
            }
        }
    }

    fn entries_mut(&mut self) -> &mut VecDeque<DedupWindowEntry> {
        if Arc::get_mut(&mut self.entries).is_none() {
            let mut copy = VecDeque::with_capacity(self.entries.len() + SPARE_CAPACITY);
            copy.extend(self.entries.iter().copied());
            self.entries = Arc::new(copy);
        }
        Arc::get_mut(&mut self.entries).expect("the buffer is not shared")
    }

    /// Asserts the order of the batches, and recomputes their hash.
    pub(crate) fn check_invariants(&self) {
        assert!(self.iter().is_sorted_by(|a, b| a.end_sequence() <= b.first_sequence), "the batches ascend");
        assert_eq!(self.state_hash, self.iter().map(DedupWindowEntry::state_hash).sum(), "the window's hash");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window_entry(first_sequence: u64, sequence_count: u32) -> DedupWindowEntry {
        let offset = Offset(100 + first_sequence);
        let first_sequence = Sequence(first_sequence);
        DedupWindowEntry {
            first_sequence,
            sequence_count,
            offset,
            epoch: Epoch(1),
            kind: WriteKind::Append,
            digest: [0; 16],
            topic_offset: None,
        }
    }

    fn first_sequences(window: &DedupWindow) -> Vec<u64> {
        window.iter().map(|slot| slot.first_sequence.0).collect()
    }

    #[test]
    fn sequence_number_is_found_in_its_batch() {
        let mut window = DedupWindow::default();
        [window_entry(5, 2), window_entry(7, 1), window_entry(10, 3)]
            .into_iter()
            .for_each(|slot| window.push(slot));
        let at = |sequence| window.batch_at_or_before(Sequence(sequence)).map(|slot| slot.first_sequence.0);
        assert_eq!(
            [4, 5, 6, 7, 9, 10, 99].map(at),
            [None, Some(5), Some(5), Some(7), Some(7), Some(10), Some(10)]
        );

        let from = |sequence| {
            window.iter_from(Sequence(sequence)).map(|slot| slot.first_sequence.0).collect::<Vec<_>>()
        };
        assert_eq!(
            [from(0), from(6), from(7), from(50)],
            [vec![5, 7, 10], vec![5, 7, 10], vec![7, 10], vec![10]]
        );
    }

    #[test]
    fn clone_does_not_see_later_writes() {
        let mut window = DedupWindow::default();
        window.push(window_entry(0, 1));
        let before = window.clone();
        window.push(window_entry(1, 1));
        window.evict_while(|_, oldest| oldest.first_sequence == Sequence(0));
        assert_eq!((first_sequences(&before), first_sequences(&window)), (vec![0], vec![1]));
    }

    #[test]
    fn trim_keeps_the_newest_batch() {
        let mut window = DedupWindow::default();
        (0..5).for_each(|first| window.push(window_entry(first, 1)));
        window.evict_while(|len, _| len > 3);
        assert_eq!(first_sequences(&window), [2, 3, 4]);
        window.evict_while(|_, _| true);
        assert_eq!(first_sequences(&window), [4]);
    }
}
