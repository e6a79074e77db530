//! The stored state of a transactional id.

use std::{collections::BTreeMap, mem::take};

use kafka_protocol::{ResponseError, messages::ProducerId};
use sequor_client::{
    Compare, CompareOp, KeyRange, KeyValue, Kv, KvError, Op, RangeQuery, Revision, StagedAction, Transaction,
    stored::StoredValue,
};
use serde::{Deserialize, Serialize};

use super::{connection_fencing::CurrentConnections, transactional_id::TransactionalId};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
    groups::{group_id::GroupId, linked_member::LinkedMember},
    metrics::METRICS,
    stored::TRANSACTION_STATE,
};

/// Kafka's producer id with one of its epochs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(in crate::kafka) struct ProducerEpoch {
    pub(in crate::kafka) id: i64,
    pub(in crate::kafka) epoch: i16,
}

impl ProducerEpoch {
    pub(in crate::kafka) fn new(ProducerId(id): ProducerId, epoch: i16) -> Self {
        Self { id, epoch }
    }
}

/// How a transaction has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::kafka) enum Outcome {
    Committed,
    Aborted,
    /// A gateway has aborted it. The producer does not know that, so it needs a new epoch.
    Fenced,
}

/// The value of a transactional id's key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::kafka) struct TransactionState {
    pub(in crate::kafka) producer: ProducerEpoch,
    /// What the producer had when it asked for this epoch. It identifies a retry of that request.
    pub(super) previous_producer: Option<ProducerEpoch>,
    /// The epoch with which the current producer has started. It stays when that producer asks for further epochs.
    pub(super) first_epoch: ProducerEpoch,
    /// The timeline in which the epoch started. A restored cluster may lack acknowledged batches of an older one.
    pub(super) timeline_hash: u64,
    pub(in crate::kafka) timeout_ms: u64,
    /// The time of the last write, in milliseconds since the Unix epoch.
    pub(super) updated_ms: i64,
    /// Increases with each successful `EndTxn`, also with a retried one.
    pub(super) transaction_number: u64,
    /// The outcome of the epoch's last transaction.
    pub(super) last_outcome: Option<Outcome>,
    pub(in crate::kafka) connections: CurrentConnections,
    /// The groups for which the open transaction has pending offsets, with the bytes that their commit takes.
    pub(in crate::kafka) pending_groups: BTreeMap<GroupId, usize>,
    /// The member that the epoch's last `TxnOffsetCommit` has named.
    pub(in crate::kafka) member: Option<LinkedMember>,
}

impl StoredValue for TransactionState {
    const FORMAT: u8 = 1;
}

/// A state, and the revision of its key. That is 0 if the key does not exist yet.
#[derive(Clone, Debug)]
pub(in crate::kafka) struct StoredState {
    pub(super) id: TransactionalId,
    pub(in crate::kafka) state: TransactionState,
    pub(super) revision: Revision,
}

impl StoredState {
    fn decode(id: TransactionalId, item: &KeyValue) -> Result<Self, KvError> {
        Ok(Self { id, state: TransactionState::decode(item)?, revision: item.modified })
    }

    pub(in crate::kafka) async fn load(kv: &Kv, id: &TransactionalId) -> Result<Option<Self>, KvError> {
        kv.get(id.state_key()).await?.map(|item| Self::decode(id.clone(), &item)).transpose()
    }

    /// Omits undecodable states, which `sequor check` reports.
    pub(super) async fn load_all(kv: &Kv) -> Result<Vec<Self>, KvError> {
        let items = kv.all(RangeQuery::new(TRANSACTION_STATE.all_keys())).await?.page.items;
        let decode = |item: &KeyValue| Self::decode(TransactionalId::from_state_key(&item.key)?, item).ok();
        Ok(items.iter().filter_map(decode).collect())
    }

    /// Like [`StoredState::load`], for a request about many ids. The health report names an undecodable state.
    pub(super) async fn load_if_decodable(kv: &Kv, id: &TransactionalId) -> Result<Option<Self>, KvError> {
        Ok(kv.get(id.state_key()).await?.and_then(|item| Self::decode(id.clone(), &item).ok()))
    }

    /// Reads the state for a producer's request.
    ///
    /// # Errors
    /// Returns `TransactionalIdAuthorizationFailed` if the user may not read it, `InvalidProducerIdMapping` if the id
    /// is unknown or has another producer id, and `InvalidProducerEpoch` if the producer is fenced.
    pub(in crate::kafka) async fn load_for_producer(
        connection: &Connection,
        id: &TransactionalId,
        producer: ProducerEpoch,
    ) -> Result<Self> {
        let stored = Self::load(&connection.user.kv, id).await.map_err(|error| {
            let mut error = KafkaError::from(error);
            if error.code == ResponseError::TopicAuthorizationFailed {
                error.code = ResponseError::TransactionalIdAuthorizationFailed;
            }
            error
        })?;
        Self::check_producer(stored, producer, connection.server.timeline_hash)
    }

