//! Several sources of keys as one, in the order of the keys.

use std::fmt;
use std::iter::Peekable;

use bytes::Bytes;

/// Keys in their order, ascending or descending, each with what the source knows of it.
pub(crate) type Source<'a, T> = Box<dyn Iterator<Item = (Bytes, T)> + 'a>;

/// See the file's header. If two sources have the same key, both items come, in the order of the sources.
pub(crate) struct Merged<'a, T> {
    sources: Vec<Peekable<Source<'a, T>>>,
    descending: bool,
}

impl<'a, T> Merged<'a, T> {
    /// All sources must have the same direction.
    pub(crate) fn new(sources: impl IntoIterator<Item = Source<'a, T>>, descending: bool) -> Self {
        Self { sources: sources.into_iter().map(Iterator::peekable).collect(), descending }
    }
}

impl<T> Iterator for Merged<'_, T> {
    type Item = (Bytes, T);

    fn next(&mut self) -> Option<Self::Item> {
        let descending = self.descending;
        let heads = self.sources.iter_mut().enumerate();
        let heads = heads.filter_map(|(at, source)| Some((source.peek()?.0.clone(), at)));
        let first = heads.reduce(|first, head| {
            match head.0.cmp(&first.0).is_gt() == descending && head.0 != first.0 {
                true => head,
                false => first,
            }
        });
        self.sources[first?.1].next()
    }
}

impl<T> fmt::Debug for Merged<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Merged").field("sources", &self.sources.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_in_their_order_whichever_source_has_them() {
        let source = |keys: &'static [&'static str]| -> Source<'static, usize> {
            Box::new(keys.iter().map(|key| (Bytes::from(*key), keys.len())))
        };
        let read =
            |merged: Merged<'_, usize>| merged.map(|(key, from)| (key.to_vec(), from)).collect::<Vec<_>>();
        let up = read(Merged::new([source(&["a", "c", "d"]), source(&[]), source(&["b", "d"])], false));
        assert_eq!(
            up,
            [("a", 3), ("b", 2), ("c", 3), ("d", 3), ("d", 2)].map(|(key, from)| (key.into(), from))
        );
        let down = read(Merged::new([source(&["d", "c", "a"]), source(&["b"])], true));
        assert_eq!(down, [("d", 3), ("c", 3), ("b", 1), ("a", 3)].map(|(key, from)| (key.into(), from)));
    }
}
