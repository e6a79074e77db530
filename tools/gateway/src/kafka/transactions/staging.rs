//! Admits the batches of a `Produce` request to the producer's open transaction.

use kafka_protocol::{ResponseError, messages::ProduceRequest};
use sequor_client::{Kv, Rejection, Transaction, protocol::StageTarget};
use tokio::time::Instant;

use super::{
    ATTEMPTS_MAX,
    added_partitions::{AddedPartitions, hash_partition},
    connection_fencing::FencedRequest,
    contention_error,
    state::{ProducerEpoch, StoredState},
    transactional_id::TransactionalId,
};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
    wire::record_batch::peek_producer_sequence,
};

/// Allows staging batches in one transaction.
#[derive(Clone, Debug)]
pub(in crate::kafka) struct StagingPermit(StoredState);

impl StagingPermit {
    /// Checks the epoch and the connection of a request. Returns `None` if it has no transactional batch.
    ///
    /// # Errors
    /// Returns `InvalidTxnState` if a partition was not added to the transaction, `NotEnoughReplicas` if the client has
    /// to retry, and the errors of [`StoredState::load_for_producer`].
    pub(in crate::kafka) async fn acquire(
        connection: &Connection,
        request: &ProduceRequest,
        received_at: Instant,
    ) -> Result<Option<Self>> {
        let Some((producer, batches)) = transactional_batches(request)? else { return Ok(None) };
        let id =
            request.transactional_id.as_ref().ok_or(ResponseError::TransactionalIdAuthorizationFailed)?;
        let id = TransactionalId::new(id)?;
        if request.acks == 0 {
            return Err(ResponseError::InvalidRequiredAcks.into());
        }

        let fence = &connection.fence;
        for _ in 0..ATTEMPTS_MAX {
            let (mut stored, added) = AddedPartitions::load_with_state(connection, &id, producer).await?;
            if !batches.iter().all(|batch| added.admits(*batch)) {
                // A new epoch may have deleted the partitions after the state was read. The producer is then fenced.
                StoredState::load_for_producer(connection, &id, producer).await?;
                let text = "the open transaction has not added the partition of this batch";
                return Err(KafkaError::new(ResponseError::InvalidTxnState, text));
            }
            if fence.is_current_for_produce(&stored.state.connections) {
                return Ok(Some(Self(stored)));
            }
            if fence.check_receipt(&stored, &batches, received_at).is_none() {
                let text =
                    "this is expected after an abort: the retry shows that the batch is not a delayed one";
                return Err(KafkaError::new(ResponseError::NotEnoughReplicas, text));
            }
            fence.make_current_for_produce(&mut stored.state.connections);
            if stored.try_store(&connection.user.kv, Transaction::new()).await? {
                return Ok(Some(Self(stored)));
            }
        }
        Err(contention_error())
    }

    pub(in crate::kafka) fn target(&self) -> StageTarget {
        let StoredState { id, state, revision } = &self.0;
        StageTarget::Key { key: id.state_key(), modified: *revision, timeout_ms: state.timeout_ms }
    }

    /// Reads the state again, because the brokers reject a batch with an outdated revision.
    ///
    /// # Errors
    /// Returns `InvalidProducerEpoch` if the producer is fenced, and `InvalidTxnState` if the transaction has ended.
    /// If the transaction has failed, returns the reason: the brokers report only a gap for the batches behind the
    /// rejected one, and clients would keep retrying those.
    pub(in crate::kafka) async fn renew(&mut self, kv: &Kv) -> Result<()> {
        let StoredState { id, state, .. } = &self.0;
        let current = StoredState::check_producer(
            StoredState::load(kv, id).await?,
            state.producer,
            state.timeline_hash,
        )?;
        if current.state.transaction_number != state.transaction_number {
            return Err(KafkaError::new(
                ResponseError::InvalidTxnState,
                "the transaction of this batch has ended",
            ));
        }
        if let Some(reason) = kv.client().transactions().get(id.owner()).await?.and_then(|it| it.failure) {
            return Err(Rejection::from(reason).into());
        }
        self.0 = current;
        Ok(())
    }
}

/// Returns the transactional batches of a request with their producer, or `None` if it has none.
fn transactional_batches(request: &ProduceRequest) -> Result<Option<(ProducerEpoch, Vec<FencedRequest>)>> {
    let mut found = None;
    for topic in &request.topic_data {
        for partition in &topic.partition_data {
            let batch = partition.records.as_deref().and_then(peek_producer_sequence);
            let Some(batch) = batch.filter(|batch| batch.is_transactional) else { continue };
            let producer = ProducerEpoch { id: batch.producer_id, epoch: batch.epoch };
            let (first_producer, batches) = found.get_or_insert((producer, Vec::new()));
            if producer != *first_producer {
                let text = "the transactional batches of a request must have one producer id and epoch";
                return Err(KafkaError::new(ResponseError::InvalidProducerEpoch, text));
            }
            let partition_hash = hash_partition(&topic.name, partition.index);
            batches.push(FencedRequest::Batch { partition_hash, sequence: batch.sequence });
        }
    }
    Ok(found)
}
