//! A memory-efficient, persistent ordered map from keys to short byte strings. Entries are packed into copy-on-write
//! blocks.
//!
//! A persistent map with one node per key takes 110 to 150 bytes per key, however short the key is. Here the persistent
//! map holds blocks (`prefix_compressed_block.rs`) of about sixty keys each, which takes 25 to 30 bytes per key in
//! addition to the content. A clone is still O(1). A write creates one new block of about [`BLOCK_BYTES_MAX`] bytes.
//!
//! A block stores the common prefix of its keys only once, so one key without that prefix can make it hundreds of times
//! larger. This module therefore measures entries with the prefix that they will have before it encodes them.

mod prefix_compressed_block;

use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;
use smallvec::SmallVec;

use self::prefix_compressed_block::{
    HEADER_BYTES, KeyBlock, KeyBlockEntry, common_prefix_len, encode_block, encoded_entries_bytes,
};
use crate::{
    cpu_cost,
    shared_block::{CheckpointBlocks, SharedBlock},
};

/// Maximum size of a block in bytes, unless it holds a single larger entry or has a long prefix: see
/// [`block_capacity_bytes`]. With its `Arc` reference counts, a full block matches a size class of common allocators.
const BLOCK_BYTES_MAX: usize = 2032;
/// A block below this size in bytes is merged with a neighbour, if the merged block can still grow.
const BLOCK_BYTES_MIN: usize = BLOCK_BYTES_MAX / 4;
/// Number of blocks whose keys can be counted for one CPU work unit.
const BLOCKS_COUNTED_PER_UNIT: usize = 16;

/// The shortest key prefix that separates a block from the previous one. A short separator is stored inline, so it is
/// cheap to copy with its map node.
type BlockSeparator = SmallVec<[u8; 64]>;

/// A persistent ordered map whose entries are packed into prefix-compressed blocks. A clone is O(1).
///
/// Invariants:
/// 1. The first separator is empty.
/// 2. A key is stored in the block with the last separator that is not above the key.
/// 3. No block is empty.
/// 4. `len` is the number of keys.
/// 5. The entries of a new block with several keys do not exceed its [`block_capacity_bytes`].
#[derive(Clone, Debug, Default)]
pub(crate) struct PackedMap {
    blocks: OrdMap<BlockSeparator, SharedBlock<[u8]>>,
    len: usize,
}

