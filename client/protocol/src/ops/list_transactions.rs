//! Listing and looking up staged transactions.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{ProducerId, Rejection, StreamKind, TransactionError, TransactionId, TransactionOwner};

/// Requests a page of the staged transactions, ordered by owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListTransactionsRequest {
    /// The first owner to list.
    pub from: TransactionOwner,
    /// Maximum number of transactions. With a limit of 1, the response has only that of `from`, if it exists.
    pub limit: u32,
}

impl ListTransactionsRequest {
    /// Requests the first page of all transactions.
    #[must_use]
    pub fn first_page() -> Self {
        Self { from: TransactionOwner::Producer(ProducerId(0)), limit: u32::MAX }
    }
}

impl Rpc for ListTransactionsRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        self.from.check()
    }
}

/// A page of the staged transactions, ordered by owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListTransactionsResponse {
    /// The transactions.
    pub transactions: Vec<TransactionInfo>,
    /// The first owner of the next page, or `None` if this is the last page.
    pub next: Option<TransactionOwner>,
}

/// A staged transaction that is open, or that has failed and is not aborted yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionInfo {
    /// The id of the transaction.
    pub id: TransactionId,
    /// The owner of the transaction.
    pub owner: TransactionOwner,
    /// The name of the owner, if that is a named producer.
    pub producer_name: Option<String>,
    /// Why the transaction has failed, or `None` if it is open. A failed transaction has no records.
    pub failure: Option<TransactionError>,
    /// The log time since the transaction was begun, in milliseconds.
    pub age_ms: u64,
    /// The age in milliseconds at which the transaction expires.
    pub timeout_ms: u64,
    /// Number of staged records.
    pub records: u64,
    /// The stored size of the staged batches in bytes.
    pub bytes: u64,
    /// The topics that have staged records, up to [`REPORTED_TOPICS_MAX`](crate::limits::REPORTED_TOPICS_MAX).
    pub topics: Vec<String>,
}
