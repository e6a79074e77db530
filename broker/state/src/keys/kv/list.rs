//! A long list of small items, which are numbered from 1. New ones come at the end, and the first ones are forgotten.
//!
//! The items lie in blocks of [`BLOCK_ITEMS`], one after the other, each behind its length. Clones share the blocks. To
//! add an item costs about as much as to copy it, also if a clone was made not long ago.

use std::sync::Arc;

use bytes::Bytes;
use imbl::Vector;

use crate::work;

/// Items in a block. Count.
const BLOCK_ITEMS: u64 = 64;

/// See the file's header. A clone is O(1).
///
/// Invariant: `blocks` holds the items from `first` up to, but not including, `next`. The first block may begin with
/// items that are forgotten. All blocks but the last one are full.
#[derive(Clone, Debug)]
pub(super) struct List {
    blocks: Vector<Arc<Vec<u8>>>,
    first: u64,
    next: u64,
}

impl Default for List {
    fn default() -> Self {
        Self { blocks: Vector::new(), first: 1, next: 1 }
    }
}

/// The block of an item, and its position there.
fn place(number: u64) -> (usize, usize) {
    let whole = |number| usize::try_from(number).expect("they fit into memory");
    (whole((number - 1) / BLOCK_ITEMS), whole((number - 1) % BLOCK_ITEMS))
}

impl List {
    /// Number of items.
    pub(super) fn len(&self) -> usize {
        usize::try_from(self.next - self.first).expect("they fit into memory")
    }

    /// The number of the next item.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Adds an item. Its number.
    pub(super) fn push(&mut self, item: &[u8]) -> u64 {
        if place(self.next).1 == 0 {
            if let Some(full) = self.blocks.back_mut() {
                Arc::make_mut(full).shrink_to_fit();
            }
            self.blocks.push_back(Arc::default());
        }
        let block = Arc::make_mut(self.blocks.back_mut().expect("the item's block is there"));
        let length = u16::try_from(item.len()).expect("keys are bounded, and values stay in the log");
        block.extend_from_slice(&length.to_le_bytes());
        block.extend_from_slice(item);
        self.next += 1;
        self.next - 1
    }

    /// The item with this number, if it is not forgotten.
    pub(super) fn get(&self, number: u64) -> Option<&[u8]> {
        if !(self.first..self.next).contains(&number) {
            return None;
        }
        work::spend(1);
        let (block, at) = place(number);
        items(&self.blocks[block - place(self.first).0]).nth(at)
    }

    /// All items with their numbers.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let items = self.blocks.iter().flat_map(|block| items(block)).skip(place(self.first).1);
        (self.first..).zip(items.inspect(|_| work::spend(1)))
    }

    /// Forgets the items before this number.
    pub(super) fn forget(&mut self, before: u64) {
        (place(self.first).0..place(before).0).for_each(|_| _ = self.blocks.pop_front());
        self.first = before;
    }

    /// The blocks, for a checkpoint. They are not copied.
    pub(super) fn blocks(&self) -> impl Iterator<Item = Bytes> {
        struct Shared(Arc<Vec<u8>>);
        impl AsRef<[u8]> for Shared {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        self.blocks.iter().map(|block| Bytes::from_owner(Shared(Arc::clone(block))))
    }

    /// The number of the first item, and of the next one.
    pub(super) fn numbers(&self) -> [u64; 2] {
        [self.first, self.next]
    }

    /// Reads the list from a checkpoint.
    pub(super) fn from_blocks(blocks: impl IntoIterator<Item = Bytes>, [first, next]: [u64; 2]) -> Self {
        let blocks = blocks.into_iter().map(|block| Arc::new(block.into()));
        Self { blocks: blocks.collect(), first, next }
    }
}

/// The items of a block.
fn items(mut block: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = block.split_first_chunk()?;
        let item;
        (item, block) = rest.split_at(u16::from_le_bytes(*length).into());
        Some(item)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_item_has_its_number_until_it_is_forgotten(
            steps in prop::collection::vec((0..90u8, 0..100u64), 1..40),
        ) {
            let mut list = List::default();
            let mut model = std::collections::BTreeMap::new();
            for (length, share) in steps {
                for length in 0..length {
                    let item = vec![length; length.into()];
                    prop_assert_eq!(list.next(), list.push(&item));
                    model.insert(list.next() - 1, item);
                }
                let first = list.next() - (list.len() as u64 * share / 100);
                list.forget(first);
                model.retain(|number, _| *number >= first);
                let again = List::from_blocks(list.blocks(), list.numbers());
                for list in [&list, &again] {
                    prop_assert_eq!(list.len(), model.len());
                    for number in first.saturating_sub(70)..list.next() + 70 {
                        prop_assert_eq!(list.get(number), model.get(&number).map(|item| &item[..]));
                    }
                    let all = list.iter().map(|(number, item)| (number, item.to_vec()));
                    prop_assert!(all.eq(model.iter().map(|(number, item)| (*number, item.clone()))));
                }
            }
        }
    }
}
