//! The newest removal of records under each topic name.
//!
//! A topic always removes its oldest records. A reader of several topics has therefore missed a record exactly if one
//! of its topics has a removal that the reader does not skip, and that ends after the reader's offset. The check needs
//! no state of the reader, so it gives the same result after a reconnect.

use std::{ops::Bound, sync::Arc};

use imbl::OrdMap;
use sequor_protocol::{Offset, RemovalId, TopicPrefix};
use serde::{Deserialize, Serialize};

use crate::{cpu_cost, state_hash::StateHash};

/// Maximum number of names, including those of deleted topics. It exceeds the default limit on topics.
const NAMES_MAX: usize = 1 << 18;

/// A removal of records by a retention, a trim or a deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The position among the removals of all topics.
    pub id: RemovalId,
    /// The log offset after the last removed record. It is an upper bound until the leader has read a partly trimmed
    /// extent.
    pub end: Offset,
}

/// The table as it is stored in a checkpoint.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EncodedRemovals {
    all: Removal,
    evicted: Removal,
    by_name: Vec<(String, Removal)>,
}

/// The newest removal of each name. A clone is O(1).
///
/// Invariants:
/// 1. `by_name` and `names_by_id` have the same removals, and `hash` is the sum of their hashes.
/// 2. `all` is an upper bound for every removal in both fields, and `evicted` for those that are not in the table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemovalTable {
    by_name: OrdMap<Arc<str>, Removal>,
    names_by_id: OrdMap<RemovalId, Arc<str>>,
    all: Removal,
    evicted: Removal,
    hash: StateHash,
}

impl RemovalTable {
    /// Returns the id of the newest removal, and the log offset from which no record is removed.
    #[must_use]
    pub fn upper_bound(&self) -> Removal {
        self.all
    }

    /// Returns the newest removal of a topic that has removed records, or an upper bound for it.
    #[must_use]
    pub fn newest_of(&self, name: &str) -> Removal {
        self.by_name.get(name).copied().unwrap_or(self.evicted)
    }

    /// Iterates over the removals after `id` in ascending order, each with its topic. A removal without a topic stands
    /// for the evicted ones, which may concern any topic.
    pub fn iter_after(&self, id: RemovalId) -> impl Iterator<Item = (Option<&str>, Removal)> {
        let evicted = (self.evicted.id > id).then_some((None, self.evicted));
        let names = self.names_by_id.range((Bound::Excluded(id), Bound::Unbounded));
        evicted.into_iter().chain(names.map(|(_, name)| (Some(&**name), self.by_name[name])))
    }

    /// Returns a log offset from which no removal after `id` has taken a record of these topics, or of any topic. Each
    /// visited removal is subtracted from `budget`. If that is used up, the result is the bound for all removals.
    pub(crate) fn end_after(
        &self,
        id: RemovalId,
        topics: Option<&TopicPrefix>,
        budget: &mut usize,
    ) -> Offset {
        if id >= self.all.id {
            return Offset(0);
        }
        let removals: &mut dyn Iterator<Item = Removal> = match topics {
            None => &mut self.iter_after(id).map(|(_, removal)| removal),
            Some(topics) => &mut self.iter_selected(topics),
        };

        let mut end = Offset(0);
        for removal in removals {
            let Some(left) = budget.checked_sub(1) else { return self.all.end };
            *budget = left;
            cpu_cost::charge_units(1);
            if removal.id > id {
                end = end.max(removal.end);
            }
        }
        end
    }

    /// Iterates over the removals that may concern these topics.
    fn iter_selected(&self, topics: &TopicPrefix) -> impl Iterator<Item = Removal> {
        let parent = topics.parent_topic().and_then(|name| self.by_name.get(name));
        self.by_name
            .range::<_, Arc<str>>(Arc::<str>::from(topics.prefix.as_str())..)
            .take_while(move |(name, _)| name.starts_with(&topics.prefix))
            .filter(move |(name, _)| topics.matches(name))
            .map(|(_, removal)| *removal)
            .chain(parent.copied())
            .chain([self.evicted])
    }

    /// Records that a topic has removed records up to the log offset `end`.
    pub(super) fn record(&mut self, name: &Arc<str>, end: Offset) {
        self.all = Removal { id: self.all.id.plus(1), end: self.all.end.max(end) };
        self.remove(name);
        self.insert(Arc::clone(name), Removal { id: self.all.id, end });
        if self.by_name.len() > NAMES_MAX
            && let Some((_, oldest)) = self.names_by_id.get_min().cloned()
            && let Some(removal) = self.remove(&oldest)
        {
            self.evicted = Removal { id: removal.id, end: self.evicted.end.max(removal.end) };
        }
    }

    /// Replaces the upper bound for the end of a topic's newest removal by the exact offset.
    pub(super) fn set_exact_end(&mut self, name: &Arc<str>, end: Offset) {
        if let Some(removal) = self.remove(name) {
            self.insert(Arc::clone(name), Removal { end, ..removal });
        }
    }

    fn insert(&mut self, name: Arc<str>, removal: Removal) {
        self.hash += StateHash::of_value(&(&*name, removal));
        self.names_by_id.insert(removal.id, Arc::clone(&name));
        self.by_name.insert(name, removal);
    }

    fn remove(&mut self, name: &str) -> Option<Removal> {
        let removal = self.by_name.remove(name)?;
        self.names_by_id.remove(&removal.id);
        self.hash -= StateHash::of_value(&(name, removal));
        Some(removal)
    }

    pub(super) fn state_hash(&self) -> StateHash {
        StateHash::of_numbers([
            self.all.id.0,
            self.all.end.0,
            self.evicted.id.0,
            self.evicted.end.0,
            self.hash.0,
        ])
    }

    pub(super) fn to_checkpoint(&self) -> EncodedRemovals {
        let by_name = self.by_name.iter().map(|(name, removal)| (name.to_string(), *removal)).collect();
        EncodedRemovals { all: self.all, evicted: self.evicted, by_name }
    }

    pub(super) fn from_checkpoint(EncodedRemovals { all, evicted, by_name }: EncodedRemovals) -> Self {
        let mut table = Self { all, evicted, ..Self::default() };
        by_name.into_iter().for_each(|(name, removal)| table.insert(name.into(), removal));
        table
    }

    /// Recomputes the index and the hash.
    pub(super) fn check_invariants(&self) {
        assert_eq!(*self, Self::from_checkpoint(self.to_checkpoint()), "the table of removals");
        assert!(self.by_name.values().all(|it| it.id <= self.all.id && it.end <= self.all.end), "{self:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_removal_still_concerns_a_reader_that_does_not_skip_it() {
        let mut table = RemovalTable::default();
        table.record(&"first".into(), Offset(7));
        (0..NAMES_MAX).for_each(|number| table.record(&number.to_string().into(), Offset(3)));

        let first = Removal { id: RemovalId(1), end: Offset(7) };
        assert_eq!(table.newest_of("first"), first);
        assert_eq!(table.iter_after(RemovalId::NONE).next(), Some((None, first)));
        assert_eq!(table.iter_after(first.id).next().unwrap().0, Some("0"));
        assert_eq!(table.iter_after(RemovalId::ALL).next(), None);
    }
}
