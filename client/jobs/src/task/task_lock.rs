//! The lock that the caller of a task holds.

use sequor_client::{Kv, KvError, LeaseValidity, Lock, SharedLeaseLock, Transaction, protocol::Token};

#[derive(Debug)]
pub(super) enum TaskLock {
    /// The first caller of a new task acquires the lock with the record of its start, and releases it with that of its
    /// outcome. The task then costs two log entries.
    Shared(SharedLeaseLock),
    /// Any other caller waits in the lock's queue.
    Queued(Lock),
}

impl TaskLock {
    pub(super) fn token(&self) -> Token {
        match self {
            Self::Shared(lock) => lock.token(),
            Self::Queued(lock) => lock.token(),
        }
    }

    pub(super) fn kv(&self) -> &Kv {
        match self {
            Self::Shared(lock) => lock.kv(),
            Self::Queued(lock) => lock.kv(),
        }
    }

    pub(super) fn validity(&self) -> LeaseValidity {
        match self {
            Self::Shared(lock) => lock.validity(),
            Self::Queued(lock) => lock.validity(),
        }
    }

    /// Returns a transaction with a compare that holds only while the lock is held.
    pub(super) fn transaction(&self) -> Transaction {
        match self {
            Self::Shared(lock) => lock.transaction(),
            Self::Queued(lock) => lock.transaction(),
        }
    }

    pub(super) async fn release(self) -> Result<(), KvError> {
        match self {
            Self::Shared(lock) => lock.release().await,
            Self::Queued(lock) => lock.release().await.map_err(KvError::from),
        }
    }
}
