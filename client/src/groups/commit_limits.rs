//! The size limits of a consumer's commit.

use crate::{
    core::Transaction,
    groups::error::ConsumerError,
    protocol::{
        InvalidRequestPart, Rejection,
        batch::{BatchPushError, Record},
        limits::KV_BYTES_MAX,
    },
};

/// Maximum size of a commit in bytes. Leaves a margin for what the brokers add to a transaction.
const COMMIT_BYTES_MAX: usize = KV_BYTES_MAX - (1 << 10);

/// Adds the result records to the transaction of a commit, and checks its limits.
pub(super) fn append_results(
    mut commit: Transaction,
    results: &[Record],
) -> Result<Transaction, ConsumerError> {
    let ops_bytes = commit.estimated_bytes();
    let too_large = |bytes| ConsumerError::TooLarge { bytes, limit: COMMIT_BYTES_MAX };
    for result in results {
        commit = commit.append(result).map_err(|error| match error {
            BatchPushError::TooManyBatches => ConsumerError::TooManyTopicChanges,
            BatchPushError::Full
            | BatchPushError::Record(Rejection::TooLarge { what: InvalidRequestPart::Records, .. }) => {
                too_large(ops_bytes + results.iter().map(Record::estimated_bytes).sum::<usize>())
            }
            BatchPushError::Record(_) => error.into(),
        })?;
    }

    match commit.estimated_bytes() {
        ..=COMMIT_BYTES_MAX => Ok(commit),
        bytes => Err(too_large(bytes)),
    }
}
