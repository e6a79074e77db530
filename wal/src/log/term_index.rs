//! The terms of a log, run-length encoded. Terms never decrease, so even a long log has few runs.

use crate::{EntryId, Index, Term};

/// Maps each index to its term.
///
/// Invariants:
/// - runs are in ascending order of index and of term, and none is empty;
/// - the first run starts at the entry before the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TermMap {
    /// The first index and the term of each run of entries with the same term.
    term_runs: Vec<(Index, Term)>,
}

impl TermMap {
    /// Creates the term map of an empty log that starts after the entry `start`.
    pub(crate) fn new(start: EntryId) -> Self {
        Self { term_runs: vec![(start.index, start.term)] }
    }

    /// Returns the term of the entry at `index`, which must not be before the log. Past the end, returns the last term.
    pub(crate) fn term_at(&self, index: Index) -> Term {
        let after = self.term_runs.partition_point(|&(first, _)| first <= index);
        self.term_runs[after - 1].1
    }

    /// Records that the entry at `index` has this `term`.
    pub(crate) fn push(&mut self, index: Index, term: Term) {
        let &(first, latest) = self.term_runs.last().expect("the first run is never removed");
        assert!(index > first && term >= latest, "term {term} at index {index} falls behind term {latest}");
        if term > latest {
            self.term_runs.push((index, term));
        }
    }

    /// Drops the terms before `start`, which becomes the index that precedes the log.
    pub(crate) fn trim_before(&mut self, start: Index) {
        let term = self.term_at(start);
        self.term_runs.retain(|&(first, _)| first > start);
        self.term_runs.insert(0, (start, term));
    }

    /// Like [`Self::push`], for unvalidated input. Returns `None` unless both `index` and `term` increase.
    pub(crate) fn try_push(&mut self, index: Index, term: Term) -> Option<()> {
        let &(first, latest) = self.term_runs.last().expect("the first run is never removed");
        (index > first && term > latest).then(|| self.term_runs.push((index, term)))
    }

    /// Returns the first index and the term of every run after the first.
    pub(crate) fn term_starts(&self) -> &[(Index, Term)] {
        &self.term_runs[1..]
    }

    /// Returns a copy of the terms up to `last`, which must not be before the log.
    pub(crate) fn clone_up_to(&self, last: Index) -> Self {
        let keep = self.term_runs.partition_point(|&(first, _)| first <= last);
        Self { term_runs: self.term_runs[..keep].to_vec() }
    }

    /// Drops the terms of all entries from `index` on.
    pub(crate) fn truncate(&mut self, index: Index) {
        assert!(index > self.term_runs[0].0, "the position before the log cannot be truncated");
        let keep = self.term_runs.partition_point(|&(first, _)| first < index);
        self.term_runs.truncate(keep);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: EntryId = EntryId { index: 0, term: 0, chained_crc: 0 };

    #[test]
    fn terms_are_looked_up_truncated_and_trimmed() {
        let mut terms = TermMap::new(START);
        for (index, term) in [(1, 1), (2, 1), (3, 4), (4, 4), (5, 9)] {
            terms.push(index, term);
        }
        assert_eq!((0..=5).map(|index| terms.term_at(index)).collect::<Vec<_>>(), [0, 1, 1, 4, 4, 9]);
        assert_eq!(terms.term_runs.len(), 4);

        terms.truncate(4);
        assert_eq!(terms.term_at(3), 4);
        terms.push(4, 5);
        assert_eq!((terms.term_at(3), terms.term_at(4)), (4, 5));

        terms.trim_before(2);
        assert_eq!(terms.term_runs, [(2, 1), (3, 4), (4, 5)]);
        terms.truncate(3);
        assert_eq!(terms.term_runs, [(2, 1)]);
    }

    #[test]
    #[should_panic(expected = "falls behind")]
    fn decreasing_term_panics() {
        let mut terms = TermMap::new(START);
        terms.push(1, 2);
        terms.push(2, 1);
    }
}
