//! Stores the state of producers and sessions, so that an idle one takes less than a hundred bytes.
//!
//! A producer that has changed recently is a [`ProducerEntry`], which is cheap to change again. The others are encoded
//! and packed into blocks, as keys are. The representation is not part of the replicated state.

use std::{borrow::Cow, ops::Bound};

use bytes::Bytes;
use imbl::OrdMap;
use sequor_protocol::ProducerId;
use serde::{Deserialize, Serialize};

use super::producer_state::{EncodedProducer, ProducerEntry};
use crate::{packed_map::PackedMap, shared_block::CheckpointBlocks};

/// The number of producers that stay unpacked. A change to any other producer rebuilds two blocks.
const ACTIVE_MAX: usize = 4096;
/// How many producers are considered for packing when one becomes active. Large ones are skipped.
const PACKING_ATTEMPTS_MAX: usize = 4;

/// The producers and sessions by id, and the ids of named producers. A clone is O(1).
///
/// Invariants:
/// 1. No id is in both `active` and `packed_idle_producers`.
/// 2. `ids_by_name` has exactly the producers that have a name.
#[derive(Clone, Debug, Default)]
pub(super) struct ProducerStore {
    active: OrdMap<ProducerId, ProducerEntry>,
    /// Maps a big-endian id to an [`EncodedProducer`].
    packed_idle_producers: PackedMap,
    ids_by_name: PackedMap,
    /// The last id that was considered for packing. Producers take turns in id order.
    packing_cursor: u64,
}

/// A [`ProducerStore`] as stored in a checkpoint, where the blocks of its packed maps follow.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProducerStoreCheckpoint {
    active: Vec<(ProducerId, EncodedProducer)>,
    /// The lengths of the blocks of `packed_idle_producers`, and of those of `ids_by_name`.
    block_lengths: [Vec<usize>; 2],
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("a producer is serializable")
}

fn decode<'a, T: Deserialize<'a>>(content: &'a [u8]) -> T {
    postcard::take_from_bytes(content).expect("the store has encoded this content").0
}

fn decode_entry(content: &[u8]) -> ProducerEntry {
    decode::<EncodedProducer>(content).into()
}

