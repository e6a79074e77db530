//! A Kafka client that sends single requests and never retries.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    ResponseError,
    messages::{
        FetchRequest, GroupId, MetadataRequest, OffsetCommitRequest, OffsetFetchRequest, ProduceRequest,
        RequestHeader, ResponseHeader, TopicName,
        fetch_request::{FetchPartition, FetchTopic},
        metadata_request::MetadataRequestTopic,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch_request::OffsetFetchRequestTopic,
        produce_request::{PartitionProduceData, TopicProduceData},
    },
    protocol::{Decodable as _, Encodable as _, HeaderVersion as _, Request, StrBytes},
    records::{
        Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
    },
};
use sequor_broker::testing::Cluster;
use sequor_client::{Client, protocol::partition::split_name};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::gateway::gateway_harness::Gateway;

pub(crate) const KAFKA_LISTEN: [&str; 2] = ["--kafka-listen", "127.0.0.1:0"];
/// The producer id, epoch and sequence number of a producer that is not idempotent.
pub(crate) const ANONYMOUS: (i64, i16, i32) = (-1, -1, -1);
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) type Result<T> = std::result::Result<T, ResponseError>;

/// Starts one broker and a gateway, and connects a native client.
pub(crate) async fn start() -> (Cluster, Gateway, Client) {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    let config = cluster.client_config();
    (cluster, gateway, Client::connect(&config).await.unwrap())
}

pub(crate) fn to_str_bytes(text: &str) -> StrBytes {
    text.to_owned().into()
}

pub(crate) fn to_topic_name(topic: &str) -> TopicName {
    TopicName(to_str_bytes(topic))
}

pub(crate) fn error_code_to_result<T>(error_code: i16, value: T) -> Result<T> {
    ResponseError::try_from_code(error_code).map_or(Ok(value), Err)
}

/// Returns the records of one batch.
pub(crate) fn records((producer_id, producer_epoch, first): (i64, i16, i32), values: &[&str]) -> Vec<Record> {
    let record = |(index, value): (i32, &&str)| Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id,
        producer_epoch,
        timestamp_type: TimestampType::Creation,
        offset: index.into(),
        sequence: first + index,
        timestamp: 1000,
        key: None,
        value: Some(value.to_string().into()),
        headers: Default::default(),
    };
    (0..).zip(values).map(record).collect()
}

/// Here and in `fetch_request`, `TOPIC#N` stands for partition N.
pub(crate) fn produce_request(topic: &str, records: &[Record]) -> ProduceRequest {
    let (topic, index) = split_name(topic);
    let mut batch = BytesMut::new();
    let options = RecordEncodeOptions { version: 2, compression: Compression::None };
    RecordBatchEncoder::encode(&mut batch, records, &options).unwrap();
    let partition =
        PartitionProduceData::default().with_index(index as i32).with_records(Some(batch.freeze()));
    let topic =
        TopicProduceData::default().with_name(to_topic_name(topic)).with_partition_data(vec![partition]);
    ProduceRequest::default().with_acks(-1).with_topic_data(vec![topic])
}

pub(crate) fn fetch_request(topics: &[(&str, i64)], partition_max_bytes: i32) -> FetchRequest {
    let topic = |&(topic, offset): &(&str, i64)| {
        let (topic, index) = split_name(topic);
        let partition = FetchPartition::default()
            .with_partition(index as i32)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(partition_max_bytes);
        FetchTopic::default().with_topic(to_topic_name(topic)).with_partitions(vec![partition])
    };
    FetchRequest::default()
        .with_min_bytes(1)
        .with_max_wait_ms(30_000)
        .with_topics(topics.iter().map(topic).collect())
}

pub(crate) fn decode_records(mut batches: Bytes) -> Vec<Record> {
    RecordBatchDecoder::decode_all(&mut batches)
        .unwrap()
        .into_iter()
        .flat_map(|batch| batch.records)
        .collect()
}

pub(crate) struct KafkaClient<S = TcpStream>(pub(crate) S);

