//! Generation counters, which tell the caller when all writes that it staged up to some point are durable.
//!
//! Raft emits its writes in numbered batches (`Ready`), and needs to know when a batch and all earlier batches are on
//! disk. A batch may hold entries, a vote, both or nothing, and a later batch may truncate unwritten entries of an
//! earlier one. The generation is a counter that identifies such a point.

use std::collections::VecDeque;

use crate::Index;

/// Tracks which entries and votes must become durable for each generation.
#[derive(Debug, Default)]
pub(crate) struct DurabilityTracker {
    current_generation: u64,
    durable_generation: u64,
    pending_by_generation: VecDeque<(u64, PendingWrite)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PendingWrite {
    /// The generation waits for all entries up to this index.
    Entries(Index),
    /// The generation waits for the vote with this sequence number, counted from 1.
    Vote(u64),
}

impl DurabilityTracker {
    pub(crate) fn current_generation(&self) -> u64 {
        self.current_generation
    }

    pub(crate) fn durable_generation(&self) -> u64 {
        self.durable_generation
    }

    /// Records that the entries `first..=last` were appended, replacing any earlier entries from `first` on.
    pub(crate) fn record_append(&mut self, first: Index, last: Index) {
        for (_, pending) in &mut self.pending_by_generation {
            match pending {
                PendingWrite::Entries(index) if *index >= first => *index = last,
                PendingWrite::Entries(_) | PendingWrite::Vote(_) => (),
            }
        }
        self.current_generation += 1;
        self.pending_by_generation.push_back((self.current_generation, PendingWrite::Entries(last)));
    }

    /// Records that the vote with number `vote` was staged.
    pub(crate) fn record_vote(&mut self, vote: u64) {
        self.current_generation += 1;
        self.pending_by_generation.push_back((self.current_generation, PendingWrite::Vote(vote)));
    }

    /// Records that the entries up to `index` and the votes up to number `vote` are durable.
    pub(crate) fn mark_synced(&mut self, index: Index, vote: u64) {
        let is_durable = |pending| match pending {
            PendingWrite::Entries(last) => last <= index,
            PendingWrite::Vote(number) => number <= vote,
        };
        while let Some(&(generation, pending)) = self.pending_by_generation.front()
            && is_durable(pending)
        {
            self.durable_generation = generation;
            self.pending_by_generation.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_is_durable_only_after_all_earlier_generations() {
        let mut generations = DurabilityTracker::default();
        generations.record_append(1, 3);
        generations.record_vote(1);
        generations.record_append(4, 4);
        generations.mark_synced(0, 1);
        assert_eq!(generations.durable_generation(), 0, "the entries before the vote are not durable yet");

        generations.mark_synced(3, 1);
        assert_eq!(generations.durable_generation(), 2);
        generations.mark_synced(4, 1);
        assert_eq!((generations.durable_generation(), generations.current_generation()), (3, 3));
    }

    #[test]
    fn truncated_entries_are_durable_once_their_replacements_are() {
        let mut generations = DurabilityTracker::default();
        generations.record_append(1, 7);
        generations.record_vote(1);
        generations.record_append(6, 6);
        generations.mark_synced(5, 1);
        assert_eq!(
            generations.durable_generation(),
            0,
            "neither entries 6 and 7 nor their replacement were written"
        );
        generations.mark_synced(6, 1);
        assert_eq!(generations.durable_generation(), 3);
    }
}
