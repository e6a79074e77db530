//! The observer of a lock: tells who holds it, from one holder to the next.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    client::Client,
    error::TailError,
    keys::{
        kv::KvError,
        watch::{Watched, Watcher},
    },
    locks::lock::Claimant,
    protocol::{Keys, Token, Watch},
    recipe::reserved,
};

impl Client {
    /// Watches who holds a lock. This is how others observe an election.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn observe(&self, lock: &str) -> Result<Observer, KvError> {
        let watch = Watch::new(Keys::prefix(reserved("lock", lock))).with_snapshot();
        Ok(Observer { watcher: self.kv().watch(watch).await?, claims: BTreeMap::new(), told: None })
    }
}

/// Watches who holds a lock, from [`Client::observe`].
#[derive(Debug)]
pub struct Observer {
    watcher: Watcher,
    claims: BTreeMap<Bytes, Claimant>,
    /// The token of the last holder that was reported.
    told: Option<Option<Token>>,
}

impl Observer {
    /// The present holder at first, and then the new holder after each change. None if nobody holds the lock. Very
    /// short holders may be left out. Cancel safe.
    ///
    /// # Errors
    ///
    /// [`TailError`]; the observer then stops working.
    pub async fn next(&mut self) -> Result<Option<Claimant>, TailError> {
        loop {
            match self.watcher.next().await? {
                Watched::Begin => self.claims.clear(),
                Watched::Changed(change) => match Claimant::of(&change.now) {
                    Some(claimant) => _ = self.claims.insert(change.now.key, claimant),
                    None => _ = self.claims.remove(&change.now.key),
                },
                Watched::Until(_) => {
                    let holds = self.claims.values().filter(|claimant| claimant.token.is_some());
                    let holder = holds.min_by_key(|claimant| claimant.since).cloned();
                    let token = holder.as_ref().and_then(|holder| holder.token);
                    if self.told != Some(token) {
                        self.told = Some(token);
                        return Ok(holder);
                    }
                }
            }
        }
    }
}