impl PackedMap {
    /// Returns the number of keys.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the bytes that are stored for a key, if the key exists.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        cpu_cost::charge_bytes(key.len());
        let (_, block) = self.blocks.get_prev(key)?;
        let block = KeyBlock::new(block);
        block.binary_search(key).ok().map(|at| block.entry(at).content)
    }

    /// Inserts a key or replaces its content.
    pub(crate) fn insert(&mut self, key: &[u8], content: &[u8]) {
        cpu_cost::charge_bytes(key.len());
        let Some((separator, bytes)) = self.blocks.get_prev_mut(key) else {
            self.blocks.insert(BlockSeparator::new(), encode_block(&[KeyBlockEntry::new(key, content)]));
            self.len = 1;
            return;
        };

        let block = KeyBlock::new(bytes);
        let at = block.binary_search(key);
        // A new version usually has the same length as the old one. Overwrite it in place, unless a clone shares the
        // block.
        if let Ok(at) = at
            && let position = block.content_range(at)
            && position.len() == content.len()
            && let Some(bytes) = bytes.unique_buffer()
        {
            return bytes[position].copy_from_slice(content);
        }

        let block = KeyBlock::new(bytes);
        self.len += usize::from(at.is_err());
        if let Some(block) = is_within_capacity(block).then(|| block.with_entry(at, key, content)).flatten()
            && is_within_capacity(KeyBlock::new(&block))
        {
            *bytes = block;
            return;
        }

        let separator = separator.clone();
        let bytes = bytes.clone();
        let mut entries: Vec<_> = KeyBlock::new(&bytes).entries().collect();
        match at {
            Ok(at) => entries[at].content = content,
            Err(at) => entries.insert(at, KeyBlockEntry::new(key, content)),
        }
        if entries.len() == 1 || fits_in_block(&entries, 0) {
            self.blocks.insert(separator, encode_block(&entries));
            return;
        }

        // Keys often arrive in order, and a key with a different prefix is always the first or the last. Such an entry
        // therefore starts a new block, and the old block stays full.
        let middle = match at {
            Err(0) => 1,
            Err(at) if at == entries.len() - 1 => at,
            _ => entries.len() / 2,
        };
        let (lower, upper) = entries.split_at(middle);
        self.insert_as_blocks(shortest_separator(&lower[middle - 1].key(), &upper[0].key()), upper);
        self.insert_as_blocks(separator, lower);
    }

    /// Removes a key. Returns whether the key existed.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        cpu_cost::charge_bytes(key.len());
        let Some((separator, bytes)) = self.blocks.get_prev_mut(key) else { return false };
        let block = KeyBlock::new(bytes);
        let Ok(at) = block.binary_search(key) else { return false };
        self.len -= 1;
        if block.len() > 1 && block.size_bytes() - block.prefix().len() >= BLOCK_BYTES_MIN {
            *bytes = block.without_entry(at);
            return true;
        }

        let separator = separator.clone();
        let bytes = bytes.clone();
        let mut entries: Vec<_> = KeyBlock::new(&bytes).entries().collect();
        entries.remove(at);
        self.replace_block(separator, &entries);
        true
    }

    /// Sets the contents of several keys, which must be sorted; `None` removes a key. Each block is rebuilt only once,
    /// however many of its keys change.
    pub(crate) fn apply_batch<K: AsRef<[u8]>>(&mut self, mut changes: &[(K, Option<Vec<u8>>)]) {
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
                _ => self.apply_to_block(&changes[..count]),
            }
            changes = &changes[count..];
        }
    }

    /// Applies changes to keys that all belong to one block.
    fn apply_to_block<K: AsRef<[u8]>>(&mut self, changes: &[(K, Option<Vec<u8>>)]) {
        let (separator, bytes) = self.blocks.get_prev(changes[0].0.as_ref()).expect("the map has blocks");
        let separator = separator.clone();
        let bytes = bytes.clone();
        let block = KeyBlock::new(&bytes);
        let mut entries = Vec::with_capacity(block.len() + changes.len());
        let mut at = 0;
        for (key, content) in changes {
            let position = block.binary_search(key.as_ref());
            let (Ok(until) | Err(until)) = position;
            entries.extend((at..until).map(|at| block.entry(at)));
            entries.extend(content.as_ref().map(|content| KeyBlockEntry::new(key.as_ref(), content)));
            at = until + usize::from(position.is_ok());
        }

        entries.extend((at..block.len()).map(|at| block.entry(at)));
        self.len = self.len + entries.len() - block.len();
        self.replace_block(separator, &entries);
    }

    /// Replaces a block with these entries. Merges them with a neighbour if they are few.
    fn replace_block(&mut self, separator: BlockSeparator, entries: &[KeyBlockEntry<'_>]) {
        match encoded_entries_bytes(entries, common_prefix_len(entries)) {
            bytes @ ..BLOCK_BYTES_MIN => self.merge_small_block(separator, entries, bytes),
            _ => self.insert_as_blocks(separator, entries),
        }
    }

    /// Encodes the entries, which must not be empty, into as many blocks as they need.
    fn insert_as_blocks(&mut self, separator: BlockSeparator, entries: &[KeyBlockEntry<'_>]) {
        // Any subset of the entries has at least this prefix, so it is no larger than measured here.
        let common = common_prefix_len(entries);
        let all = encoded_entries_bytes(entries, common);
        let each = all.div_ceil(all.div_ceil(block_capacity_bytes(common)));
        let mut rest = entries;
        let mut separator = separator;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|entry| {
                bytes += entry.encoded_bytes(common);
                bytes <= each
            });
            let (block, later) = rest.split_at(fitting.count().max(1));
            self.blocks.insert(separator, encode_block(block));

            let last = &block[block.len() - 1];
            separator = later
                .first()
                .map_or_else(BlockSeparator::new, |next| shortest_separator(&last.key(), &next.key()));
            rest = later;
        }
    }

    /// Removes and returns the keys from `from` up to, but not including, `until`. Only the two boundary blocks are
    /// rebuilt.
    pub(crate) fn take_range(&mut self, from: &[u8], until: Option<&[u8]>) -> Self {
        let owned =
            |(separator, block): (&BlockSeparator, &SharedBlock<[u8]>)| (separator.clone(), block.clone());
        let blocks: Vec<_> = self.blocks_in_range(from, until).map(owned).collect();
        let mut taken = Self::default();
        let mut is_first_removed = false;
        for (separator, bytes) in blocks {
            let block = KeyBlock::new(&bytes);
            let (begin, end) = block.index_range(from, until);
            if begin == end {
                continue;
            }

            self.len = self.len + begin - end;
            taken.len = taken.len + end - begin;
            let own = if taken.blocks.is_empty() { BlockSeparator::new() } else { separator.clone() };
            if end - begin == block.len() {
                is_first_removed |= separator.is_empty();
                self.blocks.remove(&separator[..]);
                taken.blocks.insert(own, bytes);
                continue;
            }

            let entries: Vec<_> = block.entries().collect();
            taken.blocks.insert(own, encode_block(&entries[begin..end]));
            self.blocks.insert(separator, encode_block(&[&entries[..begin], &entries[end..]].concat()));
        }

        if is_first_removed && let Some((separator, block)) = self.blocks.get_min().cloned() {
            self.blocks.remove(&separator[..]);
            self.blocks.insert(BlockSeparator::new(), block);
        }
        taken
    }

    /// Returns the number of keys from `from` up to, but not including, `until`. Visits each block, but not each key.
    pub(crate) fn count_in_range(&self, from: &[u8], until: Option<&[u8]>) -> usize {
        let blocks = self.blocks_in_range(from, until).map(|(_, block)| KeyBlock::new(block));
        let mut count = 0;
        let mut last = None;
        for (number, block) in blocks.enumerate() {
            cpu_cost::charge_units((number % BLOCKS_COUNTED_PER_UNIT == 0).into());
            count += match last.replace(block) {
                None => block.len() - block.index_range(from, None).0,
                Some(_) => block.len(),
            };
        }
        count - last.map_or(0, |last| last.len() - last.index_range(&[], until).1)
    }

    /// Returns whether there are more than `keys` keys from `from` up to, but not including, `until`. The cost does not
    /// grow with the size of the range.
    pub(crate) fn range_count_exceeds(&self, keys: usize, from: &[u8], until: Option<&[u8]>) -> bool {
        // Every block except the first and the last has at least one key in the range.
        self.blocks_in_range(from, until).nth(keys + 2).is_some() || self.count_in_range(from, until) > keys
    }

    /// Iterates over the blocks that can hold keys from `from` up to, but not including, `until`.
    fn blocks_in_range<'a>(
        &'a self,
        from: &[u8],
        until: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&'a BlockSeparator, &'a SharedBlock<[u8]>)> + use<'a> {
        let begin = self.blocks.get_prev(from).map_or(&[][..], |(separator, _)| &separator[..]);
        let end = until.map_or(Bound::Unbounded, |until| Bound::Excluded(until.max(begin)));
        let is_empty = until.is_some_and(|until| until <= from);
        let blocks = (!is_empty).then(|| self.blocks.range::<_, [u8]>((Bound::Included(begin), end)));
        blocks.into_iter().flatten()
    }

    /// Stores an undersized block whose entries take `bytes` bytes. Merges it with a neighbour, if the merged block can
    /// still grow.
    fn merge_small_block(&mut self, separator: BlockSeparator, entries: &[KeyBlockEntry<'_>], bytes: usize) {
        let owned =
            |(separator, block): (&BlockSeparator, &SharedBlock<[u8]>)| (separator.clone(), block.clone());
        let after = (Bound::Excluded(&separator[..]), Bound::Unbounded);
        let after = self.blocks.range::<_, [u8]>(after).next().map(owned);
        let before = (Bound::Unbounded, Bound::Excluded(&separator[..]));
        let before = self.blocks.range::<_, [u8]>(before).next_back().map(owned);
        if entries.is_empty() {
            self.blocks.remove(&separator[..]);
            // The first separator stays empty.
            if let Some((upper, block)) = after.filter(|_| separator.is_empty()) {
                self.blocks.remove(&upper[..]);
                self.blocks.insert(separator, block);
            }
            return;
        }

        let merged = |neighbour: &[u8], is_after: bool| {
            let neighbour = KeyBlock::new(neighbour);
            // This cheap check avoids the exact measurement in most cases.
            if neighbour.size_bytes() - neighbour.prefix().len() + bytes > BLOCK_BYTES_MAX - BLOCK_BYTES_MIN {
                return None;
            }
            let all: Vec<_> = if is_after {
                entries.iter().copied().chain(neighbour.entries()).collect()
            } else {
                neighbour.entries().chain(entries.iter().copied()).collect()
            };
            fits_in_block(&all, BLOCK_BYTES_MIN).then(|| encode_block(&all))
        };

        if let Some((upper, block)) = after.and_then(|(upper, block)| Some((upper, merged(&block, true)?))) {
            self.blocks.remove(&upper[..]);
            self.blocks.insert(separator, block);
        } else if let Some((lower, block)) =
            before.and_then(|(lower, block)| Some((lower, merged(&block, false)?)))
        {
            self.blocks.remove(&separator[..]);
            self.blocks.insert(lower, block);
        } else {
            self.blocks.insert(separator, encode_block(entries));
        }
    }

    /// Iterates over the entries from `from` up to, but not including, `until`, in ascending order.
    pub(crate) fn range<'a>(
        &'a self,
        from: &[u8],
        until: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = KeyBlockEntry<'a>> + use<'a> {
        let blocks = self.blocks_in_range(from, until);
        let from = BlockSeparator::from_slice(from);
        let until = until.map(BlockSeparator::from_slice);
        blocks.flat_map(move |(_, block)| {
            let block = KeyBlock::new(block);
            let (begin, end) = block.index_range(&from, until.as_deref());
            (begin..end)
                .map(move |at| block.entry(at))
                .inspect(|entry| cpu_cost::charge_bytes(entry.key_len()))
        })
    }

    /// Returns all blocks for a checkpoint, without copying them.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = Bytes> {
        self.blocks.values().map(|block| Bytes::from_owner(block.clone()))
    }

    /// Restores the map from the blocks with these lengths at the start of `blocks`. Returns `None` if it is too short.
    pub(crate) fn from_checkpoint_blocks(blocks: &mut CheckpointBlocks, lengths: Vec<usize>) -> Option<Self> {
        let mut packed = Self::default();
        let mut last = None;
        for length in lengths {
            let bytes = blocks.next_block::<[u8]>(length)?;
            let block = KeyBlock::new(&bytes);
            let separator = last.map_or_else(BlockSeparator::new, |last: Vec<u8>| {
                shortest_separator(&last, &block.entry(0).key())
            });
            last = Some(block.entry(block.len() - 1).key());
            packed.len += block.len();
            packed.blocks.insert(separator, bytes);
        }
        Some(packed)
    }

    /// Asserts that the keys ascend, are in the right blocks, and are counted.
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.blocks.get_min().is_none_or(|(first, _)| first.is_empty()),
            "the first separator is empty"
        );
        let mut previous: Option<Vec<u8>> = None;
        let mut count = 0;
        for (separator, block) in &self.blocks {
            let block = KeyBlock::new(block);
            assert!(previous.as_deref() < Some(&separator[..]), "a separator is above the earlier keys");
            assert!(
                block.len() > 0 && separator[..] <= block.entry(0).key()[..],
                "a block starts at its separator"
            );
            for entry in block.entries() {
                let key = Some(entry.key());
                assert!(previous < key, "the keys of a packed map ascend");
                previous = key;
                count += 1;
            }
        }
        assert_eq!(self.len, count, "the length of a packed map");
    }
}

