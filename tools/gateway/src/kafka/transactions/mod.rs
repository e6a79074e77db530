//! Version 1 of Kafka's transaction protocol (KIP-98, KIP-360, KIP-447), on the brokers' staged transactions.
//!
//! | request | module | log entry |
//! |---|---|---|
//! | `InitProducerId` | `init.rs` | aborts the open transaction, and starts an epoch |
//! | `AddPartitionsToTxn` | `begin.rs` | stores the partitions |
//! | `AddOffsetsToTxn` | `begin.rs` | none |
//! | `Produce` | `staging.rs` | stages the batch |
//! | `TxnOffsetCommit` | `groups/txn_offset_commit.rs` | stores pending offsets |
//! | `EndTxn` | `end.rs` | commits or aborts the records and the offsets |
//! | `ListOffsets` | `barrier.rs` | none |
//!
//! One key holds the state of a transactional id (`state.rs`), and owns its staged transaction. A gateway reads it
//! for each request, so any gateway can serve any request.
//!
//! Invariant: a request takes effect only at the revision of the key at which its epoch and its connection
//! (`connection_fencing.rs`) were checked.

pub(super) mod added_partitions;
pub(super) mod admin;
pub(super) mod barrier;
pub(super) mod begin;
pub(super) mod connection_fencing;
pub(super) mod end;
pub(super) mod expiry;
pub(super) mod init;
pub(super) mod staging;
pub(super) mod state;
pub(super) mod transactional_id;

use kafka_protocol::ResponseError;

use super::error::{KafkaError, Result};

/// Maximum number of attempts to write while other requests keep changing the state.
pub(super) const ATTEMPTS_MAX: usize = 8;

/// Returns the retriable error for a request that has used all its attempts.
pub(super) fn contention_error() -> KafkaError {
    KafkaError::unavailable("other requests keep changing this transaction")
}

/// Returns the code that clients expect from a transaction coordinator. Only newer versions of each request have
/// `PRODUCER_FENCED` (KIP-588).
fn coordinator_error_code<T>(result: &Result<T>, has_producer_fenced: bool) -> i16 {
    let Err(error) = result else { return 0 };
    let code = match error.code {
        ResponseError::InvalidProducerEpoch if has_producer_fenced => ResponseError::ProducerFenced,
        // No client retries this code.
        ResponseError::TopicAuthorizationFailed | ResponseError::UnsupportedVersion => {
            ResponseError::TransactionalIdAuthorizationFailed
        }
        _ => error.clone().into_coordinator_error().code,
    };
    code.code()
}
