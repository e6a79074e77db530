//! A model of a transactional producer. Like Java's, it has separate connections for batches and for coordinators.

use std::collections::BTreeMap;

use bytes::BytesMut;
use kafka_protocol::{
    ResponseError::NetworkException,
    messages::{
        AddPartitionsToTxnRequest, EndTxnRequest, GroupId, InitProducerIdRequest, ProduceRequest, ProducerId,
        TransactionalId, TxnOffsetCommitRequest,
        add_partitions_to_txn_request::AddPartitionsToTxnTopic,
        produce_request::{PartitionProduceData, TopicProduceData},
        txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    },
    records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType},
};
use tokio::time::sleep;

use super::{
    channel::{Channel, Result, is_retriable},
    consumer::{Membership, split_partition},
    world::World,
};

/// No workload keeps a transaction open for this long.
const TRANSACTION_TIMEOUT_MS: i32 = 900_000;

/// One epoch of a transactional id.
pub(super) struct Producer<'a> {
    transactional_id: TransactionalId,
    id: ProducerId,
    epoch: i16,
    next_sequences: BTreeMap<String, i32>,
    to_coordinator: Channel<'a>,
    to_group: Channel<'a>,
    to_leader: Channel<'a>,
}

impl<'a> Producer<'a> {
    /// Starts an epoch, which aborts the open transaction of the previous one.
    pub(super) async fn start(world: &'a World, transactional_id: &str) -> Self {
        let transactional_id = TransactionalId(transactional_id.to_owned().into());
        let mut to_coordinator = Channel::new(world);
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(transactional_id.clone()))
            .with_transaction_timeout_ms(TRANSACTION_TIMEOUT_MS);
        let response = to_coordinator.call(&request).await.expect("a new producer cannot be fenced");
        Self {
            transactional_id,
            id: response.producer_id,
            epoch: response.producer_epoch,
            next_sequences: BTreeMap::new(),
            to_coordinator,
            to_group: Channel::new(world),
            to_leader: Channel::new(world),
        }
    }

    /// Asks for the next epoch, as librdkafka does after an abort.
    pub(super) async fn bump_epoch(&mut self) -> Result<()> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(self.transactional_id.clone()))
            .with_transaction_timeout_ms(TRANSACTION_TIMEOUT_MS)
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch);
        self.epoch = self.to_coordinator.call(&request).await?.producer_epoch;
        self.next_sequences.clear();
        Ok(())
    }

    pub(super) async fn add_partition(&mut self, partition: &str) -> Result<()> {
        let (topic, index) = split_partition(partition);
        let topic = AddPartitionsToTxnTopic::default().with_name(topic).with_partitions(vec![index]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.transactional_id.clone())
            .with_v3_and_below_producer_id(self.id)
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![topic]);
        self.to_coordinator.call(&request).await.map(drop)
    }

    /// Sends a batch of one record, and retries it until it is acknowledged or rejected. After each attempt without a
    /// response, it gives up with a probability of `give_up_percent`, and returns `NetworkException`.
    pub(super) async fn produce(
        &mut self,
        partition: &str,
        value: &str,
        give_up_percent: usize,
    ) -> Result<()> {
        let sequence = self.next_sequences.entry(partition.to_owned()).or_default();
        let record = Record {
            transactional: true,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: -1,
            producer_id: self.id.0,
            producer_epoch: self.epoch,
            timestamp_type: TimestampType::Creation,
            offset: 0,
            sequence: *sequence,
            timestamp: 1000,
            key: Some("key".into()),
            value: Some(value.to_owned().into()),
            headers: Default::default(),
        };
        *sequence += 1;
        let mut batch = BytesMut::new();
        let options = RecordEncodeOptions { version: 2, compression: Compression::None };
        RecordBatchEncoder::encode(&mut batch, &[record], &options).unwrap();

        let (topic, index) = split_partition(partition);
        let data = PartitionProduceData::default().with_index(index).with_records(Some(batch.freeze()));
        let request = ProduceRequest::default()
            .with_transactional_id(Some(self.transactional_id.clone()))
            .with_acks(-1)
            .with_topic_data(vec![
                TopicProduceData::default().with_name(topic).with_partition_data(vec![data]),
            ]);
        let world = self.to_leader.world;
        loop {
            match self.to_leader.call_once(&request).await {
                Err(NetworkException) if world.chance(give_up_percent) => return Err(NetworkException),
                Err(error) if is_retriable(error) => sleep(world.random_ms(10..60)).await,
                result => return result.map(drop),
            }
        }
    }

    pub(super) async fn send_offset(
        &mut self,
        member: &Membership,
        partition: &str,
        offset: i64,
    ) -> Result<()> {
        let (topic, index) = split_partition(partition);
        let offset = TxnOffsetCommitRequestPartition::default()
            .with_partition_index(index)
            .with_committed_offset(offset);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(self.transactional_id.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_group_id(GroupId(member.group.clone().into()))
            .with_member_id(member.id.clone())
            .with_generation_id(member.generation)
            .with_topics(vec![
                TxnOffsetCommitRequestTopic::default().with_name(topic).with_partitions(vec![offset]),
            ]);
        self.to_group.call(&request).await.map(drop)
    }

    pub(super) async fn end_transaction(&mut self, commits: bool) -> Result<()> {
        let request = EndTxnRequest::default()
            .with_transactional_id(self.transactional_id.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_committed(commits);
        self.to_coordinator.call(&request).await.map(drop)
    }
}
