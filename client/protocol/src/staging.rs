//! Staged transactions: transactions whose records need not fit into one log entry.
//!
//! ```text
//!   Stage ── Stage ── Stage ──────────► Txn { compares, key writes, commit }
//!   logs a batch without offsets        assigns the offsets, in one entry
//! ```
//!
//! No reader sees a staged batch before the commit, or after an abort, so an open transaction delays no reader. The
//! committed records have contiguous offsets. They are grouped by topic, and keep their order within each topic.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{ProducerId, Rejection, kv::check_key, limits::TRANSACTION_TIMEOUT_MS_MAX};

/// The owner of a staged transaction, which also identifies it: an owner has at most one at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TransactionOwner {
    /// A named producer or a session. Its transaction is aborted when the producer is opened again or retired, or when
    /// the session ends.
    Producer(ProducerId),
    /// A key. Every client that may write the key can use its transaction, with any number of producers. Such a
    /// client must also abort the transaction before it deletes the key.
    Key(Bytes),
}

impl TransactionOwner {
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        match self {
            Self::Producer(_) => Ok(()),
            Self::Key(key) => check_key(key),
        }
    }
}

/// What an [`Op::Staged`](crate::Op::Staged) does to the staged transaction of its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StagedAction {
    /// Begins a transaction without records, unless the owner has an open one. It is rejected if the owner's
    /// transaction has failed.
    Open {
        /// The time in milliseconds after which the transaction expires, from 1 ms to two hours.
        timeout_ms: u64,
    },
    /// Appends the staged records, and ends the transaction. It is rejected unless the transaction is open.
    Commit,
    /// Discards the staged records, and ends the transaction. It does nothing if the owner has no transaction.
    Abort,
    /// Discards the staged records on behalf of an operator. The transaction remains with
    /// [`TransactionError::AbortedByOperator`], so that its owner cannot commit a part of it.
    Fail,
}

/// The reason why a staged transaction cannot continue. None of its records is visible, and only an abort remains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TransactionError {
    /// The owner has no transaction: it was never begun, or has ended.
    NotOpen,
    /// The transaction was open for longer than its timeout.
    Expired {
        /// The timeout in milliseconds.
        timeout_ms: u64,
    },
    /// A batch would have exceeded the limit on staged bytes.
    TooLarge {
        /// The limit in bytes, as the batches are stored.
        limit_bytes: u64,
    },
    /// A batch would have exceeded [`STAGED_RUNS_MAX`](crate::limits::STAGED_RUNS_MAX).
    TooManyRuns,
    /// An operator has aborted the transaction.
    AbortedByOperator,
    /// The transaction was open in the backup from which this cluster was restored.
    Restored,
    /// The key that owns the transaction does not have the expected revision. The transaction itself is unchanged.
    OwnerChanged,
    /// A producer was opened again, or has ended, after it staged a batch.
    ProducerFenced,
    /// A topic was deleted after a batch was staged for it.
    TopicDeleted,
}

impl fmt::Display for TransactionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotOpen => f.write_str("is not open"),
            Self::Expired { timeout_ms } => {
                write!(f, "has exceeded its timeout of {timeout_ms} ms: commit earlier, or raise the timeout")
            }
            Self::TooLarge { limit_bytes } => write!(
                f,
                "has exceeded the limit of {limit_bytes} staged bytes: split it, or compress the records"
            ),
            Self::TooManyRuns => {
                f.write_str("has too many topics or small batches: split it, or send larger batches")
            }
            Self::AbortedByOperator => f.write_str("was aborted by an operator"),
            Self::Restored => f.write_str("was aborted by the restore of the cluster"),
            Self::OwnerChanged => f.write_str("belongs to a key that has changed"),
            Self::ProducerFenced => f.write_str("has records of a producer that was fenced or has ended"),
            Self::TopicDeleted => f.write_str("has records for a topic that was deleted"),
        }
    }
}

impl From<TransactionError> for Rejection {
    fn from(reason: TransactionError) -> Self {
        Self::Transaction { reason }
    }
}

/// Validates the timeout of a staged transaction.
///
/// # Errors
/// Returns [`Rejection::TransactionTimeoutOutOfRange`] unless it is from 1 ms to two hours.
pub fn check_transaction_timeout(timeout_ms: u64) -> Result<(), Rejection> {
    if (1..=TRANSACTION_TIMEOUT_MS_MAX).contains(&timeout_ms) {
        Ok(())
    } else {
        Err(Rejection::TransactionTimeoutOutOfRange { found: timeout_ms, max: TRANSACTION_TIMEOUT_MS_MAX })
    }
}
