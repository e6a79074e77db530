//! Listing and removing fences. The leader enforces them: see `broker/state/src/keys/fencing_tokens.rs`.

use crate::{
    client::Client,
    core::Transaction,
    error::CallError,
    locks::lock::LockError,
    protocol::{FenceScope, FenceStatus, ListFencesRequest, Op},
};

/// Manages the fences that locks have set. Created by [`Client::fences`].
#[derive(Clone, Copy, Debug)]
pub struct Fences<'a> {
    pub(crate) client: &'a Client,
}

impl Client {
    /// Returns the handle that manages the fences that locks have set.
    #[must_use]
    pub fn fences(&self) -> Fences<'_> {
        Fences { client: self }
    }
}

impl Fences<'_> {
    /// Returns all fences, ordered by scope. This requires the ACL rule `read state`.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::TimedOut`] if the request times out, [`CallError::Rejected`] if a broker rejects it, and
    /// [`CallError::Closed`] if the client is closed.
    pub async fn list(self) -> Result<Vec<FenceStatus>, CallError> {
        let mut all = Vec::new();
        let mut request = ListFencesRequest { from: None, limit: u32::MAX };
        loop {
            let page = self.client.call(request).await?;
            all.extend(page.fences);
            match page.next {
                next @ Some(_) => request = ListFencesRequest { from: next, limit: u32::MAX },
                None => return Ok(all),
            }
        }
    }

    /// Removes a fence, so that writes to its scope no longer need a fencing token. Returns `false` if there is no such
    /// fence. This requires the ACL rule `fence SCOPE`. For a producer's fence that no other principal holds, `append
    /// producer:NAME` is enough.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Call`] if looking up the fence is rejected or times out, and [`LockError::Kv`] if the
    /// removal is. After a timeout, the fence may have been removed.
    pub async fn remove(self, scope: FenceScope) -> Result<bool, LockError> {
        let found = self.client.call(ListFencesRequest { from: Some(scope.clone()), limit: 1 }).await?.fences;
        if found.is_empty() {
            return Ok(false);
        }
        self.client.kv().transact(Transaction::new().then(Op::Unfence(scope))).await?;
        Ok(true)
    }
}