/// Returns the number of bytes available for entries in a block with a prefix of `common` bytes. A long prefix counts
/// only in part, so that long keys share blocks too.
fn block_capacity_bytes(common: usize) -> usize {
    BLOCK_BYTES_MAX - BLOCK_BYTES_MIN.min(HEADER_BYTES + common)
}

/// Returns whether these entries fit into one block with `spare` bytes left.
fn fits_in_block(entries: &[KeyBlockEntry<'_>], spare: usize) -> bool {
    let common = common_prefix_len(entries);
    encoded_entries_bytes(entries, common) + spare <= block_capacity_bytes(common)
}

/// Returns whether a block's entries are within its capacity. They are not if it has a single large entry, or if it is
/// an oversized block from a checkpoint.
fn is_within_capacity(block: KeyBlock<'_>) -> bool {
    let common = block.prefix().len();
    block.size_bytes() - HEADER_BYTES - common <= block_capacity_bytes(common)
}

/// Returns the shortest separator that is above `lower` and not above `upper`.
fn shortest_separator(lower: &[u8], upper: &[u8]) -> BlockSeparator {
    let common = lower.iter().zip(upper).take_while(|(a, b)| a == b).count();
    BlockSeparator::from_slice(&upper[..=common])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    fn collect_entries<'a>(entries: impl Iterator<Item = KeyBlockEntry<'a>>) -> Vec<(Vec<u8>, Vec<u8>)> {
        entries.map(|entry| (entry.key(), entry.content.to_vec())).collect()
    }

    fn arbitrary_key() -> impl Strategy<Value = Vec<u8>> {
        let few = prop::collection::vec(prop::sample::select(vec![0u8, b'a', b'b', 255]), 0..5);
        let many = (0..2000u32).prop_map(|n| format!("registry/pods/ns-{}/name-{n}", n % 7).into_bytes());
        let long = (0..9u8, 200..1000usize).prop_map(|(byte, length)| vec![byte; length]);
        let alike = (0..2u8, 0..400u16).prop_map(|(byte, n)| [&[byte; 4094][..], &n.to_be_bytes()].concat());
        prop_oneof![1 => few, 9 => many, 1 => long, 4 => alike]
    }

    fn checkpoint_round_trip(map: &PackedMap) -> PackedMap {
        let blocks: Vec<_> = map.blocks().collect();
        PackedMap::from_checkpoint_blocks(
            &mut blocks.concat().into(),
            blocks.iter().map(Bytes::len).collect(),
        )
        .unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
        #[test]
        fn packed_map_matches_a_btree_map_model(
            steps in prop::collection::vec((arbitrary_key(), prop::option::weighted(0.6, 0..60u8)), 1..1500),
            bounds in prop::collection::vec((arbitrary_key(), prop::option::of(arbitrary_key())), 10),
        ) {
            let mut packed = PackedMap::default();
            let mut model = Model::new();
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
            let restored = checkpoint_round_trip(&packed);
            let mut batched = PackedMap::default();
            for half in [0, 1] {
                let mut changes: Vec<(Vec<u8>, Option<Vec<u8>>)> = Vec::new();
                for (key, content) in model.iter().skip(half).step_by(2) {
                    let missing = [&key[..], b"~"].concat();
                    changes.extend((!model.contains_key(&missing)).then_some((missing, None)));
                    changes.push((key.clone(), Some(content.clone())));
                }
                changes.sort();
                batched.apply_batch(&changes);
            }
            for packed in [packed, restored, batched] {
                let mut blocks = packed.blocks.values().map(|block| KeyBlock::new(block));
                prop_assert!(blocks.all(|block| block.len() == 1 || is_within_capacity(block)));
                for (from, until) in &bounds {
                    let found = collect_entries(packed.range(from, until.as_deref()));
                    let mut backwards = collect_entries(packed.range(from, until.as_deref()).rev());
                    backwards.reverse();
                    let is_within = |key: &Vec<u8>| key >= from && until.as_ref().is_none_or(|until| key < until);
                    let expected: Vec<_> =
                        model.iter().filter(|(key, _)| is_within(key)).map(|(k, c)| (k.clone(), c.clone())).collect();
                    prop_assert_eq!(&found, &expected);
                    prop_assert_eq!(&backwards, &expected);
                    prop_assert_eq!(packed.get(from), model.get(from).map(|content| &content[..]));
                    prop_assert_eq!(packed.count_in_range(from, until.as_deref()), expected.len());
                    prop_assert_eq!(packed.range_count_exceeds(3, from, until.as_deref()), expected.len() > 3);
                    let mut rest = packed.clone();
                    let taken = rest.take_range(from, until.as_deref());
                    prop_assert_eq!((taken.len(), rest.len()), (expected.len(), model.len() - expected.len()));
                    prop_assert_eq!(collect_entries(taken.range(&[], None)), expected);
                    let others: Vec<_> = model.iter().filter(|(key, _)| !is_within(key)).collect();
                    prop_assert_eq!(collect_entries(rest.range(&[], None)).len(), others.len());
                    for (key, content) in others {
                        prop_assert_eq!(rest.get(key), Some(&content[..]));
                    }
                }
            }
        }
    }

    fn long_key(number: u16) -> Vec<u8> {
        [&[b'x'; 500][..], &number.to_be_bytes()].concat()
    }

    #[test]
    fn a_key_without_the_long_prefix_of_a_block_is_inserted_and_removed() {
        for other in [&b"a"[..], b"y"] {
            let mut packed = PackedMap::default();
            (0..150).for_each(|number| packed.insert(&long_key(number), &[]));
            packed.insert(other, &[]);
            packed.insert(&[other, b"2"].concat(), &[]);
            assert!(packed.remove(other), "the rest of its block is too large to merge");
            assert_eq!((packed.range(&[], None).count(), packed.blocks().count()), (151, 2));
        }
    }

    #[test]
    fn an_oversized_block_of_a_checkpoint_is_split_by_the_next_write() {
        let keys: Vec<_> = (0..129).map(long_key).chain([b"y".to_vec()]).collect();
        let block = encode_block(&keys.iter().map(|key| KeyBlockEntry::new(key, &[])).collect::<Vec<_>>());
        assert!(block.len() + 500 > u16::MAX.into());
        let mut packed =
            PackedMap::from_checkpoint_blocks(&mut block.to_vec().into(), vec![block.len()]).unwrap();
        packed.insert(&long_key(200), &[]);
        assert_eq!(packed.range(&[], None).count(), 131);
        assert!(packed.blocks().all(|block| is_within_capacity(KeyBlock::new(&block))));
    }

    #[test]
    fn ascending_inserts_fill_blocks_and_small_blocks_are_merged() {
        let mut packed = PackedMap::default();
        (0..10_000u32).for_each(|n| packed.insert(format!("{n:08}").as_bytes(), b"0123456789"));
        let bytes: usize = packed.blocks().map(|block| block.len()).sum();
        assert!(bytes / packed.blocks().count() > BLOCK_BYTES_MAX * 3 / 4);
        (0..10_000u32).filter(|n| n % 100 > 0).for_each(|n| _ = packed.remove(format!("{n:08}").as_bytes()));
        assert_eq!(packed.len(), 100);
        assert!(packed.blocks().count() < 10, "small blocks are merged");
    }
}
