//! Merges several sorted key iterators into one.

use std::{fmt, iter::Peekable};

use bytes::Bytes;

/// An iterator over keys in ascending or descending order, each with associated data.
pub(crate) type KeyIter<'a, T> = Box<dyn Iterator<Item = (Bytes, T)> + 'a>;

/// A k-way merge of sorted key iterators. If two sources have the same key, both items are yielded, in source order.
pub(crate) struct MergeIter<'a, T> {
    sources: Vec<Peekable<KeyIter<'a, T>>>,
    descending: bool,
}

impl<'a, T> MergeIter<'a, T> {
    /// Creates the merge. All sources must be sorted in the direction given by `descending`.
    pub(crate) fn new(sources: impl IntoIterator<Item = KeyIter<'a, T>>, descending: bool) -> Self {
        Self { sources: sources.into_iter().map(Iterator::peekable).collect(), descending }
    }
}

impl<T> Iterator for MergeIter<'_, T> {
    type Item = (Bytes, T);

    fn next(&mut self) -> Option<Self::Item> {
        let descending = self.descending;
        let heads = self.sources.iter_mut().enumerate();
        let heads = heads.filter_map(|(at, source)| Some((source.peek()?.0.clone(), at)));
        let first = heads.reduce(|first, head| {
            if head.0.cmp(&first.0).is_gt() == descending && head.0 != first.0 { head } else { first }
        });
        self.sources[first?.1].next()
    }
}

impl<T> fmt::Debug for MergeIter<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MergeIter").field("sources", &self.sources.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_yields_keys_in_order_in_both_directions() {
        let source = |keys: &'static [&'static str]| -> KeyIter<'static, usize> {
            Box::new(keys.iter().map(|key| (Bytes::from(*key), keys.len())))
        };
        let read =
            |merged: MergeIter<'_, usize>| merged.map(|(key, from)| (key.to_vec(), from)).collect::<Vec<_>>();
        let up = read(MergeIter::new([source(&["a", "c", "d"]), source(&[]), source(&["b", "d"])], false));
        assert_eq!(
            up,
            [("a", 3), ("b", 2), ("c", 3), ("d", 3), ("d", 2)].map(|(key, from)| (key.into(), from))
        );
        let down = read(MergeIter::new([source(&["d", "c", "a"]), source(&["b"])], true));
        assert_eq!(down, [("d", 3), ("c", 3), ("b", 1), ("a", 3)].map(|(key, from)| (key.into(), from)));
    }
}
