//! The sparse level of the index by producer: the ends of each producer's full chains of batches (`batch_chain.rs`).
//! The chain that is still growing is part of the producer's state.

use imbl::OrdMap;
use sequor_protocol::{BatchLocation, Offset, ProducerId};

use crate::state_hash::StateHash;

/// Maximum number of trimmed chains that one entry removes, so that a large trim does not stall the broker.
const REMOVALS_PER_ENTRY_MAX: usize = 256;

/// A full chain: its producer, the offset at which the producer's next chain starts, and its last batch.
pub(crate) type FullChain = (ProducerId, Offset, BatchLocation);

/// The full chains of all producers. A clone is O(1).
///
/// Invariant: `chains_by_producer` and `producers_by_chain_end` have the same chains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProducerIndex {
    chains_by_producer: OrdMap<(ProducerId, Offset), BatchLocation>,
    producers_by_chain_end: OrdMap<Offset, ProducerId>,
    state_hash: StateHash,
}

fn hash_chain((producer, until, last): FullChain) -> StateHash {
    StateHash::of_numbers([producer.0, until.0, last.index, last.at.into(), last.bytes.into()])
}

impl ProducerIndex {
    pub(crate) fn insert(&mut self, chain @ (producer, until, last): FullChain) {
        self.chains_by_producer.insert((producer, until), last);
        self.producers_by_chain_end.insert(until, producer);
        self.state_hash += hash_chain(chain);
    }

    /// Returns the producer's first chain that may have a record at or after `from`.
    pub(crate) fn first_chain_from(&self, producer: ProducerId, from: Offset) -> Option<FullChain> {
        let (&(owner, until), &last) = self.chains_by_producer.get_next(&(producer, from.plus(1)))?;
        (owner == producer).then_some((owner, until, last))
    }

    /// Removes some of the chains that end before `first`, the first offset of the window.
    pub(crate) fn remove_trimmed(&mut self, first: Offset) {
        for _ in 0..REMOVALS_PER_ENTRY_MAX {
            let Some(&(until, producer)) =
                self.producers_by_chain_end.get_min().filter(|(until, _)| *until <= first)
            else {
                return;
            };
            self.producers_by_chain_end.remove(&until);
            let last = self.chains_by_producer.remove(&(producer, until)).expect("both maps have the chain");
            self.state_hash -= hash_chain((producer, until, last));
        }
    }

    pub(crate) fn state_hash(&self) -> StateHash {
        self.state_hash
    }

    pub(crate) fn to_checkpoint(&self) -> Vec<FullChain> {
        self.chains_by_producer.iter().map(|(&(producer, until), &last)| (producer, until, last)).collect()
    }

    pub(crate) fn from_checkpoint(chains: Vec<FullChain>) -> Self {
        let mut index = Self::default();
        chains.into_iter().for_each(|chain| index.insert(chain));
        index
    }

    /// Recomputes the second map and the hash from the chains.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(*self, Self::from_checkpoint(self.to_checkpoint()), "the index by producer");
    }
}
