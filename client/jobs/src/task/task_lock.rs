//! The lock that the caller of a task holds.

use sequor_client::{KvError, LeaseValidity, Lock, SharedLeaseLock, Transaction, protocol::Token};

#[derive(Debug)]
pub(crate) enum TaskLock {
    /// The first caller of a new task acquires the lock with the record of its start, and releases it with that of its
    /// outcome. The task then costs two log entries.
    Shared(SharedLeaseLock),
    /// Any other caller waits in the lock's queue.
    Queued(Lock),
    /// The lock of a job run or the claim of a scheduled run, which its owner releases. `is_held` has only compares.
    Borrowed { token: Token, validity: LeaseValidity, is_held: Box<Transaction> },
}

impl TaskLock {
    pub(super) fn token(&self) -> Token {
        match self {
            Self::Shared(lock) => lock.token(),
            Self::Queued(lock) => lock.token(),
            Self::Borrowed { token, .. } => *token,
        }
    }

    pub(super) fn validity(&self) -> LeaseValidity {
        match self {
            Self::Shared(lock) => lock.validity(),
            Self::Queued(lock) => lock.validity(),
            Self::Borrowed { validity, .. } => validity.clone(),
        }
    }

    /// Returns a transaction with a compare that holds only while the lock is held.
    pub(super) fn lock_guarded_txn(&self) -> Transaction {
        match self {
            Self::Shared(lock) => lock.transaction_if_held(),
            Self::Queued(lock) => lock.transaction(),
            Self::Borrowed { is_held, .. } => Transaction::clone(is_held),
        }
    }

    pub(super) async fn release(self) -> Result<(), KvError> {
        match self {
            Self::Shared(lock) => lock.release().await,
            Self::Queued(lock) => lock.release().await.map_err(KvError::from),
            Self::Borrowed { .. } => Ok(()),
        }
    }
}
