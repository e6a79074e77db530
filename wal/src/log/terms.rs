//! The terms along the log, stored as runs. Terms never fall, so even a long log has few runs.

use crate::{Index, Position, Term};

/// The term of each index.
///
/// Invariants:
/// - runs are in ascending order of index and of term, and none is empty;
/// - the first run begins at the entry before the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    /// First index of each run, and its term.
    runs: Vec<(Index, Term)>,
}

impl Terms {
    /// The terms of an empty log that begins after `start`.
    pub(crate) fn new(start: Position) -> Self {
        Self { runs: vec![(start.index, start.term)] }
    }

    /// The term of the entry at `index`. `index` must not be before the log. Beyond the end, this is the last
    /// term.
    pub(crate) fn at(&self, index: Index) -> Term {
        let after = self.runs.partition_point(|&(first, _)| first <= index);
        self.runs[after - 1].1
    }

    /// Notes that the entry at `index` has this `term`.
    pub(crate) fn push(&mut self, index: Index, term: Term) {
        let &(first, latest) = self.runs.last().expect("the run of the start is never removed");
        assert!(index > first && term >= latest, "term {term} at index {index} falls behind term {latest}");
        if term > latest {
            self.runs.push((index, term));
        }
    }

    /// Forgets everything before `start`, which becomes the entry before the log.
    pub(crate) fn begin_after(&mut self, start: Index) {
        let term = self.at(start);
        self.runs.retain(|&(first, _)| first > start);
        self.runs.insert(0, (start, term));
    }

    /// Like [`Self::push`], for a term that nobody has checked. `None` if it is impossible.
    pub(crate) fn try_push(&mut self, index: Index, term: Term) -> Option<()> {
        let &(first, latest) = self.runs.last().expect("the run of the start is never removed");
        (index > first && term > latest).then(|| self.runs.push((index, term)))
    }

    /// Each index at which the term rises, with its new term.
    pub(crate) fn rises(&self) -> &[(Index, Term)] {
        &self.runs[1..]
    }

    /// The terms up to `last`, which is not before the log.
    pub(crate) fn up_to(&self, last: Index) -> Self {
        let keep = self.runs.partition_point(|&(first, _)| first <= last);
        Self { runs: self.runs[..keep].to_vec() }
    }

    /// Forgets everything from `index` on.
    pub(crate) fn cut(&mut self, index: Index) {
        assert!(index > self.runs[0].0, "the place before the log cannot be cut");
        let keep = self.runs.partition_point(|&(first, _)| first < index);
        self.runs.truncate(keep);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Position = Position { index: 0, term: 0, chain: 0 };

    #[test]
    fn runs_are_found_and_cut() {
        let mut terms = Terms::new(START);
        for (index, term) in [(1, 1), (2, 1), (3, 4), (4, 4), (5, 9)] {
            terms.push(index, term);
        }
        assert_eq!((0..=5).map(|index| terms.at(index)).collect::<Vec<_>>(), [0, 1, 1, 4, 4, 9]);
        assert_eq!(terms.runs.len(), 4);
        terms.cut(4);
        assert_eq!(terms.at(3), 4);
        terms.push(4, 5);
        assert_eq!((terms.at(3), terms.at(4)), (4, 5));
        terms.begin_after(2);
        assert_eq!(terms.runs, [(2, 1), (3, 4), (4, 5)]);
        terms.cut(3);
        assert_eq!(terms.runs, [(2, 1)]);
    }

    #[test]
    #[should_panic(expected = "falls behind")]
    fn a_falling_term_is_refused() {
        let mut terms = Terms::new(START);
        terms.push(1, 2);
        terms.push(2, 1);
    }
}
