//! Fences: a fenced scope accepts only writes that carry the current fencing token (Kleppmann, "Designing
//! Data-Intensive Applications", chapter 8).
//!
//! A transaction can fence a scope for a lease. The fencing token is the revision of that transaction. The leader then
//! rejects every write in the scope that does not carry the token. This also stops a holder that was paused and does
//! not know that its lease has expired.
//!
//! The scope stays fenced when the lease ends. No client may then write there until a transaction fences the scope
//! again or removes the fence. While the lease is alive, only a client with the token can fence the scope for another
//! lease.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;
use imbl::OrdMap;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    self as wire, FenceScope, FenceStatus, KeyRange, KeyRanges, ProducerId, Rejection, Revision, Token,
    parent_or_own_name,
};
use serde::{Deserialize, Serialize};

use super::{evaluated_txn::Commit, kv::KeyWrite};
use crate::{
    cluster::ownership::{Ownership, PrincipalId, UsageByOwner},
    cpu_cost,
    leases::sessions::SessionTable,
    pagination::take_page,
    state_hash::StateHash,
};

/// The fencing token and lease of a fenced scope's holder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceHolder {
    pub(super) token: Token,
    pub(crate) lease: ProducerId,
    pub(crate) ownership: Ownership,
}

/// All fences. A clone is O(1).
///
/// Invariant: no two scopes overlap.
#[derive(Clone, Debug, Default)]
pub(crate) struct FenceTable {
    by_scope: OrdMap<FenceScope, FenceHolder>,
    usage: UsageByOwner,
    producer_usage: UsageByOwner,
    state_hash: StateHash,
}

impl FenceTable {
    /// Checks that one transaction may fence all these scopes.
    ///
    /// # Errors
    /// Returns [`Rejection::FenceOverlaps`] if a scope overlaps a different fenced scope or occurs twice.
    pub(crate) fn check_can_fence(&self, scopes: &[&FenceScope]) -> Result<(), Rejection> {
        // The existing scopes, plus the new ones checked so far.
        let mut all = self.by_scope.clone();
        let mut seen = BTreeSet::new();
        for &scope in scopes {
            cpu_cost::charge_bytes(scope.name_len());
            let is_new = !all.contains_key(scope);
            let is_repeated = !seen.insert(scope);
            let by = if is_new { find_overlapping_scope(&all, scope) } else { is_repeated.then_some(scope) };
            if let Some(by) = by {
                return Err(Rejection::FenceOverlaps { scope: scope.clone(), by: by.clone() });
            }

            if is_new {
                all.insert(scope.clone(), FenceHolder::default());
            }
        }
        Ok(())
    }

    /// Fences a scope for a lease of `principal`.
    pub(crate) fn set(
        &mut self,
        scope: &FenceScope,
        lease: ProducerId,
        token: Token,
        principal: PrincipalId,
    ) {
        let ownership =
            self.holder(scope).map_or(Ownership::new(principal), |it| it.ownership.used_by(principal));
        self.remove(scope);
        self.insert(scope.clone(), FenceHolder { token, lease, ownership });
    }

    fn insert(&mut self, scope: FenceScope, holder: FenceHolder) {
        self.state_hash += hash_fence(&scope, holder);
        self.usage_of_mut(&scope).add(holder.ownership.owner, 1);
        self.by_scope.insert(scope, holder);
    }

    /// Removes the fence of a scope, if it has one.
    pub(crate) fn remove(&mut self, scope: &FenceScope) {
        if let Some(holder) = self.by_scope.remove(scope) {
            self.state_hash -= hash_fence(scope, holder);
            self.usage_of_mut(scope).subtract(holder.ownership.owner, 1);
        }
    }

    fn usage_of_mut(&mut self, scope: &FenceScope) -> &mut UsageByOwner {
        if matches!(scope, FenceScope::Producer(_)) { &mut self.producer_usage } else { &mut self.usage }
    }

    /// Returns the number of fenced scopes other than producer names.
    pub(crate) fn usage(&self) -> &UsageByOwner {
        &self.usage
    }

    /// Returns the number of fenced producer names.
    pub(crate) fn producer_usage(&self) -> &UsageByOwner {
        &self.producer_usage
    }

    pub(crate) fn contains(&self, scope: &FenceScope) -> bool {
        self.by_scope.contains_key(scope)
    }