impl KafkaClient {
    pub(crate) async fn connect(gateway: &Gateway) -> Self {
        Self(TcpStream::connect(gateway.kafka_address.as_ref().unwrap()).await.unwrap())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> KafkaClient<S> {
    pub(crate) async fn send<R: Request>(&mut self, version: i16, request: &R) {
        let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
        let mut frame = BytesMut::new();
        header
            .with_client_id(Some(to_str_bytes("test")))
            .encode(&mut frame, R::header_version(version))
            .unwrap();
        request.encode(&mut frame, version).unwrap();
        self.0.write_all(&[&(frame.len() as u32).to_be_bytes()[..], &frame].concat()).await.unwrap();
    }

    /// Returns `None` if the gateway has closed the connection.
    pub(crate) async fn receive<R: Request>(&mut self, version: i16) -> Option<R::Response> {
        let length = timeout(TIMEOUT, self.0.read_u32()).await.expect("the gateway responds in time").ok()?;
        let mut frame = BytesMut::zeroed(length as usize);
        self.0.read_exact(&mut frame).await.unwrap();
        ResponseHeader::decode(&mut frame, R::Response::header_version(version)).unwrap();
        Some(R::Response::decode(&mut frame, version).unwrap())
    }

    pub(crate) async fn call<R: Request>(&mut self, version: i16, request: &R) -> R::Response {
        self.send(version, request).await;
        self.receive::<R>(version).await.expect("the connection stays open")
    }

    /// Returns the offset from the response to a `Produce` request of version 8.
    pub(crate) async fn receive_offset(&mut self) -> Result<i64> {
        let response = self.receive::<ProduceRequest>(8).await.unwrap();
        let partition = &response.responses[0].partition_responses[0];
        error_code_to_result(partition.error_code, partition.base_offset)
    }

    /// Asks for the automatic creation of a topic, as a producer does before its first batch.
    pub(crate) async fn auto_create(&mut self, topic: &str) {
        let topics =
            vec![MetadataRequestTopic::default().with_name(Some(to_topic_name(split_name(topic).0)))];
        self.call(12, &MetadataRequest::default().with_topics(Some(topics))).await;
    }

    pub(crate) async fn produce(
        &mut self,
        topic: &str,
        producer: (i64, i16, i32),
        values: &[&str],
    ) -> Result<i64> {
        self.auto_create(topic).await;
        self.send(8, &produce_request(topic, &records(producer, values))).await;
        self.receive_offset().await
    }

    /// Waits for records.
    pub(crate) async fn fetch(&mut self, topic: &str, offset: i64) -> Result<Vec<Record>> {
        let partition = self
            .call(11, &fetch_request(&[(topic, offset)], 1 << 20))
            .await
            .responses
            .remove(0)
            .partitions
            .remove(0);
        error_code_to_result(partition.error_code, decode_records(partition.records.unwrap()))
    }

    /// Commits an offset of the topic `orders`, with the offset as its metadata.
    pub(crate) async fn commit(
        &mut self,
        group: &str,
        (member_id, generation): (&str, i32),
        offset: i64,
    ) -> Result<()> {
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
        let partition = partition.with_committed_metadata(Some(offset.to_string().into()));
        let request = OffsetCommitRequest::default()
            .with_group_id(GroupId(to_str_bytes(group)))
            .with_member_id(to_str_bytes(member_id))
            .with_generation_id_or_member_epoch(generation)
            .with_topics(vec![
                OffsetCommitRequestTopic::default()
                    .with_name(to_topic_name("orders"))
                    .with_partitions(vec![partition]),
            ]);
        error_code_to_result(self.call(9, &request).await.topics[0].partitions[0].error_code, ())
    }

    /// Returns the committed offset of the topic `orders`, and its metadata. It requires a stable offset.
    pub(crate) async fn committed_offset(&mut self, group: &str) -> Result<(i64, String)> {
        let topic = OffsetFetchRequestTopic::default()
            .with_name(to_topic_name("orders"))
            .with_partition_indexes(vec![0]);
        let request = OffsetFetchRequest::default()
            .with_group_id(GroupId(to_str_bytes(group)))
            .with_require_stable(true)
            .with_topics(Some(vec![topic]));
        let partition = self.call(7, &request).await.topics.remove(0).partitions.remove(0);
        error_code_to_result(
            partition.error_code,
            (partition.committed_offset, partition.metadata.unwrap().to_string()),
        )
    }
}

/// Returns all values of a topic, as a native client reads them.
pub(crate) async fn stored_values(client: &Client, topic: &str) -> Vec<String> {
    let bounds = client.bounds(Some(topic)).await.unwrap();
    let mut values = Vec::new();
    let mut tail = client.tail_topic(topic, bounds.first).await.unwrap();
    while let Some(record) = tail.next_before(bounds.end).await.unwrap() {
        values.push(record.text().unwrap().to_owned());
    }
    values
}
