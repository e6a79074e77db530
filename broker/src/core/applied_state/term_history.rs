//! The terms in which the applied entries were written. Unlike the log, this history is not trimmed.
//!
//! A leader that has trimmed its log cannot show a returning follower that their committed entries differ
//! (`replica/lost_commits.rs`). The follower therefore looks for its last committed write in the history of a snapshot,
//! before that snapshot replaces its files.

use std::collections::VecDeque;

use sequor_wal::{EntryId, Index, Term};
use serde::{Deserialize, Serialize};

/// Number of terms that the history keeps. Each takes about 12 bytes in a checkpoint.
const TERMS_MAX: usize = 4096;

/// Committed entries of one term. Empty entries do not count, because their loss loses no write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TermSpan {
    pub(super) term: Term,
    pub(super) last_index: Index,
    /// The lowest wall-clock time of the entries. It distinguishes two leaders of one term, which a lost vote allows.
    pub(super) earliest_wall_ms: u64,
}

/// The newest terms, in ascending order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TermHistory {
    terms: VecDeque<TermSpan>,
}

impl TermHistory {
    /// Records an applied entry that is not empty.
    pub(super) fn record_entry(&mut self, index: Index, term: Term, wall_ms: u64) {
        match self.terms.back_mut() {
            Some(newest) if newest.term == term => {
                newest.last_index = index;
                newest.earliest_wall_ms = newest.earliest_wall_ms.min(wall_ms);
            }
            _ => self.terms.push_back(TermSpan { term, last_index: index, earliest_wall_ms: wall_ms }),
        }
        if self.terms.len() > TERMS_MAX {
            self.terms.pop_front();
        }
    }

    pub(super) fn newest(&self) -> Option<TermSpan> {
        self.terms.back().copied()
    }

    /// Returns whether this history, which ends with the entry `end`, lacks entries of `other` and can never get them.
    pub(super) fn conflicts_with(&self, end: EntryId, other: TermSpan) -> bool {
        let has_passed = end.index >= other.last_index || end.term > other.term;
        let is_forgotten = self.terms.len() == TERMS_MAX && other.term < self.terms[0].term;
        let includes = |own: &TermSpan| {
            own.term == other.term
                && own.last_index >= other.last_index
                && own.earliest_wall_ms <= other.earliest_wall_ms
        };
        has_passed && !is_forgotten && !self.terms.iter().any(includes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a log with these terms conflicts with entry 3 of term 2, written at the time 0.
    fn conflicts(terms: impl IntoIterator<Item = Term>, wall_ms: u64) -> bool {
        let mut history = TermHistory::default();
        let mut end = EntryId { index: 0, term: 0, chained_crc: 0 };
        for term in terms {
            end = EntryId { index: end.index + 1, term, ..end };
            history.record_entry(end.index, term, wall_ms);
        }
        history.conflicts_with(end, TermSpan { term: 2, last_index: 3, earliest_wall_ms: 0 })
    }

    #[test]
    fn prefix_or_extension_of_the_same_log_is_no_conflict() {
        for length in 0..=5 {
            assert!(!conflicts([1, 2, 2, 2, 3].into_iter().take(length), 0), "{length}");
        }
    }

    #[test]
    fn shorter_missing_or_repeated_term_is_a_conflict() {
        assert!(conflicts([1, 2, 3], 0));
        assert!(conflicts([1, 3], 0));
        assert!(conflicts([1, 2, 2, 2], 1));
    }

    #[test]
    fn term_before_the_history_is_no_conflict() {
        assert!(!conflicts([1, 2, 2].into_iter().chain((3..).take(TERMS_MAX)), 0));
    }
}
