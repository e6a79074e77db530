//! The newest batches of a producer, in the order of their numbers. A repetition is compared with them.
//!
//! The window takes new batches at one end, and forgets old ones at the other. It rarely holds more than the batches
//! in flight: some tens, and 4,096 at most. So it is one piece of memory, which clones share until one of them is
//! changed.
//!
//! A leader copies the window once in each pass, because its draft begins as a clone of the head state. After that, a
//! batch costs only a few stores. On a follower it always does. A persistent map would save the copy, but would cost
//! more for each batch.

use std::collections::VecDeque;
use std::sync::Arc;

use sequor_protocol::{Epoch, Offset, Sequence};
use serde::{Deserialize, Serialize};

use crate::keys::commit::Outcome;
use crate::tally::{Tally, halves};

/// Extra room for new batches in each copy. Count.
const ROOM: usize = 16;

/// A batch in the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Slot {
    pub(crate) first: Sequence,
    pub(crate) count: u32,
    pub(crate) offset: Offset,
    /// The epoch that wrote it.
    pub(crate) epoch: Epoch,
    /// For a transaction, what came of it. If it has records, they are the next batch.
    pub(crate) outcome: Option<Outcome>,
    pub(crate) digest: [u8; 16],
}

impl Slot {
    /// One past its last number.
    pub(crate) fn end(&self) -> Sequence {
        self.first.plus(self.count.into())
    }

    fn tally(&self) -> Tally {
        let [low, high] = halves(self.digest);
        let outcome = self.outcome.map_or(0, |outcome| outcome.tally().0);
        Tally::of([self.first.0, self.count.into(), self.offset.0, self.epoch.0, outcome, low, high])
    }
}

/// See the module's header.
///
/// Invariants: numbers rise from slot to slot, and no two slots share one; `tally` is the sum of the slots.
#[derive(Clone, Debug, Default)]
pub(crate) struct Window {
    slots: Arc<VecDeque<Slot>>,
    tally: Tally,
}

impl Window {
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// The hash of all batches.
    pub(crate) fn tally(&self) -> Tally {
        self.tally
    }

    /// All batches, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Slot> {
        self.slots.iter()
    }

    /// The batch that holds this number. If there is none, the last batch before it.
    pub(crate) fn at(&self, sequence: Sequence) -> Option<&Slot> {
        self.slots.get(self.above(sequence).checked_sub(1)?)
    }

    /// The batches from the one at `sequence` on.
    pub(crate) fn from(&self, sequence: Sequence) -> impl Iterator<Item = &Slot> {
        self.slots.range(self.above(sequence).saturating_sub(1)..)
    }

    /// Position of the first batch that begins above this number.
    fn above(&self, sequence: Sequence) -> usize {
        self.slots.partition_point(|slot| slot.first <= sequence)
    }

    /// Adds a batch at the end.
    pub(crate) fn push(&mut self, slot: Slot) {
        debug_assert!(self.slots.back().is_none_or(|last| last.end() <= slot.first), "numbers rise");
        self.tally += slot.tally();
        self.own().push_back(slot);
    }

    /// Forgets the oldest batches while `is_old` returns true, but never the newest one. `is_old` gets the number of
    /// batches, and the oldest one.
    pub(crate) fn trim(&mut self, is_old: impl Fn(usize, &Slot) -> bool) {
        while self.len() > 1 && self.slots.front().is_some_and(|oldest| is_old(self.len(), oldest)) {
            if let Some(oldest) = self.own().pop_front() {
                self.tally -= oldest.tally();
            }
        }
    }

    fn own(&mut self) -> &mut VecDeque<Slot> {
        if Arc::get_mut(&mut self.slots).is_none() {
            let mut copy = VecDeque::with_capacity(self.slots.len() + ROOM);
            copy.extend(self.slots.iter().copied());
            self.slots = Arc::new(copy);
        }
        Arc::get_mut(&mut self.slots).expect("nobody shares what was just made, or was not shared before")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(first: u64, count: u32) -> Slot {
        let (first, offset) = (Sequence(first), Offset(100 + first));
        Slot { first, count, offset, epoch: Epoch(1), outcome: None, digest: [0; 16] }
    }

    fn firsts(window: &Window) -> Vec<u64> {
        window.iter().map(|slot| slot.first.0).collect()
    }

    #[test]
    fn a_number_is_found_in_the_batch_that_holds_it() {
        let mut window = Window::default();
        [slot(5, 2), slot(7, 1), slot(10, 3)].into_iter().for_each(|slot| window.push(slot));
        let at = |sequence| window.at(Sequence(sequence)).map(|slot| slot.first.0);
        assert_eq!(
            [4, 5, 6, 7, 9, 10, 99].map(at),
            [None, Some(5), Some(5), Some(7), Some(7), Some(10), Some(10)]
        );
        let from = |sequence| window.from(Sequence(sequence)).map(|slot| slot.first.0).collect::<Vec<_>>();
        assert_eq!(
            [from(0), from(6), from(7), from(50)],
            [vec![5, 7, 10], vec![5, 7, 10], vec![7, 10], vec![10]]
        );
    }

    #[test]
    fn what_shares_it_does_not_see_what_is_written_later() {
        let mut window = Window::default();
        window.push(slot(0, 1));
        let before = window.clone();
        window.push(slot(1, 1));
        window.trim(|_, oldest| oldest.first == Sequence(0));
        assert_eq!((firsts(&before), firsts(&window)), (vec![0], vec![1]));
    }

    #[test]
    fn the_newest_batch_stays() {
        let mut window = Window::default();
        (0..5).for_each(|first| window.push(slot(first, 1)));
        window.trim(|len, _| len > 3);
        assert_eq!(firsts(&window), [2, 3, 4]);
        window.trim(|_, _| true);
        assert_eq!(firsts(&window), [4]);
    }
}
