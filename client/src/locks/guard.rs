//! The guards of locks: to list them, and to remove one. The leader enforces them: `broker/state/src/keys/tokens.rs`.

use crate::{
    client::Client,
    core::Transaction,
    error::CallError,
    locks::lock::LockError,
    protocol::{Guard, ListGuards, Scope, Step},
    recipe::reserved,
};

impl Client {
    /// All guards, in the order of their scopes.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn guards(&self) -> Result<Vec<Guard>, CallError> {
        let (mut all, mut asked) = (Vec::new(), ListGuards { from: None, limit: u32::MAX });
        loop {
            let page = self.call(asked).await?;
            all.extend(page.guards);
            match page.next {
                next @ Some(_) => asked = ListGuards { from: next, limit: u32::MAX },
                None => return Ok(all),
            }
        }
    }

    /// Removes a guard, so that everybody can write to the scope again. False if there is no such guard.
    ///
    /// # Errors
    ///
    /// [`LockError`].
    pub async fn unguard(&self, scope: Scope) -> Result<bool, LockError> {
        let first = self.call(ListGuards { from: Some(scope.clone()), limit: 1 }).await?.guards;
        if first.first().is_none_or(|guard| guard.scope != scope) {
            return Ok(false);
        }
        // A transaction that removes a guard must write a key. This key records the guard that was removed last.
        let note = Step::put(reserved("unguarded", ""), scope.to_string());
        self.kv().transact(Transaction::new().then(note).then(Step::Unguard(scope))).await?;
        Ok(true)
    }
}
