//! A limit that all users of a gateway share. One user can take most of it, but never all: see [`principal_share`].

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use sequor_client::protocol::limits::principal_share;
use thiserror::Error;

/// The name of a user, or `None` for the gateway itself, whose share is the whole limit.
pub(super) type Owner = Option<Arc<str>>;

/// Counts how much of a resource each user holds.
#[derive(Debug)]
pub(crate) struct SharedLimit {
    /// What is counted, in the plural.
    resource: &'static str,
    limit: u64,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: u64,
    /// Has no entry for a user that holds nothing.
    by_owner: HashMap<Owner, u64>,
}

/// A request would take a user beyond its share.
#[derive(Debug, Error)]
#[error(
    "{} holds {held} {resource} at this gateway, and its share is {share} of {limit}",
    owner.as_deref().unwrap_or("the local user")
)]
pub(crate) struct ShareExceeded {
    owner: Owner,
    resource: &'static str,
    held: u64,
    share: u64,
    limit: u64,
}

/// An amount of a [`SharedLimit`]. Dropping the permit frees it.
#[derive(Debug)]
pub(crate) struct SharePermit {
    limit: Arc<SharedLimit>,
    owner: Owner,
    amount: u64,
}

impl SharedLimit {
    pub(crate) fn new(resource: &'static str, limit: usize) -> Arc<Self> {
        Arc::new(Self { resource, limit: limit as u64, usage: Mutex::default() })
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes an amount for a user.
    ///
    /// # Errors
    /// Fails if the user would then hold more than its share of what the others leave.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        owner: Owner,
        amount: usize,
    ) -> Result<SharePermit, ShareExceeded> {
        let mut permit = SharePermit { limit: Arc::clone(self), owner, amount: 0 };
        permit.resize(amount)?;
        Ok(permit)
    }
}

impl SharePermit {
    pub(super) fn owner(&self) -> &Owner {
        &self.owner
    }

    /// Changes the amount.
    ///
    /// # Errors
    /// Fails like [`SharedLimit::acquire`], and changes nothing, but only if the amount grows.
    pub(crate) fn resize(&mut self, amount: usize) -> Result<(), ShareExceeded> {
        let amount = amount as u64;
        let SharedLimit { resource, limit, .. } = *self.limit;
        let mut usage = self.limit.usage();
        let held = usage.by_owner.get(&self.owner).copied().unwrap_or(0);
        let held_by_others = usage.total - held;
        let share = if self.owner.is_some() {
            principal_share(limit, held_by_others)
        } else {
            limit - held_by_others
        };
        let wanted = held - self.amount + amount;
        if wanted > held.max(share) {
            return Err(ShareExceeded { owner: self.owner.clone(), resource, held, share, limit });
        }

        usage.total = held_by_others + wanted;
        if wanted == 0 {
            usage.by_owner.remove(&self.owner);
        } else {
            usage.by_owner.insert(self.owner.clone(), wanted);
        }
        self.amount = amount;
        Ok(())
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        self.resize(0).expect("a permit can always shrink");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_can_take_most_of_what_the_others_leave() {
        let limit = SharedLimit::new("things", 64);
        let acquire = |name: &str, amount| limit.acquire(Some(name.into()), amount);
        let mut first = acquire("first", 56).unwrap();
        let error = acquire("first", 1).unwrap_err().to_string();
        assert_eq!(error, "first holds 56 things at this gateway, and its share is 56 of 64");

        assert!(acquire("second", 8).is_err());
        let second = acquire("second", 7).unwrap();
        assert!(first.resize(55).is_ok(), "it may shrink although it is beyond its share now");
        assert!(limit.acquire(None, 2).is_ok() && limit.acquire(None, 3).is_err());

        drop((first, second));
        assert!(limit.acquire(None, 64).is_ok() && limit.usage().by_owner.is_empty());
    }
}
