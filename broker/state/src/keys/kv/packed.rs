//! An ordered map from keys to small contents. It packs the entries into blocks, which clones share until one is
//! changed.
//!
//! A persistent map with one node for each key takes 110 to 150 bytes for each key, however short the key is. Here
//! the persistent map holds blocks (`block.rs`), and a block holds about sixty keys. This takes 25 to 30 bytes for
//! each key, in addition to the content. A clone is still O(1). A write makes one new block, of at most
//! [`BLOCK_BYTES_MAX`].

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use smallvec::SmallVec;

use crate::simulated_steps;

use super::block::{Block, Entry, HEADER_BYTES, common, most_bytes, pack};

/// Maximum size of a block, unless it holds a single entry that is larger. With the counters of its `Arc`, a full block
/// is as large as a size class of usual allocators. Bytes.
const BLOCK_BYTES_MAX: usize = 2032;
/// A block below this size is merged with a neighbour, if the merged block still has room to grow. Bytes.
const BLOCK_BYTES_MIN: usize = BLOCK_BYTES_MAX / 4;

/// Separates a block from the one before it: the first bytes of its keys, as many as are needed. A short separator
/// needs no allocation of its own, so it is cheap to copy with its node of the map.
type Separator = SmallVec<[u8; 64]>;

/// See the file's header.
///
/// Invariants:
/// 1. The first separator is empty.
/// 2. A key lies in the block with the last separator that is not above the key.
/// 3. No block is empty.
/// 4. `len` is the number of keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Packed {
    blocks: OrdMap<Separator, Arc<[u8]>>,
    len: usize,
}

