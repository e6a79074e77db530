//! The partitions that a producer has added to its open transaction. Only these accept its batches (KIP-890, part 1).
//!
//! They have a key of their own, because a change of the state's key makes the brokers reject the batches in flight.

use std::collections::BTreeSet;

use kafka_protocol::ResponseError;
use sequor_client::{
    Compare, CompareOp, KeyRange, Kv, Op, Revision, Transaction,
    protocol::{limits::STAGED_RUNS_MAX, partition::split_name},
    stored::StoredValue,
};
use sequor_injected_bugs::inject_bug;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    connection_fencing::FencedRequest,
    state::{ProducerEpoch, StoredState},
    transactional_id::TransactionalId,
};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
};

pub(super) fn hash_partition(topic: &str, index: i32) -> u64 {
    xxh3_64_with_seed(topic.as_bytes(), index as u64)
}

/// The partitions of one transaction. The end of the transaction deletes their key.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::kafka) struct AddedPartitions {
    producer: ProducerEpoch,
    transaction_number: u64,
    hashes: BTreeSet<u64>,
    /// The revision of the key, or 0 if it does not exist.
    #[serde(skip)]
    revision: Revision,
}

impl StoredValue for AddedPartitions {
    const FORMAT: u8 = 1;
}

impl AddedPartitions {
    /// Reads the state for a producer's request, and the partitions of that state's transaction.
    ///
    /// # Errors
    /// Fails like [`StoredState::load_for_producer`].
    pub(super) async fn load_with_state(
        connection: &Connection,
        id: &TransactionalId,
        producer: ProducerEpoch,
    ) -> Result<(StoredState, Self)> {
        let (stored, item) = tokio::join!(
            StoredState::load_for_producer(connection, id, producer),
            connection.user.kv.get(id.partitions_key())
        );
        let stored = stored?;
        let transaction_number = stored.state.transaction_number;
        let mut added = Self { producer, transaction_number, ..Self::default() };
        if let Some(item) = item? {
            let found = Self::decode(&item)?;
            added.revision = item.modified;
            // A transaction can end between the two reads.
            if found.belong_to(&stored) {
                added.hashes = found.hashes;
            }
        }
        Ok((stored, added))
    }

    /// Reads the partitions of an id's open transaction, and the revision at which it has added the first one.
    pub(super) async fn load(kv: &Kv, id: &TransactionalId) -> Result<Option<(Self, Revision)>> {
        let Some(item) = kv.get(id.partitions_key()).await? else { return Ok(None) };
        Ok(Some((Self::decode(&item)?, item.created)))
    }

    /// Returns whether these are the partitions of a state's open transaction.
    pub(super) fn belong_to(&self, stored: &StoredState) -> bool {
        (self.producer, self.transaction_number) == (stored.state.producer, stored.state.transaction_number)
    }

    pub(super) fn contains(&self, partition: &str) -> bool {
        let (topic, number) = split_name(partition);
        self.hashes.contains(&hash_partition(topic, number.cast_signed()))
    }

    /// Returns whether the request is a batch for one of the partitions.
    pub(super) fn admits(&self, request: FencedRequest) -> bool {
        inject_bug!(BatchWithoutPartition, return true);
        matches!(request, FencedRequest::Batch { partition_hash, .. } if self.hashes.contains(&partition_hash))
    }

    /// Stores further partitions. Returns `false` if another request has changed the transaction in the meantime.
    ///
    /// # Errors
    /// Returns `TransactionAbortable` for more partitions than a transaction can write to.
    pub(super) async fn try_add(&mut self, kv: &Kv, stored: &StoredState, hashes: &[u64]) -> Result<bool> {
        let previous_count = self.hashes.len();
        self.hashes.extend(hashes);
        if self.hashes.len() == previous_count {
            return Ok(true);
        }
        if self.hashes.len() > STAGED_RUNS_MAX {
            let text =
                format!("a transaction of {} has over {STAGED_RUNS_MAX} partitions", stored.id.as_str());
            return Err(KafkaError::new_logged(ResponseError::TransactionAbortable, text));
        }

        let key = stored.id.partitions_key();
        let writes = Transaction::new()
            .when(stored.unchanged_compare())
            .when(Compare::Modified(KeyRange::One(key.clone()), CompareOp::Equal, self.revision))
            .then(Op::put(key, self.encode()));
        Ok(kv.transact(writes).await?.failed_compare.is_none())
    }

    #[cfg(test)]
    pub(in crate::kafka) fn sample() -> Self {
        Self {
            producer: ProducerEpoch { id: 9, epoch: 2 },
            transaction_number: 3,
            hashes: [7].into(),
            ..Self::default()
        }
    }
}
