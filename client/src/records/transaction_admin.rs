//! Listing and aborting the staged transactions of all clients.

use crate::{
    CallError, Client, KvError, Transaction,
    protocol::{
        Compare, CompareOp, ListTransactionsRequest, Op, StagedAction, TransactionInfo, TransactionOwner,
    },
};

/// Manages the staged transactions of all clients. Created by [`Client::transactions`].
#[derive(Clone, Copy, Debug)]
pub struct Transactions<'a> {
    client: &'a Client,
}

impl Client {
    /// Returns the handle that lists and aborts the staged transactions of all clients.
    #[must_use]
    pub fn transactions(&self) -> Transactions<'_> {
        Transactions { client: self }
    }
}

impl Transactions<'_> {
    /// Returns the transactions that are open, or that have failed and that their owners have not aborted yet, oldest
    /// first. It needs the ACL rule `read state`.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the ACL does not allow the listing, or if the leader's version has no staged
    /// transactions. See [`CallError`] for the other errors.
    pub async fn list(self) -> Result<Vec<TransactionInfo>, CallError> {
        let mut all = Vec::new();
        let mut request = ListTransactionsRequest::first_page();
        loop {
            let page = self.client.call(request.clone()).await?;
            all.extend(page.transactions);
            let Some(next) = page.next else { break };
            request.from = next;
        }
        all.sort_by_key(|transaction| transaction.id);
        Ok(all)
    }

    /// Returns the transaction of one owner, or `None` if it has none.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the client may not write as that owner. See [`CallError`] for the other
    /// errors.
    pub async fn get(self, owner: TransactionOwner) -> Result<Option<TransactionInfo>, CallError> {
        Ok(self.client.call(ListTransactionsRequest { from: owner, limit: 1 }).await?.transactions.pop())
    }

    /// Aborts a listed transaction: the brokers discard its records, and reject its next batch and its commit. Returns
    /// `false` if it has ended in the meantime, in which case it may have been committed.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Write`] if the client may not write as the transaction's owner, and otherwise fails like
    /// [`Kv::transact`](crate::Kv::transact). It is safe to retry.
    pub async fn abort(self, transaction: &TransactionInfo) -> Result<bool, KvError> {
        let is_same = Compare::Staged(transaction.owner.clone(), CompareOp::Equal, transaction.id);
        let fail = Op::Staged(transaction.owner.clone(), StagedAction::Fail);
        Ok(self
            .client
            .kv()
            .transact(Transaction::new().when(is_same).then(fail))
            .await?
            .failed_compare
            .is_none())
    }
}
