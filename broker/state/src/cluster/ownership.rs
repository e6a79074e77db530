//! Which principal owns each item of a shared table. `shared_limits.rs` limits how many it may own.
//!
//! ```text
//!   entry   | SetPrincipal billing | its writes | SetPrincipal shop | its writes |
//! ```
//!
//! An item belongs to the principal whose write has created it, and a key to its last writer. Behind a gateway, that is
//! the impersonated principal.
//! Each entry starts with the built-in administrator, so its writes need no [`SetPrincipal`](crate::ops::SetPrincipal).

use std::sync::Arc;

use imbl::{OrdMap, Vector};
use sequor_protocol::ADMINISTRATOR;
use serde::{Deserialize, Serialize};

use crate::state_hash::StateHash;

/// The number that stands for the name of a principal in the state. The default is the built-in administrator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PrincipalId(pub(crate) u64);

impl PrincipalId {
    pub(crate) const ADMINISTRATOR: Self = Self(0);
}

/// The owner of an item that several principals can use in turn: a producer name or a fence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ownership {
    pub(crate) owner: PrincipalId,
    /// Whether another principal has ever used the item. A release then keeps it.
    is_shared: bool,
}

impl Ownership {
    pub(crate) fn new(owner: PrincipalId) -> Self {
        Self { owner, is_shared: false }
    }

    /// Returns the ownership after `principal` has used the item.
    pub(crate) fn used_by(self, principal: PrincipalId) -> Self {
        Self { is_shared: self.is_shared || principal != self.owner, ..self }
    }

    /// Returns whether `principal` owns the item, and no other one has used it.
    pub(crate) fn is_exclusive_to(self, principal: PrincipalId) -> bool {
        self == Self::new(principal)
    }

    pub(crate) fn hash_input(self) -> u64 {
        self.owner.0 << 1 | u64::from(self.is_shared)
    }
}

/// How much of one resource is in use, in total and by owner. A clone is O(1).
///
/// Invariant: `by_owner` has no zero, and omits the built-in administrator, which has no share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UsageByOwner {
    by_owner: OrdMap<PrincipalId, u64>,
    total: u64,
}

impl UsageByOwner {
    pub(crate) fn add(&mut self, owner: PrincipalId, amount: u64) {
        self.total += amount;
        if owner != PrincipalId::ADMINISTRATOR && amount > 0 {
            *self.by_owner.entry(owner).or_default() += amount;
        }
    }

    pub(crate) fn subtract(&mut self, owner: PrincipalId, amount: u64) {
        self.total -= amount;
        if let Some(held) = self.by_owner.get_mut(&owner) {
            *held -= amount;
            if *held == 0 {
                self.by_owner.remove(&owner);
            }
        }
    }

    /// Accounts for an item whose size has changed.
    pub(crate) fn replace(&mut self, owner: PrincipalId, before: u64, after: u64) {
        if after < before {
            self.subtract(owner, before - after);
        } else {
            self.add(owner, after - before);
        }
    }

    pub(crate) fn held_by(&self, owner: PrincipalId) -> u64 {
        self.by_owner.get(&owner).copied().unwrap_or_default()
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (PrincipalId, u64)> {
        self.by_owner.iter().map(|(owner, held)| (*owner, *held))
    }
}

/// The names of the principals that have ever written. Only an administrator's grants can add one. A clone is O(1).
///
/// Invariant: the name with the id `n` is `names[n - 1]`, and `ids` is the inverse of that.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrincipalTable {
    names: Vector<Arc<str>>,
    ids: OrdMap<Arc<str>, PrincipalId>,
    state_hash: StateHash,
}

impl PrincipalTable {
    /// Returns the id of a principal. One that has never written gets the next id, which owns nothing.
    pub(crate) fn id_of(&self, name: &str) -> PrincipalId {
        if name == ADMINISTRATOR {
            return PrincipalId::ADMINISTRATOR;
        }
        self.ids.get(name).copied().unwrap_or(PrincipalId(self.names.len() as u64 + 1))
    }

    /// Returns the name of an owner.
    pub(crate) fn name_of(&self, id: PrincipalId) -> &str {
        id.0.checked_sub(1).map_or(ADMINISTRATOR, |index| &self.names[index as usize])
    }

    /// Returns the id of a principal, and adds the principal if it is new.
    pub(crate) fn insert(&mut self, name: &str) -> PrincipalId {
        let id = self.id_of(name);
        if id.0 > self.names.len() as u64 {
            self.state_hash += StateHash::of_value(&(id, name));
            let name = Arc::<str>::from(name);
            self.names.push_back(Arc::clone(&name));
            self.ids.insert(name, id);
        }
        id
    }

    pub(crate) fn state_hash(&self) -> StateHash {
        self.state_hash
    }

    /// Iterates over the names in the order of their ids.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| &**name)
    }

    pub(crate) fn to_checkpoint(&self) -> Vec<&str> {
        self.names().collect()
    }

    pub(crate) fn from_checkpoint(names: &[String]) -> Self {
        let mut table = Self::default();
        names.iter().for_each(|name| _ = table.insert(name));
        table
    }
}