impl ProducerStore {
    pub(super) fn get(&self, id: ProducerId) -> Option<Cow<'_, ProducerEntry>> {
        let idle = || {
            self.packed_idle_producers
                .get(&id.0.to_be_bytes())
                .map(|content| Cow::Owned(decode_entry(content)))
        };
        self.active.get(&id).map(Cow::Borrowed).or_else(idle)
    }

    /// Returns the name of a producer, which is empty for a session.
    pub(super) fn name(&self, id: ProducerId) -> Option<&str> {
        let idle = || self.packed_idle_producers.get(&id.0.to_be_bytes()).map(decode);
        self.active.get(&id).map(|producer| &*producer.name).or_else(idle)
    }

    pub(super) fn id_by_name(&self, name: &str) -> Option<ProducerId> {
        self.ids_by_name.get(name.as_bytes()).map(decode)
    }

    /// Iterates over the ids of the named producers in name order, starting at the name `from`.
    pub(super) fn named_producer_ids(&self, from: &str) -> impl Iterator<Item = ProducerId> {
        self.ids_by_name.range(from.as_bytes(), None).map(|entry| decode(entry.content))
    }

    pub(super) fn named_producer_count(&self) -> usize {
        self.ids_by_name.len()
    }

    /// Iterates over all producers and sessions, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (ProducerId, Cow<'_, ProducerEntry>)> {
        let idle = self.packed_idle_producers.range(&[], None).map(|entry| {
            let id = entry.key().try_into().map(u64::from_be_bytes).expect("a key is an id");
            (ProducerId(id), Cow::Owned(decode_entry(entry.content)))
        });
        self.active.iter().map(|(id, producer)| (*id, Cow::Borrowed(producer))).chain(idle)
    }

    /// Adds a producer with a new id, and a new name unless it is a session.
    pub(super) fn insert(&mut self, id: ProducerId, producer: ProducerEntry) {
        if !producer.name.is_empty() {
            self.ids_by_name.insert(producer.name.as_bytes(), &encode(&id));
        }
        self.insert_active(id, producer);
    }

    /// Calls `change` with a producer, if it exists. `change` must keep the name.
    pub(super) fn update<T>(
        &mut self,
        id: ProducerId,
        change: impl FnOnce(&mut ProducerEntry) -> T,
    ) -> Option<T> {
        if let Some(producer) = self.active.get_mut(&id) {
            return Some(change(producer));
        }
        let mut producer = self.take_idle(id)?;
        let changed = change(&mut producer);
        self.insert_active(id, producer);
        Some(changed)
    }

    pub(super) fn remove(&mut self, id: ProducerId) -> Option<ProducerEntry> {
        let producer = self.active.remove(&id).or_else(|| self.take_idle(id))?;
        if !producer.name.is_empty() {
            self.ids_by_name.remove(producer.name.as_bytes());
        }
        Some(producer)
    }

    fn take_idle(&mut self, id: ProducerId) -> Option<ProducerEntry> {
        let producer = decode_entry(self.packed_idle_producers.get(&id.0.to_be_bytes())?);
        self.packed_idle_producers.remove(&id.0.to_be_bytes());
        Some(producer)
    }

    fn insert_active(&mut self, id: ProducerId, producer: ProducerEntry) {
        for _ in 0..PACKING_ATTEMPTS_MAX.min((self.active.len() + 1).saturating_sub(ACTIVE_MAX)) {
            let after = (Bound::Excluded(ProducerId(self.packing_cursor)), Bound::Unbounded);
            let next = self.active.range(after).next().or_else(|| self.active.iter().next());
            let Some((&next_id, _)) = next else { break };
            self.packing_cursor = next_id.0;
            self.pack_as_idle(next_id);
        }
        self.active.insert(id, producer);
    }

    /// Packs an active producer, unless it is large.
    fn pack_as_idle(&mut self, id: ProducerId) {
        if let Some(producer) = self.active.get(&id).filter(|producer| producer.fits_packed_block()) {
            self.packed_idle_producers.insert(&id.0.to_be_bytes(), &encode(&EncodedProducer::from(producer)));
            self.active.remove(&id);
        }
    }

    /// Returns the store's metadata and blocks for a checkpoint. The blocks are shared, not copied.
    pub(super) fn to_checkpoint(&self) -> (ProducerStoreCheckpoint, Vec<Bytes>) {
        let blocks =
            [&self.packed_idle_producers, &self.ids_by_name].map(|map| map.blocks().collect::<Vec<_>>());
        let checkpoint = ProducerStoreCheckpoint {
            active: self.active.iter().map(|(id, producer)| (*id, producer.into())).collect(),
            block_lengths: blocks.each_ref().map(|blocks| blocks.iter().map(Bytes::len).collect()),
        };
        (checkpoint, blocks.concat())
    }

    /// Restores the store from a checkpoint. Returns `None` if the blocks do not have the recorded lengths, or if the
    /// index of names does not match the producers.
    ///
    /// All producers start packed, so that the simulator's small clusters also use that representation.
    pub(super) fn from_checkpoint(
        checkpoint: ProducerStoreCheckpoint,
        mut blocks: CheckpointBlocks,
    ) -> Option<Self> {
        let ProducerStoreCheckpoint { active, block_lengths: [idle, ids_by_name] } = checkpoint;
        let mut store = Self {
            active: active.into_iter().map(|(id, producer)| (id, ProducerEntry::from(producer))).collect(),
            packed_idle_producers: PackedMap::from_checkpoint_blocks(&mut blocks, idle)?,
            ids_by_name: PackedMap::from_checkpoint_blocks(&mut blocks, ids_by_name)?,
            packing_cursor: 0,
        };
        let idle_names =
            store.packed_idle_producers.range(&[], None).map(|entry| decode::<&str>(entry.content));
        let names = store.active.values().map(|producer| &*producer.name).chain(idle_names);
        let is_indexed = names.filter(|name| !name.is_empty()).count() == store.named_producer_count()
            && store.ids_by_name.range(&[], None).all(|entry| {
                store.name(decode(entry.content)).is_some_and(|name| name.as_bytes() == entry.key())
            });
        store.active.clone().keys().for_each(|id| store.pack_as_idle(*id));
        (is_indexed && blocks.is_empty()).then_some(store)
    }

    /// Asserts that each producer is stored once, and that the index has exactly the named ones.
    pub(super) fn check_invariants(&self) {
        self.packed_idle_producers.check_invariants();
        self.ids_by_name.check_invariants();
        for id in self.active.keys() {
            assert!(self.packed_idle_producers.get(&id.0.to_be_bytes()).is_none(), "{id} is active and idle");
        }

        let mut named_count = 0;
        for (id, producer) in self.iter().filter(|(_, producer)| !producer.name.is_empty()) {
            assert_eq!(self.id_by_name(&producer.name), Some(id), "the index of producer names");
            named_count += 1;
        }
        assert_eq!(self.named_producer_count(), named_count, "the number of producer names");
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{Epoch, Instance, Offset, Sequence};

    use super::*;

    const COUNT: u64 = 3 * ACTIVE_MAX as u64;

    fn name(id: u64) -> String {
        format!("orders/{id:08}")
    }

    fn filled_store() -> ProducerStore {
        let mut store = ProducerStore::default();
        for id in 1..=COUNT {
            let mut producer = ProducerEntry::new(name(id).into(), Offset(id));
            producer.apply_open(Instance([7; 16]), Epoch(1), Offset(id));
            store.insert(ProducerId(id), producer);
        }
        store
    }

    #[test]
    fn idle_producer_takes_less_than_a_hundred_bytes() {
        let store = filled_store();
        let bytes: usize = store.to_checkpoint().1.iter().map(Bytes::len).sum();
        assert_eq!(store.active.len(), ACTIVE_MAX);
        assert!(bytes < 100 * store.packed_idle_producers.len(), "{bytes}");
    }

    #[test]
    fn producers_keep_their_changes_when_they_are_packed_and_checkpointed() {
        let mut store = filled_store();
        for id in (1..=COUNT).map(ProducerId) {
            store.update(id, |producer| producer.apply_abort(Sequence(0), Sequence(id.0))).unwrap();
        }
        assert!(store.remove(ProducerId(2)).is_some() && store.remove(ProducerId(COUNT)).is_some());

        let (checkpoint, blocks) = store.to_checkpoint();
        let store = ProducerStore::from_checkpoint(checkpoint, blocks.concat().into()).unwrap();
        assert!(store.active.is_empty());
        let expected: Vec<_> = (1..COUNT).filter(|id| *id != 2).map(ProducerId).collect();
        assert_eq!(store.named_producer_ids("").collect::<Vec<_>>(), expected);
        assert_eq!(store.iter().count(), expected.len());
        for id in expected {
            assert_eq!((store.id_by_name(&name(id.0)), store.name(id)), (Some(id), Some(&*name(id.0))));
            assert_eq!(store.get(id).unwrap().describe(id).aborted, [(Sequence(0), Sequence(id.0))]);
        }
    }
}
