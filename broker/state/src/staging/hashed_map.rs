//! An ordered map that maintains the state hash of its items.

use std::ops::RangeBounds;

use imbl::OrdMap;
use serde::Serialize;

use crate::{cpu_cost, state_hash::StateHash};

/// A persistent map. A clone is O(1).
///
/// Invariant: `state_hash` is the sum of the hashes of all items.
#[derive(Clone, Debug)]
pub(super) struct HashedMap<K: Ord, V> {
    items: OrdMap<K, V>,
    state_hash: StateHash,
}

impl<K: Ord, V> Default for HashedMap<K, V> {
    fn default() -> Self {
        Self { items: OrdMap::new(), state_hash: StateHash::default() }
    }
}

impl<K: Copy + Ord + Serialize, V: Clone + Serialize> HashedMap<K, V> {
    pub(super) fn get(&self, key: K) -> Option<&V> {
        self.items.get(&key)
    }

    pub(super) fn range(&self, keys: impl RangeBounds<K>) -> impl DoubleEndedIterator<Item = (K, &V)> {
        self.items.range(keys).map(|(key, value)| (*key, value))
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        cpu_cost::charge_units(4);
        self.state_hash += StateHash::of_value(&(key, &value));
        if let Some(replaced) = self.items.insert(key, value) {
            self.state_hash -= StateHash::of_value(&(key, &replaced));
        }
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        cpu_cost::charge_units(4);
        let removed = self.items.remove(&key)?;
        self.state_hash -= StateHash::of_value(&(key, &removed));
        Some(removed)
    }

    pub(super) fn remove_range(&mut self, keys: impl RangeBounds<K>) {
        let keys: Vec<_> = self.range(keys).map(|(key, _)| key).collect();
        keys.into_iter().for_each(|key| _ = self.remove(key));
    }

    pub(super) fn state_hash(&self) -> StateHash {
        self.state_hash
    }

    pub(super) fn to_vec(&self) -> Vec<(K, V)> {
        self.items.iter().map(|(key, value)| (*key, value.clone())).collect()
    }
}
