//! Kafka driver: an idempotent producer with `acks=all`, on a topic with one partition and three replicas.
//!
//! librdkafka batches records on its own. With one record per request, it does so without waiting (`linger.ms=0`). With
//! more, its batch size is set to the request size.

use std::time::Duration;

use futures_util::future::try_join_all;
use rdkafka::{
    ClientConfig,
    admin::{AdminClient, AdminOptions, NewTopic, TopicReplication},
    error::RDKafkaErrorCode,
    producer::{FutureProducer, FutureRecord, Producer},
};

use crate::{
    BatchMode, RequestShape,
    load::{Peer, PeerError, retry_until_ready},
};

const TOPIC: &str = "bench";
const REPLICAS: i32 = 3;
/// Timeout of metadata and admin requests.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a multi-record batch may wait to fill up, in milliseconds.
const LINGER_MS: u64 = 5;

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

        let brokers = endpoints.join(",");
        retry_until_ready(|| create_topic(&brokers, flush_messages)).await?;
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", &brokers)
            .set("acks", "all")
            .set("enable.idempotence", "true")
            .set("queue.buffering.max.messages", "1000000")
            .set("queue.buffering.max.kbytes", "1048576")
            .set("message.timeout.ms", "60000")
            .set("socket.nagle.disable", "true");

        if shape.point.batch == 1 {
            config.set("linger.ms", "0");
        } else {
            config
                .set("linger.ms", LINGER_MS.to_string())
                .set("batch.num.messages", shape.point.batch.to_string())
                .set("batch.size", "8000000")
                .set("message.max.bytes", "8000000");
        }

        let producer: FutureProducer = config.create().map_err(PeerError::to("create a producer"))?;
        retry_until_ready(|| async {
            let metadata = producer.client().fetch_metadata(Some(TOPIC), ADMIN_TIMEOUT);
            let metadata = metadata.map_err(PeerError::to("fetch the topic's metadata"))?;
            let partition = metadata.topics().first().and_then(|topic| topic.partitions().first());
            let replicas = partition.map_or(0, |partition| partition.isr().len());
            if usize::try_from(REPLICAS).is_ok_and(|wanted| replicas == wanted) {
                Ok(())
            } else {
                Err(PeerError::cannot("write", "not all replicas are in sync yet"))
            }
        })
        .await?;
        Ok(Self { producer, shape })
    }
}

async fn create_topic(brokers: &str, flush_messages: Option<u64>) -> Result<(), PeerError> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", brokers).set_log_level(rdkafka::config::RDKafkaLogLevel::Emerg);
    let admin: AdminClient<_> = config.create().map_err(PeerError::to("connect"))?;
    let flush = flush_messages.map(|count| count.to_string());
    let mut topic =
        NewTopic::new(TOPIC, 1, TopicReplication::Fixed(REPLICAS)).set("min.insync.replicas", "2");
    if let Some(flush) = &flush {
        topic = topic.set("flush.messages", flush);
    }

    let options = AdminOptions::new().request_timeout(Some(ADMIN_TIMEOUT));
    let created = admin.create_topics([&topic], &options).await.map_err(PeerError::to("create the topic"))?;
    match created.into_iter().next() {
        None | Some(Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists))) => Ok(()),
        Some(Err((_, error))) => Err(PeerError::cannot("create the topic", error)),
    }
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
