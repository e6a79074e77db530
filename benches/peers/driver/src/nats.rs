//! NATS JetStream driver: publishes to one stream with three replicas, through its leader.

use std::{cell::Cell, time::Duration};

use async_nats::{
    HeaderMap, Subject,
    jetstream::{
        self,
        consumer::{
            DeliverPolicy,
            push::{Ordered, OrderedConfig},
        },
        context::{Context, ContextBuilder},
        stream::{Config, StorageType},
    },
};
use bytes::Bytes;
use futures_util::{StreamExt, future::try_join_all};
use serde::Deserialize;

use crate::{
    BatchMode, RequestShape,
    load::{Peer, PeerError, retry_until_ready},
    records::{Ack, Reader, Writer},
};

const STREAM: &str = "bench";
const REPLICAS: usize = 3;
/// Timeout for the acknowledgement of one message.
const ACK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of unacknowledged messages.
const UNACKNOWLEDGED_MAX: usize = 1 << 20;
/// Size limit of the stream in bytes. The oldest messages are dropped beyond it, so that a long run does not fill the
/// disk.
const STREAM_BYTES_MAX: i64 = 4 << 30;
/// The client library's default limit of unacknowledged messages.
pub(crate) const DEFAULT_IN_FLIGHT_MAX: usize = 5000;

/// A connection to the leader of the stream.
pub(crate) struct Nats {
    jetstream: Context,
    shape: RequestShape,
    /// Number of atomic batches so far, used to give each a unique ID.
    batches: Cell<u64>,
}

/// JetStream's acknowledgement of a publish, which may carry an error.
#[derive(Deserialize)]
struct PublishAck {
    #[serde(default)]
    error: Option<serde_json::Value>,
}

impl Nats {
    pub(crate) async fn connect(endpoints: &[String], shape: RequestShape) -> Result<Self, PeerError> {
        let leader = retry_until_ready(|| leader(endpoints, shape.how)).await?;
        let jetstream = context(&endpoints[leader]).await?;
        Ok(Self { jetstream, shape, batches: Cell::new(0) })
    }

    /// Publishes `count` messages as an atomic batch: each carries the batch ID, and the last one commits the batch.
    async fn publish_atomically(&self, record: &Bytes, count: u64) -> Result<(), PeerError> {
        let number = self.batches.get() + 1;
        self.batches.set(number);
        let client = self.jetstream.client();
        let batch = format!("{}-{number}", std::process::id());
        let headers = |sequence: u64| {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Batch-Id", batch.as_str());
            headers.insert("Nats-Batch-Sequence", sequence.to_string());
            headers
        };
        for sequence in 1..count {
            let sent = client.publish_with_headers(STREAM, headers(sequence), record.clone()).await;
            sent.map_err(PeerError::to("publish"))?;
        }

        let mut last = headers(count);
        last.insert("Nats-Batch-Commit", "1");
        let response = client.request_with_headers(STREAM, last, record.clone()).await;
        let response = response.map_err(PeerError::to("publish a batch"))?;
        let response: PublishAck =
            serde_json::from_slice(&response.payload).map_err(PeerError::to("read an acknowledgement"))?;
        response.error.map_or(Ok(()), |error| Err(PeerError::cannot("publish a batch", error)))
    }
}

async fn context(endpoint: &str) -> Result<Context, PeerError> {
    let options = async_nats::ConnectOptions::new().request_timeout(Some(ACK_TIMEOUT));
    let client = options.connect(endpoint).await.map_err(PeerError::to("connect"))?;
    Ok(ContextBuilder::new()
        .timeout(ACK_TIMEOUT)
        .ack_timeout(ACK_TIMEOUT)
        .max_ack_inflight(UNACKNOWLEDGED_MAX)
        .build(client))
}

