//! Kafka driver: an idempotent producer with `acks=all`, on topics with one partition and three replicas.
//!
//! librdkafka batches records on its own. With one record per request, it does so without waiting (`linger.ms=0`). With
//! more, its batch size is set to the request size.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use rdkafka::{
    ClientConfig, Message, Offset, TopicPartitionList,
    admin::{AdminClient, AdminOptions, NewTopic, TopicReplication},
    consumer::{Consumer, StreamConsumer},
    error::RDKafkaErrorCode,
    producer::{FutureProducer, FutureRecord, Producer},
};

use crate::{
    BatchMode, RequestShape,
    load::{Peer, PeerError, retry_until_ready},
    records::{Ack, Reader, Writer},
};

const TOPIC: &str = "bench";
const REPLICAS: i32 = 3;
/// Timeout of metadata and admin requests.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a multi-record batch may wait to fill up, in milliseconds.
const LINGER_MS: u64 = 5;
/// The producer settings of the OpenMessaging benchmark.
pub(crate) const LOW_LATENCY: &[(&str, &str)] = &[("linger.ms", "1"), ("batch.size", "1048576")];
/// librdkafka's default limit of unacknowledged messages.
pub(crate) const DEFAULT_IN_FLIGHT_MAX: usize = 100_000;

/// A Kafka producer.
pub(crate) struct Kafka {
    producer: FutureProducer,
    shape: RequestShape,
}

impl Kafka {
    pub(crate) async fn connect(
        endpoints: &[String],
        shape: RequestShape,
        flush_messages: Option<u64>,
    ) -> Result<Self, PeerError> {
        if shape.how != BatchMode::Each {
            return Err(PeerError::cannot(
                "write",
                "Kafka has no single-request transaction: use --how each",
            ));
        }

        let mut config = producer_config(endpoints);
        if shape.point.batch == 1 {
            config.set("linger.ms", "0");
        } else {
            config
                .set("linger.ms", LINGER_MS.to_string())
                .set("batch.num.messages", shape.point.batch.to_string())
                .set("batch.size", "8000000")
                .set("message.max.bytes", "8000000");
        }

        let producer = open_producer(&config, &[TOPIC.to_owned()], flush_messages).await?;
        Ok(Self { producer, shape })
    }
}

fn producer_config(endpoints: &[String]) -> ClientConfig {
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", endpoints.join(","))
        .set("acks", "all")
        .set("enable.idempotence", "true")
        .set("queue.buffering.max.messages", "1000000")
        .set("queue.buffering.max.kbytes", "1048576")
        .set("message.timeout.ms", "60000")
        .set("socket.nagle.disable", "true");
    config
}

/// Creates the topics, and returns a producer once all their replicas are in sync.
async fn open_producer(
    config: &ClientConfig,
    topics: &[String],
    flush_messages: Option<u64>,
) -> Result<FutureProducer, PeerError> {
    let brokers = config.get("bootstrap.servers").expect("the configuration names the brokers");
    retry_until_ready(|| create_topics(brokers, topics, flush_messages)).await?;
    let producer: FutureProducer = config.create().map_err(PeerError::to("create a producer"))?;
    for topic in topics {
        retry_until_ready(|| async { check_in_sync(&producer, topic) }).await?;
    }
    Ok(producer)
}

fn check_in_sync(producer: &FutureProducer, topic: &str) -> Result<(), PeerError> {
    let metadata = producer.client().fetch_metadata(Some(topic), ADMIN_TIMEOUT);
    let metadata = metadata.map_err(PeerError::to("fetch the topic's metadata"))?;
    let partition = metadata.topics().first().and_then(|topic| topic.partitions().first());
    let replicas = partition.map_or(0, |partition| partition.isr().len());
    if usize::try_from(REPLICAS).is_ok_and(|wanted| replicas == wanted) {
        Ok(())
    } else {
        Err(PeerError::cannot("write", "not all replicas are in sync yet"))
    }
}