impl Packed {
    /// Number of keys.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The content of a key.
    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        simulated_steps::spend(1);
        let (_, block) = self.blocks.get_prev(key)?;
        let block = Block::new(block);
        block.find(key).ok().map(|at| block.entry(at).content)
    }

    /// Sets the content of a key, whether the key exists or not.
    pub(super) fn insert(&mut self, key: &[u8], content: &[u8]) {
        simulated_steps::spend(1);
        let Some((separator, bytes)) = self.blocks.get_prev_mut(key) else {
            self.blocks.insert(Separator::new(), pack(&[Entry::new(key, content)]));
            self.len = 1;
            return;
        };
        let block = Block::new(bytes);
        let at = block.find(key);
        // A new version is mostly as long as the one before. Nobody else reads the block, unless a clone shares it.
        if let Ok(at) = at
            && let place = block.content(at)
            && place.len() == content.len()
            && let Some(bytes) = Arc::get_mut(bytes)
        {
            return bytes[place].copy_from_slice(content);
        }
        let block = Block::new(bytes);
        self.len += usize::from(at.is_err());
        let fits = most_bytes_in(block, key, content) <= BLOCK_BYTES_MAX;
        if let Some(block) = fits.then(|| block.with(at, key, content)).flatten() {
            *bytes = block;
            return;
        }
        let (separator, bytes) = (separator.clone(), Arc::clone(bytes));
        let mut entries: Vec<_> = Block::new(&bytes).entries().collect();
        match at {
            Ok(at) => entries[at].content = content,
            Err(at) => entries.insert(at, Entry::new(key, content)),
        }
        if entries.len() == 1 || fits {
            self.blocks.insert(separator, pack(&entries));
            return;
        }
        // Keys often arrive in ascending order. So an entry at the end starts a new block, and the old block stays
        // full.
        let is_last = at == Err(entries.len() - 1);
        let middle = if is_last { entries.len() - 1 } else { half(&entries) };
        let (lower, upper) = entries.split_at(middle);
        self.blocks.insert(between(&lower[middle - 1].key(), &upper[0].key()), pack(upper));
        self.blocks.insert(separator, pack(lower));
    }

    /// Removes a key. False if the key was not there.
    pub(super) fn remove(&mut self, key: &[u8]) -> bool {
        let Some((separator, bytes)) = self.blocks.get_prev(key) else { return false };
        let (separator, bytes) = (separator.clone(), Arc::clone(bytes));
        let block = Block::new(&bytes);
        let Ok(at) = block.find(key) else { return false };
        let mut entries: Vec<_> = block.entries().collect();
        entries.remove(at);
        self.len -= 1;
        self.store(separator, &entries);
        true
    }

    /// Sets the contents of several keys, which ascend; `None` removes a key. Each block is made anew only once,
    /// however many of its keys change.
    pub(super) fn change<K: AsRef<[u8]>>(&mut self, mut changes: &[(K, Option<Vec<u8>>)]) {
        while let Some((key, content)) = changes.first() {
            let key = key.as_ref();
            let next = || self.blocks.range::<_, [u8]>((Bound::Excluded(key), Bound::Unbounded)).next();
            let count = match changes {
                [_] => 1,
                _ if self.blocks.is_empty() => 1,
                _ => next().map_or(changes.len(), |(separator, _)| {
                    changes.partition_point(|(key, _)| key.as_ref() < &separator[..])
                }),
            };
            match content {
                Some(content) if count == 1 => self.insert(key, content),
                None if count == 1 => _ = self.remove(key),
                _ => self.change_block(&changes[..count]),
            }
            changes = &changes[count..];
        }
    }

    /// Changes keys that all lie in one block.
    fn change_block<K: AsRef<[u8]>>(&mut self, changes: &[(K, Option<Vec<u8>>)]) {
        let (separator, bytes) = self.blocks.get_prev(changes[0].0.as_ref()).expect("the map has blocks");
        let (separator, bytes) = (separator.clone(), Arc::clone(bytes));
        let block = Block::new(&bytes);
        let mut entries = Vec::with_capacity(block.len() + changes.len());
        let mut at = 0;
        for (key, content) in changes {
            let place = block.find(key.as_ref());
            let (Ok(until) | Err(until)) = place;
            entries.extend((at..until).map(|at| block.entry(at)));
            entries.extend(content.as_ref().map(|content| Entry::new(key.as_ref(), content)));
            at = until + usize::from(place.is_ok());
        }
        entries.extend((at..block.len()).map(|at| block.entry(at)));
        self.len = self.len + entries.len() - block.len();
        self.store(separator, &entries);
    }

    /// Stores entries in the place of a block. Makes several blocks of them, if there are too many for one.
    fn store(&mut self, separator: Separator, entries: &[Entry<'_>]) {
        if entries.is_empty() || most_bytes(entries) < BLOCK_BYTES_MIN {
            return self.join(separator, entries);
        }
        let common = common(entries);
        let all: usize = entries.iter().map(|entry| entry.bytes_without(common)).sum();
        let room = BLOCK_BYTES_MAX - BLOCK_BYTES_MIN.min(HEADER_BYTES + common);
        let each = all.div_ceil(all.div_ceil(room));
        let (mut rest, mut separator) = (entries, separator);
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|entry| {
                bytes += entry.bytes_without(common);
                bytes <= each
            });
            let (block, later) = rest.split_at(fitting.count().max(1));
            self.blocks.insert(separator, pack(block));
            let last = &block[block.len() - 1];
            separator = later.first().map_or_else(Separator::new, |next| between(&last.key(), &next.key()));
            rest = later;
        }
    }

    /// Takes the keys from `from` up to, but not including, `until` out of the map. Only the blocks at the two ends are
    /// made anew.
    pub(super) fn take(&mut self, from: &[u8], until: Option<&[u8]>) -> Self {
        let owned = |(separator, block): (&Separator, &Arc<[u8]>)| (separator.clone(), Arc::clone(block));
        let blocks: Vec<_> = self.span(from, until).map(owned).collect();
        let (mut taken, mut is_first_gone) = (Self::default(), false);
        for (separator, bytes) in blocks {
            let block = Block::new(&bytes);
            let (begin, end) = block.between(from, until);
            if begin == end {
                continue;
            }
            (self.len, taken.len) = (self.len + begin - end, taken.len + end - begin);
            let own = if taken.blocks.is_empty() { Separator::new() } else { separator.clone() };
            if end - begin == block.len() {
                is_first_gone |= separator.is_empty();
                self.blocks.remove(&separator[..]);
                taken.blocks.insert(own, bytes);
                continue;
            }
            let entries: Vec<_> = block.entries().collect();
            taken.blocks.insert(own, pack(&entries[begin..end]));
            self.blocks.insert(separator, pack(&[&entries[..begin], &entries[end..]].concat()));
        }
        if is_first_gone && let Some((separator, block)) = self.blocks.get_min().cloned() {
            self.blocks.remove(&separator[..]);
            self.blocks.insert(Separator::new(), block);
        }
        taken
    }

    /// Number of keys from `from` up to, but not including, `until`. Looks at each block, but not at the keys in it.
    pub(super) fn count(&self, from: &[u8], until: Option<&[u8]>) -> usize {
        let blocks = self.span(from, until).map(|(_, block)| Block::new(block));
        let (mut count, mut last) = (0, None);
        for block in blocks {
            count += match last.replace(block) {
                None => block.len() - block.between(from, None).0,
                Some(_) => block.len(),
            };
        }
        count - last.map_or(0, |last| last.len() - last.between(&[], until).1)
    }

    /// The blocks that can hold keys from `from` up to, but not including, `until`.
    fn span<'a>(
        &'a self,
        from: &[u8],
        until: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&'a Separator, &'a Arc<[u8]>)> + use<'a> {
        let begin = self.blocks.get_prev(from).map_or(&[][..], |(separator, _)| &separator[..]);
        let end = until.map_or(Bound::Unbounded, |until| Bound::Excluded(until.max(begin)));
        let is_empty = until.is_some_and(|until| until <= from);
        let blocks = (!is_empty).then(|| self.blocks.range::<_, [u8]>((Bound::Included(begin), end)));
        blocks.into_iter().flatten()
    }

    /// Stores a block that has become small. Merges it with a neighbour, if both fit into one block.
    fn join(&mut self, separator: Separator, entries: &[Entry<'_>]) {
        let owned = |(separator, block): (&Separator, &Arc<[u8]>)| (separator.clone(), Arc::clone(block));
        let after = (Bound::Excluded(&separator[..]), Bound::Unbounded);
        let after = self.blocks.range::<_, [u8]>(after).next().map(owned);
        let before = (Bound::Unbounded, Bound::Excluded(&separator[..]));
        let before = self.blocks.range::<_, [u8]>(before).next_back().map(owned);
        let fits = |block: &Arc<[u8]>| {
            entries.is_empty() || block.len() + most_bytes(entries) <= BLOCK_BYTES_MAX - BLOCK_BYTES_MIN
        };
        if let Some((upper, block)) = after.filter(|(_, block)| fits(block)) {
            let all: Vec<_> = entries.iter().copied().chain(Block::new(&block).entries()).collect();
            self.blocks.remove(&upper[..]);
            self.blocks.insert(separator, pack(&all));
        } else if let Some((lower, block)) = before.filter(|(_, block)| fits(block)) {
            let all: Vec<_> = Block::new(&block).entries().chain(entries.iter().copied()).collect();
            self.blocks.remove(&separator[..]);
            self.blocks.insert(lower, pack(&all));
        } else if entries.is_empty() {
            self.blocks.remove(&separator[..]);
        } else {
            self.blocks.insert(separator, pack(entries));
        }
    }

    /// The entries from `from` up to, but not including, `until`, in ascending order.
    pub(super) fn range<'a>(
        &'a self,
        from: &[u8],
        until: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = Entry<'a>> + use<'a> {
        let blocks = self.span(from, until);
        let (from, until) = (Separator::from_slice(from), until.map(Separator::from_slice));
        blocks.flat_map(move |(_, block)| {
            let block = Block::new(block);
            let (begin, end) = block.between(&from, until.as_deref());
            (begin..end).map(move |at| block.entry(at)).inspect(|_| simulated_steps::spend(1))
        })
    }

    /// All blocks, for a checkpoint. They are not copied.
    pub(super) fn blocks(&self) -> impl Iterator<Item = Bytes> {
        self.blocks.values().map(|block| Bytes::from_owner(Arc::clone(block)))
    }

    /// Reads the map from a checkpoint.
    pub(super) fn from_blocks(blocks: impl IntoIterator<Item = Bytes>) -> Self {
        let mut packed = Self::default();
        let mut last = None;
        for bytes in blocks {
            let block = Block::new(&bytes);
            let separator =
                last.map_or_else(Separator::new, |last: Vec<u8>| between(&last, &block.entry(0).key()));
            last = Some(block.entry(block.len() - 1).key());
            packed.len += block.len();
            packed.blocks.insert(separator, bytes[..].into());
        }
        packed
    }
}