/// Creates the stream if needed, and returns the index of the node that is its leader. Nodes are named `node-N`.
async fn leader(endpoints: &[String], how: BatchMode) -> Result<usize, PeerError> {
    let context = context(&endpoints[0]).await?;
    let config = Config {
        name: STREAM.to_owned(),
        subjects: vec![STREAM.to_owned(), format!("{STREAM}.*")],
        storage: StorageType::File,
        num_replicas: REPLICAS,
        max_bytes: STREAM_BYTES_MAX,
        allow_atomic_publish: how == BatchMode::Txn,
        ..Config::default()
    };

    // An earlier run may have created the stream for another mode.
    context.create_or_update_stream(config).await.map_err(PeerError::to("create the stream"))?;
    let mut stream: jetstream::stream::Stream =
        context.get_stream(STREAM).await.map_err(PeerError::to("get the stream"))?;
    let info = stream.info().await.map_err(PeerError::to("get the stream info"))?;
    let name = info.cluster.as_ref().and_then(|cluster| cluster.leader.as_deref());
    let number = name.and_then(|name| name.strip_prefix("node-")).and_then(|number| number.parse().ok());
    let number: usize =
        number.ok_or_else(|| PeerError::cannot("find the leader", "the stream has no leader yet"))?;
    let stored = context.publish(STREAM, Bytes::new()).await.map_err(PeerError::to("publish"))?;
    stored.await.map_err(PeerError::to("publish"))?;
    Ok(number.min(endpoints.len() - 1))
}

impl Peer for Nats {
    async fn request(&self, _slot: usize) -> Result<(), PeerError> {
        let RequestShape { how, point, record, whole } = &self.shape;
        let (payload, count) = match how {
            BatchMode::Each => (record, point.batch),
            BatchMode::Txn => return self.publish_atomically(record, point.batch).await,
            BatchMode::Value => (whole, 1),
        };

        let mut stored = Vec::new();
        for _ in 0..count {
            let sent = self.jetstream.publish(STREAM, payload.clone()).await;
            stored.push(sent.map_err(PeerError::to("publish"))?.into_future());
        }
        try_join_all(stored).await.map(drop).map_err(PeerError::to("publish"))
    }
}

/// Publishes single records to subjects of the stream, through its leader.
pub(crate) struct NatsWriter {
    jetstream: Context,
    leader: String,
    subjects: Vec<Subject>,
}

impl NatsWriter {
    pub(crate) async fn connect(endpoints: &[String], subject_count: usize) -> Result<Self, PeerError> {
        let index = retry_until_ready(|| leader(endpoints, BatchMode::Each)).await?;
        let leader = endpoints[index].clone();
        let subjects = (0..subject_count).map(|number| Subject::from(format!("{STREAM}.{number}"))).collect();
        Ok(Self { jetstream: context(&leader).await?, leader, subjects })
    }

    /// Returns an ordered push consumer on its own connection. It sends no acknowledgements, and has no state on disk.
    pub(crate) async fn reader(&self) -> Result<Ordered, PeerError> {
        let context = context(&self.leader).await?;
        let stream = context.get_stream(STREAM).await.map_err(PeerError::to("get the stream"))?;
        let config = OrderedConfig {
            deliver_subject: context.client().new_inbox(),
            deliver_policy: DeliverPolicy::New,
            ..OrderedConfig::default()
        };
        let consumer = stream.create_consumer(config).await.map_err(PeerError::to("create a consumer"))?;
        consumer.messages().await.map_err(PeerError::to("consume"))
    }
}

impl Writer for NatsWriter {
    async fn send(&self, number: usize, value: Bytes) -> Result<Ack, PeerError> {
        let subject = self.subjects[number % self.subjects.len()].clone();
        let stored = self.jetstream.publish(subject, value).await.map_err(PeerError::to("publish"))?;
        Ok(Box::pin(async move { stored.await.map(drop).map_err(PeerError::to("publish")) }))
    }
}

impl Reader for Ordered {
    async fn receive(&mut self, mut on_record: impl FnMut(&[u8])) -> Result<(), PeerError> {
        let delivery =
            self.next().await.ok_or_else(|| PeerError::cannot("consume", "the consumer has ended"))?;
        let delivery = delivery.map_err(PeerError::to("consume"))?;
        on_record(&delivery.message.payload[..]);
        Ok(())
    }
}