    /// Iterates over the fences in the order of their scopes, starting at `from` or at the first one.
    pub(crate) fn iter_from(
        &self,
        from: Option<&FenceScope>,
    ) -> impl Iterator<Item = (&FenceScope, &FenceHolder)> {
        self.by_scope.range((from.cloned().map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded))
    }

    /// Returns the fenced prefix that covers a key.
    fn scope_for_key(&self, key: &[u8]) -> Option<&FenceScope> {
        if key.first() == Some(&0) {
            return None;
        }
        // Fences do not overlap, so only the last one at or below the key can cover it.
        let up_to = ..=FenceScope::Prefix(Bytes::copy_from_slice(key));
        let last = self.by_scope.range(up_to).next_back().map(|(scope, _)| scope);
        last.filter(|scope| matches!(scope, FenceScope::Prefix(prefix) if key.starts_with(prefix)))
    }

    /// Returns the fenced scopes that cover any key in these ranges.
    fn scopes_for_ranges(&self, ranges: &[KeyRange]) -> Vec<&FenceScope> {
        let mut deleted = KeyRanges::default();
        ranges.iter().for_each(|keys| deleted.add_keys(keys));
        let mut fences: Vec<_> = self.whole_log_scope().into_iter().collect();
        for (from, until) in deleted.iter() {
            let later =
                self.by_scope.range((Bound::Excluded(FenceScope::Prefix(from.clone())), Bound::Unbounded));
            let inside = later.map(|(scope, _)| scope).take_while(
                |scope| matches!(scope, FenceScope::Prefix(prefix) if until.is_none_or(|until| prefix < until)),
            );
            fences.extend(self.scope_for_key(from).into_iter().chain(inside));
        }

        cpu_cost::charge_units(fences.len() as u64);
        fences
    }

    pub(super) fn scope_for_producer(&self, name: &str) -> Option<&FenceScope> {
        self.by_scope.get_key_value(&FenceScope::Producer(name.to_owned())).map(|(scope, _)| scope)
    }

    pub(super) fn scope_for_topic(&self, name: &str) -> Option<&FenceScope> {
        let name = parent_or_own_name(name);
        self.by_scope.get_key_value(&FenceScope::Topic(name.to_owned())).map(|(scope, _)| scope)
    }

    pub(super) fn whole_log_scope(&self) -> Option<&FenceScope> {
        self.by_scope.get_key_value(&FenceScope::Log).map(|(scope, _)| scope)
    }

    /// Returns all fenced scopes that cover a key that the commit writes.
    pub(super) fn scopes_for_commit(&self, commit: &Commit) -> Vec<&FenceScope> {
        let mut fences = Vec::new();
        let mut ranges = Vec::new();
        for written in &commit.key_writes {
            match written {
                KeyWrite::Put { key, .. } | KeyWrite::Delete { keys: KeyRange::One(key), .. } => {
                    let is_reserved = key.first() == Some(&0);
                    fences.extend(
                        self.scope_for_key(key).or_else(|| self.whole_log_scope().filter(|_| !is_reserved)),
                    );
                }
                // Reserved keys cannot be fenced.
                KeyWrite::Delete { keys, .. } => ranges.extend(keys.intersection(&KeyRange::all())),
            }
        }

        if !ranges.is_empty() {
            fences.extend(self.scopes_for_ranges(&ranges));
        }
        fences
    }

    /// Returns the holder of a scope, if the scope is fenced.
    pub(crate) fn holder(&self, scope: &FenceScope) -> Option<FenceHolder> {
        self.by_scope.get(scope).copied()
    }

    /// Returns one page of fences, starting at the scope `from` or the next fenced scope after it.
    pub(crate) fn list(
        &self,
        from: Option<&FenceScope>,
        limit: u32,
        sessions: &SessionTable,
    ) -> wire::ListFencesResponse {
        let from = from.map_or(Bound::Unbounded, Bound::Included);
        let (items, next) =
            take_page(self.by_scope.range::<_, FenceScope>((from, Bound::Unbounded)), limit, |(scope, _)| {
                scope.name_len()
            });

        let describe = |(scope, holder): (&FenceScope, &FenceHolder)| {
            let is_held = sessions.is_alive(holder.lease);
            FenceStatus { scope: scope.clone(), token: holder.token, lease: holder.lease.into(), is_held }
        };
        wire::ListFencesResponse {
            fences: items.into_iter().map(describe).collect(),
            next: next.map(|(scope, _)| scope.clone()),
        }
    }