    /// Returns the state if this producer is its current one.
    pub(super) fn check_producer(
        stored: Option<Self>,
        producer: ProducerEpoch,
        timeline_hash: u64,
    ) -> Result<Self> {
        let stored = stored.filter(|it| it.state.producer.id == producer.id);
        let stored = stored.ok_or(ResponseError::InvalidProducerIdMapping)?;
        let state = &stored.state;
        if state.producer != producer
            || state.timeline_hash != timeline_hash
            || state.last_outcome == Some(Outcome::Fenced)
        {
            return Err(ResponseError::InvalidProducerEpoch.into());
        }
        Ok(stored)
    }

    /// Records the end of the open transaction, and returns the writes that remove it, its partitions and its pending
    /// offsets. `commits_records` selects what happens to its staged records.
    pub(super) fn end_transaction(&mut self, outcome: Outcome, commits_records: bool) -> Transaction {
        self.state.transaction_number += 1;
        self.state.last_outcome = Some(outcome);

        let action = if commits_records { StagedAction::Commit } else { StagedAction::Abort };
        take(&mut self.state.pending_groups)
            .into_keys()
            .map(|group| group.pending_offsets_key(&self.id))
            .chain([self.id.partitions_key()])
            .map(|key| Op::delete(KeyRange::One(key)))
            .fold(Transaction::new().then(Op::Staged(self.id.owner(), action)), Transaction::then)
    }

    /// Aborts the open transaction and fences its producer, if the state is unchanged and `condition` holds. Logs the
    /// reason.
    pub(in crate::kafka) async fn try_fence(
        mut self,
        kv: &Kv,
        condition: Compare,
        reason: &str,
    ) -> Result<bool, KvError> {
        let writes = self.end_transaction(Outcome::Fenced, false);
        let is_fenced = self.try_store(kv, writes.when(condition)).await?;
        if is_fenced {
            self.report_fencing(reason);
        }
        Ok(is_fenced)
    }

    /// Records in the metrics and the log that a gateway has aborted the open transaction.
    pub(super) fn report_fencing(&self, reason: &str) {
        METRICS.record_transaction("fenced");
        tracing::warn!(id = self.id.as_str(), reason, "aborted a Kafka transaction and fenced its producer");
    }

    /// Records in the metrics and the log that the producer has ended a transaction.
    pub(super) fn report_end(&self) {
        let outcome =
            if self.state.last_outcome == Some(Outcome::Committed) { "committed" } else { "aborted" };
        METRICS.record_transaction(outcome);
        tracing::debug!("{} has {outcome} a transaction", self.id.as_str());
    }

    /// Stores the state atomically with other writes. Returns `false` if the key has changed, or if one of their
    /// compares fails.
    pub(in crate::kafka) async fn try_store(
        &mut self,
        kv: &Kv,
        writes: Transaction,
    ) -> Result<bool, KvError> {
        self.state.updated_ms = kv.client().wall_clock_ms();
        let put = Op::put(self.id.state_key(), self.state.encode());
        let done = kv.transact(writes.when(self.unchanged_compare()).then(put)).await?;
        let is_stored = done.failed_compare.is_none();
        if is_stored {
            self.revision = done.revision;
        }
        Ok(is_stored)
    }

    /// Deletes the state with its transaction, unless the key has changed.
    pub(super) async fn delete_if_unchanged(mut self, kv: &Kv) -> Result<(), KvError> {
        let writes = self.end_transaction(Outcome::Fenced, false).when(self.unchanged_compare());
        kv.transact(writes.then(Op::delete(KeyRange::One(self.id.state_key())))).await.map(drop)
    }

    pub(super) fn unchanged_compare(&self) -> Compare {
        Compare::Modified(KeyRange::One(self.id.state_key()), CompareOp::Equal, self.revision)
    }
}

#[cfg(test)]
impl TransactionState {
    pub(in crate::kafka) fn sample() -> Self {
        Self {
            producer: ProducerEpoch { id: 9, epoch: 2 },
            previous_producer: Some(ProducerEpoch { id: 9, epoch: 1 }),
            first_epoch: ProducerEpoch { id: 9, epoch: 1 },
            timeline_hash: 7,
            timeout_ms: 60_000,
            updated_ms: 1000,
            transaction_number: 3,
            last_outcome: Some(Outcome::Aborted),
            connections: CurrentConnections::only(5),
            pending_groups: [(GroupId::new("billing").unwrap(), 300)].into(),
            member: Some(LinkedMember::new(&GroupId::new("billing").unwrap(), "a")),
        }
    }
}
