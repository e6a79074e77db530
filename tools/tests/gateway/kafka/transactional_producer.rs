//! A transactional producer on one connection. It sends single requests, and never retries.

use std::collections::HashMap;

use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, GroupId, InitProducerIdRequest, ProduceRequest, ProducerId,
    TransactionalId, TxnOffsetCommitRequest,
    add_partitions_to_txn_request::AddPartitionsToTxnTopic,
    txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
};

use super::test_client::*;
use crate::gateway::gateway_harness::Gateway;

pub(super) const COMMIT: bool = true;
pub(super) const ABORT: bool = false;
/// The member id and generation of a consumer that is not in a group.
pub(super) const NO_MEMBER: (&str, i32) = ("", -1);
pub(super) const HOUR_MS: i32 = 3_600_000;

pub(super) struct Producer {
    pub(super) kafka: KafkaClient,
    pub(super) id: TransactionalId,
    pub(super) producer_id: ProducerId,
    pub(super) epoch: i16,
    next_sequences: HashMap<String, i32>,
}

impl Producer {
    pub(super) fn new(kafka: KafkaClient, id: &str) -> Self {
        let id = TransactionalId(to_str_bytes(id));
        Self { kafka, id, producer_id: ProducerId(-1), epoch: -1, next_sequences: HashMap::new() }
    }

    /// Connects, and starts an epoch.
    pub(super) async fn start(gateway: &Gateway, id: &str) -> Self {
        let mut producer = Self::new(KafkaClient::connect(gateway).await, id);
        producer.init(HOUR_MS).await.unwrap();
        producer
    }

    /// Returns the same producer on a new connection. Later requests of `self` stand for delayed ones.
    pub(super) async fn reconnect(&self, gateway: &Gateway) -> Self {
        let kafka = KafkaClient::connect(gateway).await;
        Self { kafka, id: self.id.clone(), next_sequences: self.next_sequences.clone(), ..*self }
    }

    /// Asks for the next epoch, and supplies the current one.
    pub(super) async fn init(&mut self, timeout_ms: i32) -> Result<i16> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(self.id.clone()))
            .with_transaction_timeout_ms(timeout_ms)
            .with_producer_id(self.producer_id)
            .with_producer_epoch(self.epoch);
        let response = self.kafka.call(4, &request).await;
        self.producer_id = error_code_to_result(response.error_code, response.producer_id)?;
        self.epoch = response.producer_epoch;
        self.next_sequences.clear();
        Ok(self.epoch)
    }

    pub(super) async fn add_partition(&mut self, topic: &str) -> Result<()> {
        self.kafka.auto_create(topic).await;
        let topic =
            AddPartitionsToTxnTopic::default().with_name(to_topic_name(topic)).with_partitions(vec![0]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.id.clone())
            .with_v3_and_below_producer_id(self.producer_id)
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![topic]);
        let topics = self.kafka.call(3, &request).await.results_by_topic_v3_and_below;
        error_code_to_result(topics[0].results_by_partition[0].partition_error_code, ())
    }

    pub(super) fn produce_request(&self, topic: &str, sequence: i32, value: &str) -> ProduceRequest {
        let mut batch = records((self.producer_id.0, self.epoch, sequence), &[value]);
        batch[0].transactional = true;
        batch[0].key = Some("key".into());
        produce_request(topic, &batch).with_transactional_id(Some(self.id.clone()))
    }

    /// Sends a batch of one record. After an error, the next batch has the same sequence number.
    pub(super) async fn produce(&mut self, topic: &str, value: &str) -> Result<i64> {
        let sequence = self.next_sequences.get(topic).copied().unwrap_or(0);
        let request = self.produce_request(topic, sequence, value);
        self.kafka.send(8, &request).await;
        let offset = self.kafka.receive_offset().await?;
        self.next_sequences.insert(topic.into(), sequence + 1);
        Ok(offset)
    }

    /// Adds the partition, and sends a record.
    pub(super) async fn send(&mut self, topic: &str, value: &str) -> Result<i64> {
        self.add_partition(topic).await?;
        self.produce(topic, value).await
    }

    /// Adds an offset of the group `billing` for the topic `orders`.
    pub(super) async fn send_offset(
        &mut self,
        (member_id, generation): (&str, i32),
        offset: i64,
    ) -> Result<()> {
        let partition = TxnOffsetCommitRequestPartition::default()
            .with_committed_offset(offset)
            .with_committed_metadata(Some(offset.to_string().into()));
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(to_topic_name("orders"))
            .with_partitions(vec![partition]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(self.id.clone())
            .with_producer_id(self.producer_id)
            .with_producer_epoch(self.epoch)
            .with_group_id(GroupId(to_str_bytes("billing")))
            .with_member_id(to_str_bytes(member_id))
            .with_generation_id(generation)
            .with_topics(vec![topic]);
        error_code_to_result(self.kafka.call(3, &request).await.topics[0].partitions[0].error_code, ())
    }

    pub(super) fn end_request(&self, commits: bool) -> EndTxnRequest {
        EndTxnRequest::default()
            .with_transactional_id(self.id.clone())
            .with_producer_id(self.producer_id)
            .with_producer_epoch(self.epoch)
            .with_committed(commits)
    }

    pub(super) async fn end(&mut self, commits: bool) -> Result<()> {
        let request = self.end_request(commits);
        error_code_to_result(self.kafka.call(3, &request).await.error_code, ())
    }

    /// Ends the transaction on a connection that has to retry first.
    pub(super) async fn end_with_retry(&mut self, commits: bool) -> Result<()> {
        assert_eq!(self.end(commits).await, Err(kafka_protocol::ResponseError::ConcurrentTransactions));
        self.end(commits).await
    }
}