    /// Returns the lease of each fence's holder.
    pub(crate) fn holder_leases(&self) -> impl Iterator<Item = ProducerId> {
        self.by_scope.values().map(|holder| holder.lease)
    }

    /// Returns the number of fences.
    pub(crate) fn len(&self) -> usize {
        self.by_scope.len()
    }

    /// Returns the hash of all fences.
    pub(crate) fn state_hash(&self) -> StateHash {
        self.state_hash
    }

    /// Returns all fences in their checkpoint form.
    pub(crate) fn to_checkpoint(&self) -> Vec<(FenceScope, FenceHolder)> {
        self.by_scope.iter().map(|(scope, holder)| (scope.clone(), *holder)).collect()
    }

    /// Restores the fences from a checkpoint.
    pub(crate) fn from_checkpoint(images: Vec<(FenceScope, FenceHolder)>) -> Self {
        let mut fences = Self::default();
        images.into_iter().for_each(|(scope, holder)| fences.insert(scope, holder));
        fences
    }

    /// Asserts that no scopes overlap, and recomputes the usage and the hash.
    pub(crate) fn check_invariants(&self) {
        assert!(self.by_scope.keys().is_sorted_by(|a, b| !a.overlaps(b)), "fenced scopes do not overlap");
        let rebuilt = Self::from_checkpoint(self.to_checkpoint());
        assert_eq!(self.usage, rebuilt.usage, "the owners of the fences");
        assert_eq!(self.producer_usage, rebuilt.producer_usage, "the owners of the producers' fences");
        assert_eq!(self.state_hash, rebuilt.state_hash, "the hash of the fences");
    }
}

/// Returns the scope in `all` that overlaps `scope`. The scopes in `all` are disjoint, so only the neighbours of
/// `scope` are candidates. A scope that covers the whole log is always the only one in `all`.
fn find_overlapping_scope<'a>(
    all: &'a OrdMap<FenceScope, FenceHolder>,
    scope: &FenceScope,
) -> Option<&'a FenceScope> {
    let neighbours = all.get_prev(scope).into_iter().chain(all.get_next(scope));
    neighbours.map(|(other, _)| other).find(|other| other.overlaps(scope))
}

/// Returns the fencing token for a transaction evaluated at revision `at`: the revision that it creates.
pub(crate) fn next_fencing_token(at: Revision) -> Token {
    inject_bug!(TokenReused, let at = Revision(at.0 & !31));
    Token(at.plus(1).0)
}

fn hash_fence(scope: &FenceScope, FenceHolder { token, lease, ownership }: FenceHolder) -> StateHash {
    StateHash::of_numbers([StateHash::of_value(scope).0, token.0, lease.0, ownership.hash_input()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_fence_that_covers_a_key() {
        let mut fences = FenceTable::default();
        let prefix = |prefix: &'static str| FenceScope::Prefix(prefix.into());
        for scope in [prefix("a/"), prefix("c"), FenceScope::Producer("p".into())] {
            fences.check_can_fence(&[&scope]).unwrap();
            fences.set(&scope, ProducerId(1), Token(7), PrincipalId::ADMINISTRATOR);
        }

        for (key, fence) in [("a/", "a/"), ("a/b", "a/"), ("c", "c"), ("cc", "c")] {
            assert_eq!(fences.scope_for_key(key.as_bytes()), Some(&prefix(fence)), "{key}");
        }
        for key in ["", "a", "a0", "b", "d", "\0a/"] {
            assert_eq!(fences.scope_for_key(key.as_bytes()), None, "{key}");
        }

        let between = |from: &'static str, until: &'static str| {
            fences.scopes_for_ranges(&[KeyRange::between(from, until)])
        };
        assert_eq!(between("a/x", "b"), [&prefix("a/")], "a range within the fenced prefix");
        assert!(between("b", "c").is_empty());
        assert_eq!(between("", "d"), [&prefix("a/"), &prefix("c")]);
        for overlapping in [prefix("a/b"), prefix(""), FenceScope::Log] {
            assert!(fences.check_can_fence(&[&overlapping]).is_err(), "{overlapping}");
        }
        assert!(fences.check_can_fence(&[&prefix("c")]).is_ok(), "a new holder may fence the same scope");
        fences.remove(&prefix("c"));
        assert_eq!(fences.scope_for_key(b"c"), None);
    }
}
