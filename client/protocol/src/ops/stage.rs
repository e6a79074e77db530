//! Staging a batch in a transaction (`staging.rs`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{AppendRequest, Rpc};
use crate::{
    ProducerId, Rejection, Revision, StreamKind, TransactionOwner, kv::check_key,
    staging::check_transaction_timeout,
};

/// Logs a batch as part of a staged transaction, without giving it offsets.
///
/// ACLs, fences, quotas and deduplication apply as for an append, and the batch creates its topic like one. Its
/// sequence numbers become committed if the transaction commits, and aborted if it ends in any other way.
///
/// The offsets in the response are lower bounds: the current end of the log or topic, plus the records that this
/// producer has staged for the topic before. A retry gets the same ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageRequest {
    /// The transaction that gets the batch.
    pub target: StageTarget,
    /// The batch. It is always acknowledged by a quorum.
    pub append: AppendRequest,
}

/// Selects the transaction of a [`StageRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StageTarget {
    /// A new transaction of the batch's producer. Its previous one is aborted.
    Begin {
        /// The time in milliseconds after which the transaction expires, from 1 ms to two hours.
        timeout_ms: u64,
    },
    /// The open transaction of the batch's producer.
    Continue,
    /// The transaction that a key owns. It is begun if there is none. A retry is recognized only until it ends.
    Key {
        /// The owner.
        key: Bytes,
        /// The revision at which the key must have been modified last.
        modified: Revision,
        /// The time in milliseconds after which a new transaction expires, from 1 ms to two hours.
        timeout_ms: u64,
    },
}

impl StageTarget {
    /// Returns the owner of the transaction, given the producer of the batch.
    #[must_use]
    pub fn owner(&self, producer: ProducerId) -> TransactionOwner {
        match self {
            Self::Begin { .. } | Self::Continue => TransactionOwner::Producer(producer),
            Self::Key { key, .. } => TransactionOwner::Key(key.clone()),
        }
    }
}

impl Rpc for StageRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        match &self.target {
            StageTarget::Begin { timeout_ms } => check_transaction_timeout(*timeout_ms)?,
            StageTarget::Continue => {}
            StageTarget::Key { key, timeout_ms, .. } => {
                check_key(key)?;
                check_transaction_timeout(*timeout_ms)?;
            }
        }
        self.append.check()
    }
}