async fn create_topics(
    brokers: &str,
    names: &[String],
    flush_messages: Option<u64>,
) -> Result<(), PeerError> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", brokers).set_log_level(rdkafka::config::RDKafkaLogLevel::Emerg);
    let admin: AdminClient<_> = config.create().map_err(PeerError::to("connect"))?;
    let flush = flush_messages.map(|count| count.to_string());
    let mut topics = Vec::new();
    for name in names {
        let mut topic =
            NewTopic::new(name, 1, TopicReplication::Fixed(REPLICAS)).set("min.insync.replicas", "2");
        if let Some(flush) = &flush {
            topic = topic.set("flush.messages", flush);
        }
        topics.push(topic);
    }

    let options = AdminOptions::new().request_timeout(Some(ADMIN_TIMEOUT));
    let created = admin.create_topics(&topics, &options).await.map_err(PeerError::to("create a topic"))?;
    created.into_iter().try_for_each(|outcome| match outcome {
        Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists)) => Ok(()),
        Err((_, error)) => Err(PeerError::cannot("create a topic", error)),
    })
}

impl Peer for Kafka {
    async fn request(&self, _slot: usize) -> Result<(), PeerError> {
        let record = || FutureRecord::<(), [u8]>::to(TOPIC).payload(&self.shape.record[..]);
        let mut stored = Vec::new();
        for _ in 0..self.shape.point.batch {
            let sent = self.producer.send_result(record());
            stored.push(sent.map_err(|(error, _)| PeerError::cannot("produce", error))?);
        }

        for delivered in try_join_all(stored).await.map_err(PeerError::to("produce"))? {
            delivered.map_err(|(error, _)| PeerError::cannot("produce", error))?;
        }
        Ok(())
    }
}

/// A producer of single records.
pub(crate) struct KafkaWriter {
    producer: FutureProducer,
    topics: Vec<String>,
}

impl KafkaWriter {
    /// Creates the topics and a producer. `settings` replace librdkafka's defaults for batching.
    pub(crate) async fn connect(
        endpoints: &[String],
        topic_count: usize,
        settings: &[(&str, &str)],
        flush_messages: Option<u64>,
    ) -> Result<Self, PeerError> {
        let mut config = producer_config(endpoints);
        for (key, value) in settings {
            config.set(*key, *value);
        }
        let topics: Vec<_> = (0..topic_count).map(|number| format!("{TOPIC}-{number}")).collect();
        let producer = open_producer(&config, &topics, flush_messages).await?;
        let writer = Self { producer, topics };
        // The first record waits for a producer ID, which would delay the start of a schedule.
        writer.send(0, Bytes::new()).await?.await?;
        Ok(writer)
    }

    /// Returns a consumer that is assigned to the end of the first topic, and commits no offsets.
    pub(crate) fn reader(&self, endpoints: &[String]) -> Result<StreamConsumer, PeerError> {
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", endpoints.join(","))
            // librdkafka needs a group for `assign`, although the consumer never joins it.
            .set("group.id", TOPIC)
            .set("enable.auto.commit", "false")
            .set("fetch.min.bytes", "1")
            .set("max.partition.fetch.bytes", "10485760")
            // By default, a full local queue pauses fetching for a second.
            .set("fetch.queue.backoff.ms", "1")
            .set("socket.nagle.disable", "true");
        let consumer: StreamConsumer = config.create().map_err(PeerError::to("create a consumer"))?;

        let topic = &self.topics[0];
        let watermarks = consumer.fetch_watermarks(topic, 0, ADMIN_TIMEOUT);
        let (_, end) = watermarks.map_err(PeerError::to("find the end of the topic"))?;
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_offset(topic, 0, Offset::Offset(end)).map_err(PeerError::to("assign"))?;
        consumer.assign(&partitions).map_err(PeerError::to("assign"))?;
        Ok(consumer)
    }
}

impl Writer for KafkaWriter {
    async fn send(&self, number: usize, value: Bytes) -> Result<Ack, PeerError> {
        let record =
            FutureRecord::<(), [u8]>::to(&self.topics[number % self.topics.len()]).payload(&value[..]);
        let stored =
            self.producer.send_result(record).map_err(|(error, _)| PeerError::cannot("produce", error))?;
        Ok(Box::pin(async move {
            let delivered = stored.await.map_err(PeerError::to("produce"))?;
            delivered.map(drop).map_err(|(error, _)| PeerError::cannot("produce", error))
        }))
    }
}

impl Reader for StreamConsumer {
    async fn receive(&mut self, mut on_record: impl FnMut(&[u8])) -> Result<(), PeerError> {
        let message = self.recv().await.map_err(PeerError::to("consume"))?;
        on_record(message.payload().unwrap_or_default());
        Ok(())
    }
}