/// Upper bound for the size of a block after one more entry. Bytes.
fn most_bytes_in(block: Block<'_>, key: &[u8], content: &[u8]) -> usize {
    block.bytes() + most_bytes(&[Entry::new(key, content)])
}

/// Where to split the entries so that both parts are about equally large. Neither part is empty.
fn half(entries: &[Entry<'_>]) -> usize {
    let all = most_bytes(entries);
    let mut before = 0;
    let middle = entries.iter().position(|entry| {
        before += most_bytes(std::slice::from_ref(entry));
        before * 2 > all
    });
    middle.unwrap_or_default().clamp(1, entries.len() - 1)
}

/// The shortest separator that is above `lower`, and not above `upper`.
fn between(lower: &[u8], upper: &[u8]) -> Separator {
    let common = lower.iter().zip(upper).take_while(|(a, b)| a == b).count();
    Separator::from_slice(&upper[..=common])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    fn all<'a>(entries: impl Iterator<Item = Entry<'a>>) -> Vec<(Vec<u8>, Vec<u8>)> {
        entries.map(|entry| (entry.key(), entry.content.to_vec())).collect()
    }

    fn keys() -> impl Strategy<Value = Vec<u8>> {
        let few = prop::collection::vec(prop::sample::select(vec![0u8, b'a', b'b', 255]), 0..5);
        let many = (0..2000u32).prop_map(|n| format!("registry/pods/ns-{}/name-{n}", n % 7).into_bytes());
        let long = (0..9u8, 200..1000usize).prop_map(|(byte, length)| vec![byte; length]);
        prop_oneof![1 => few, 9 => many, 1 => long]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
        #[test]
        fn it_is_an_ordered_map(
            steps in prop::collection::vec((keys(), prop::option::weighted(0.6, 0..60u8)), 1..1500),
            bounds in prop::collection::vec((keys(), prop::option::of(keys())), 10),
        ) {
            let (mut packed, mut model) = (Packed::default(), Model::new());
            for (key, content) in steps {
                match content {
                    Some(length) => {
                        let content = vec![length; length.into()];
                        packed.insert(&key, &content);
                        model.insert(key, content);
                    }
                    None => prop_assert_eq!(packed.remove(&key), model.remove(&key).is_some()),
                }
                prop_assert_eq!(packed.len(), model.len());
            }
            let again = Packed::from_blocks(packed.blocks());
            let mut at_once = Packed::default();
            for half in [0, 1] {
                let mut changes: Vec<(Vec<u8>, Option<Vec<u8>>)> = Vec::new();
                for (key, content) in model.iter().skip(half).step_by(2) {
                    let missing = [&key[..], b"~"].concat();
                    changes.extend((!model.contains_key(&missing)).then_some((missing, None)));
                    changes.push((key.clone(), Some(content.clone())));
                }
                changes.sort();
                at_once.change(&changes);
            }
            for packed in [packed, again, at_once] {
                for (from, until) in &bounds {
                    let found = all(packed.range(from, until.as_deref()));
                    let mut backwards = all(packed.range(from, until.as_deref()).rev());
                    backwards.reverse();
                    let is_within = |key: &Vec<u8>| key >= from && until.as_ref().is_none_or(|until| key < until);
                    let expected: Vec<_> =
                        model.iter().filter(|(key, _)| is_within(key)).map(|(k, c)| (k.clone(), c.clone())).collect();
                    prop_assert_eq!(&found, &expected);
                    prop_assert_eq!(&backwards, &expected);
                    prop_assert_eq!(packed.get(from), model.get(from).map(|content| &content[..]));
                    prop_assert_eq!(packed.count(from, until.as_deref()), expected.len());
                    let mut rest = packed.clone();
                    let taken = rest.take(from, until.as_deref());
                    prop_assert_eq!((taken.len(), rest.len()), (expected.len(), model.len() - expected.len()));
                    prop_assert_eq!(all(taken.range(&[], None)), expected);
                    let others: Vec<_> = model.iter().filter(|(key, _)| !is_within(key)).collect();
                    prop_assert_eq!(all(rest.range(&[], None)).len(), others.len());
                    for (key, content) in others {
                        prop_assert_eq!(rest.get(key), Some(&content[..]));
                    }
                }
            }
        }
    }

    #[test]
    fn what_is_written_in_ascending_order_lies_in_full_blocks() {
        let mut packed = Packed::default();
        (0..10_000u32).for_each(|n| packed.insert(format!("{n:08}").as_bytes(), b"0123456789"));
        let bytes: usize = packed.blocks().map(|block| block.len()).sum();
        assert!(bytes / packed.blocks().count() > BLOCK_BYTES_MAX * 3 / 4);
        (0..10_000u32).filter(|n| n % 100 > 0).for_each(|n| _ = packed.remove(format!("{n:08}").as_bytes()));
        assert_eq!(packed.len(), 100);
        assert!(packed.blocks().count() < 10, "small blocks are joined");
    }
}
