//! Derives random choices from a byte string. A fuzzer mutates the bytes; the simulator and property tests generate
//! them from a seed.

use arbitrary::Unstructured;

/// A source of random choices, backed by a byte string. Once the bytes run out, every choice is the smallest possible
/// value.
#[derive(Debug)]
pub(crate) struct RandomChoices<'a>(Unstructured<'a>);

impl<'a> RandomChoices<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(Unstructured::new(bytes))
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a random number below `end`, or 0 if `end` is 0.
    pub(crate) fn number_below(&mut self, end: usize) -> usize {
        self.0.int_in_range(0..=end.saturating_sub(1)).unwrap_or_default()
    }

    /// Returns true in about one of `draws` calls.
    pub(crate) fn one_in(&mut self, draws: usize) -> bool {
        self.number_below(draws) + 1 == draws
    }

    /// Picks one of `items`, or returns `None` if there are none.
    pub(crate) fn pick<'b, T>(&mut self, items: &'b [T]) -> Option<&'b T> {
        items.get(self.number_below(items.len()))
    }

    /// Returns one of `limit - 1`, `limit` and `limit + 1` at random.
    pub(crate) fn number_within_one_of(&mut self, limit: usize) -> usize {
        (limit + self.number_below(3)).saturating_sub(1)
    }

    /// Returns a random size of at least 1. One result in three is [near](Self::number_within_one_of) the limit. The
    /// others are spread evenly over the orders of magnitude below it.
    pub(crate) fn random_size(&mut self, limit: usize) -> usize {
        if self.one_in(3) {
            return self.number_within_one_of(limit).max(1);
        }
        let magnitude = 1 << self.number_below(limit.max(1).ilog2() as usize + 1);
        (magnitude + self.number_below(magnitude)).min(limit).max(1)
    }
}
