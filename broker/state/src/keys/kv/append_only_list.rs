//! An append-only list of small items with ids from 1. Items are added at the end, and trimmed from the front.
//!
//! Items are stored length-prefixed in blocks of [`BLOCK_ITEMS`], which clones share. Adding an item costs about as
//! much as copying it, even shortly after a clone.

use bytes::Bytes;
use imbl::Vector;

use crate::{cpu_cost, shared_block::SharedBlock};

/// Number of items per block.
const BLOCK_ITEMS: u64 = 64;

/// An append-only list of small byte strings that can be trimmed from the front. A clone is O(1).
///
/// Invariant: `blocks` holds the items from `first_id` up to, but not including, `next_id`. The first block may start
/// with trimmed items. All blocks but the last are full.
#[derive(Clone, Debug)]
pub(super) struct PackedList {
    blocks: Vector<SharedBlock<Vec<u8>>>,
    first_id: u64,
    next_id: u64,
}

impl Default for PackedList {
    fn default() -> Self {
        Self { blocks: Vector::new(), first_id: 1, next_id: 1 }
    }
}

/// Returns the block number of an item, and its index in that block.
fn block_and_index_of(id: u64) -> (usize, usize) {
    let to_usize = |id| usize::try_from(id).expect("the items fit into memory");
    (to_usize((id - 1) / BLOCK_ITEMS), to_usize((id - 1) % BLOCK_ITEMS))
}

impl PackedList {
    /// Returns the number of items.
    pub(super) fn len(&self) -> usize {
        usize::try_from(self.next_id - self.first_id).expect("the items fit into memory")
    }

    /// Returns the id that the next item will get.
    pub(super) fn next_id(&self) -> u64 {
        self.next_id
    }

    /// Appends an item and returns its id.
    pub(super) fn push(&mut self, item: &[u8]) -> u64 {
        if block_and_index_of(self.next_id).1 == 0 {
            if let Some(full) = self.blocks.back_mut() {
                // `shrink_to_fit` may keep an allocation that is half empty.
                *full = full.to_vec().into();
            }
            self.blocks.push_back(Vec::new().into());
        }

        let block = self.blocks.back_mut().expect("the last block exists").make_mut();
        block.extend_from_slice(&length_prefix(item));
        block.extend_from_slice(item);
        self.next_id += 1;
        self.next_id - 1
    }

    /// Returns the item with this id, unless it has been trimmed.
    pub(super) fn get(&self, id: u64) -> Option<&[u8]> {
        if !(self.first_id..self.next_id).contains(&id) {
            return None;
        }
        cpu_cost::charge_units(1);
        let (block, at) = block_and_index_of(id);
        iter_block_items(&self.blocks[block - block_and_index_of(self.first_id).0]).nth(at)
    }

    /// Replaces the item with this id, which must not be trimmed. Copies its block.
    pub(super) fn replace(&mut self, id: u64, item: &[u8]) {
        let (block, at) = block_and_index_of(id);
        let block = &mut self.blocks[block - block_and_index_of(self.first_id).0];
        let mut lengths = iter_block_items(block).map(|item| size_of::<u16>() + item.len());
        let start: usize = lengths.by_ref().take(at).sum();
        let end = start + lengths.next().expect("the item exists");
        drop(lengths);
        cpu_cost::charge_bytes(block.len());
        *block = [&block[..start], &length_prefix(item), item, &block[end..]].concat().into();
    }

    /// Iterates over all items with their ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let items = self
            .blocks
            .iter()
            .flat_map(|block| iter_block_items(block))
            .skip(block_and_index_of(self.first_id).1);
        (self.first_id..).zip(items.inspect(|_| cpu_cost::charge_units(1)))
    }

    /// Drops the items whose id is below `before`.
    pub(super) fn trim_before(&mut self, before: u64) {
        (block_and_index_of(self.first_id).0..block_and_index_of(before).0)
            .for_each(|_| _ = self.blocks.pop_front());
        self.first_id = before;
    }

    /// Returns the blocks for a checkpoint, without copying them.
    pub(super) fn blocks(&self) -> impl Iterator<Item = Bytes> {
        self.blocks.iter().cloned().map(Bytes::from_owner)
    }

    /// Returns the id of the first item and of the next one.
    pub(super) fn id_range(&self) -> [u64; 2] {
        [self.first_id, self.next_id]
    }

    /// Restores the list from a checkpoint.
    pub(super) fn from_blocks(blocks: Vector<SharedBlock<Vec<u8>>>, [first_id, next_id]: [u64; 2]) -> Self {
        Self { blocks, first_id, next_id }
    }
}

fn length_prefix(item: &[u8]) -> [u8; 2] {
    u16::try_from(item.len()).expect("keys are bounded, and values stay in the log").to_le_bytes()
}

/// Iterates over the items of a block.
fn iter_block_items(mut block: &[u8]) -> impl Iterator<Item = &[u8]> {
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
        fn items_keep_their_ids_across_pushes_trims_and_checkpoints(
            steps in prop::collection::vec((0..90u8, 0..100u64), 1..40),
        ) {
            let mut list = PackedList::default();
            let mut model = std::collections::BTreeMap::new();
            for (length, share) in steps {
                for length in 0..length {
                    let item = vec![length; length.into()];
                    prop_assert_eq!(list.next_id(), list.push(&item));
                    model.insert(list.next_id() - 1, item);
                }
                let first = list.next_id() - (list.len() as u64 * share / 100);
                list.trim_before(first);
                model.retain(|id, _| *id >= first);
                if let Some((id, item)) = model.iter_mut().nth(length.into()) {
                    item.push(length);
                    list.replace(*id, item);
                }
                let blocks = list.blocks().map(|block| block.to_vec().into()).collect();
                let restored = PackedList::from_blocks(blocks, list.id_range());
                for list in [&list, &restored] {
                    prop_assert_eq!(list.len(), model.len());
                    for id in first.saturating_sub(70)..list.next_id() + 70 {
                        prop_assert_eq!(list.get(id), model.get(&id).map(|item| &item[..]));
                    }
                    let all = list.iter().map(|(id, item)| (id, item.to_vec()));
                    prop_assert!(all.eq(model.iter().map(|(id, item)| (*id, item.clone()))));
                }
            }
        }
    }
}
