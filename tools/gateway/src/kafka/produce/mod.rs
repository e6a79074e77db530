//! `Produce`. A Kafka batch becomes one of sequor's batches, so it is atomic and its offsets are
//! contiguous. Every acknowledgement means that a quorum has synced the batch, also with `acks=1`.

pub(super) mod anonymous;
pub(super) mod expiry;
pub(super) mod failed_batches;
mod idempotent;
pub(super) mod producer_id;
pub(super) mod producer_state;
#[cfg(test)]
pub(super) mod test_producer;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use kafka_protocol::{
    ResponseError,
    messages::{
        ProduceRequest, ProduceResponse, TopicName,
        produce_request::PartitionProduceData,
        produce_response::{BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse},
    },
};
use sequor_client::protocol::{AppendRequest, AppendResponse, Sequence, batch::Batch};
use tokio::sync::{OnceCell, OwnedSemaphorePermit};

use self::{anonymous::BorrowedSession, idempotent::IdempotentBatch, producer_state::producer_name};
use super::{
    connection::{Connection, PendingResponse},
    dispatch::respond,
    error::{ErrorFields as _, KafkaError, Result},
    topics::partition_name,
    transactions::staging::StagingPermit,
    user::User,
    wire::{
        record_batch::{self, BatchRules, ProducerSequence, TimestampType},
        request::RequestHeader,
    },
};

/// Number of decompressed bytes after which the conversion of a request yields. That takes about a millisecond.
const BYTES_BETWEEN_YIELDS: usize = 256 << 10;

/// An append that has been submitted, and that completes when it is awaited.
type PendingAppend<'a> = BoxFuture<'a, Result<AppendResponse>>;

/// Only `Metadata` creates a topic, because only that request says whether the client allows it.
fn append_request(batch: &Batch, first_unacked: Sequence) -> AppendRequest {
    AppendRequest { requires_topic: true, ..AppendRequest::new(batch.bytes().clone(), first_unacked) }
}

/// Submits the batches. The returned future waits for their results, and computes the response.
pub(super) async fn submit_produce_request(
    connection: &Connection,
    header: RequestHeader,
    request: ProduceRequest,
) -> PendingResponse<'_> {
    let acks = request.acks;
    let staging = StagingPermit::acquire(connection, &request, header.received_at).await;
    let submitter = Submitter { connection, staging, anonymous_session: OnceCell::new() };
    let batches = convert_batches(connection, request).await;
    let writes = join_all(batches.into_iter().map(|(source, batch)| submitter.submit(source, batch))).await;

    Box::pin(async move {
        let results = join_all(writes.into_iter().map(|write| write.finish(connection, acks))).await;
        let response = respond(&header, &group_by_topic(results))?;
        Ok(if acks == 0 { Bytes::new() } else { response })
    })
}

/// What the response needs to know about a batch of a request.
struct BatchSource {
    topic: TopicName,
    index: i32,
    producer: Option<ProducerSequence>,
    /// The timestamp of all records, if the topic has `LogAppendTime`.
    append_time_ms: Option<i64>,
}

/// A batch in sequor's format.
struct ConvertedBatch {
    batch: Batch,
    /// The permit for the memory by which the conversion has enlarged the batch.
    memory: OwnedSemaphorePermit,
}

/// Converts the batches of a request one after another, and lets other connections run in between.
async fn convert_batches(
    connection: &Connection,
    request: ProduceRequest,
) -> Vec<(BatchSource, Result<ConvertedBatch>)> {
    let mut batches = Vec::new();
    let mut converted_bytes = 0;
    for topic in request.topic_data {
        let rules = connection.server.batch_rules.get(&topic.name);
        for partition in topic.partition_data {
            if converted_bytes >= BYTES_BETWEEN_YIELDS {
                converted_bytes = 0;
                tokio::task::yield_now().await;
            }
            let now_ms = connection.user.client.wall_clock_ms();
            let source = BatchSource {
                topic: topic.name.clone(),
                index: partition.index,
                producer: partition.records.as_deref().and_then(record_batch::peek_producer_sequence),
                append_time_ms: (rules.timestamp_type == TimestampType::LogAppendTime).then_some(now_ms),
            };
            let batch = match request.acks {
                -1..=1 => convert_batch(&connection.user, &topic.name, partition, rules, now_ms),
                _ => Err(ResponseError::InvalidRequiredAcks.into()),
            };
            converted_bytes +=
                batch.as_ref().map_or(BYTES_BETWEEN_YIELDS, |it| it.batch.decompressed_bytes());
            batches.push((source, batch));
        }
    }
    batches
}

fn convert_batch(
    user: &User,
    topic: &str,
    partition: PartitionProduceData,
    rules: BatchRules,
    now_ms: i64,
) -> Result<ConvertedBatch> {
    let name = partition_name(topic, partition.index)?;
    let records = partition.records.unwrap_or_default();
    let received_bytes = records.len();
    let batch = record_batch::decode(records, name.into(), rules, now_ms)
        .inspect_err(|error| tracing::warn!(topic, reason = error.message, "rejected a Kafka batch"))?;

    // The request holds permits for its own size. Waiting for more could deadlock with other requests.
    let extra_kib = batch.bytes().len().saturating_sub(received_bytes) >> 10;
    let memory = Arc::clone(&user.request_memory_budget).try_acquire_many_owned(extra_kib as u32);
    let memory =
        memory.map_err(|_| KafkaError::unavailable("too many batches of this user are in flight"))?;
    Ok(ConvertedBatch { batch, memory })
}

/// Sends the batches of one request to the brokers.
struct Submitter<'a> {
    connection: &'a Connection,
    /// The permit for the transactional batches.
    staging: Result<Option<StagingPermit>>,
    /// The session for the batches without a producer.
    anonymous_session: OnceCell<Result<Arc<BorrowedSession>>>,
}

impl<'a> Submitter<'a> {
    async fn submit(&self, source: BatchSource, converted: Result<ConvertedBatch>) -> PartitionWrite<'a> {
        match converted {
            Ok(ConvertedBatch { batch, memory }) => {
                let append = self.start_append(batch, source.producer).await;
                PartitionWrite { source, append, _memory: Some(memory) }
            }
            Err(error) => PartitionWrite { source, append: Err(error), _memory: None },
        }
    }

    async fn start_append(
        &self,
        batch: Batch,
        producer: Option<ProducerSequence>,
    ) -> Result<PendingAppend<'a>> {
        let connection = self.connection;
        let Some(sequence) = producer else {
            let session = self.anonymous_session.get_or_init(|| anonymous::borrow_session(connection)).await;
            return Ok(session.clone()?.submit_batch(connection, batch).await);
        };

        let staging = if sequence.is_transactional { self.staging.clone()? } else { None };
        let partition = batch.topic().unwrap_or_default();
        let producer_name = producer_name(connection.user.name.as_deref(), sequence.producer_id, partition);
        IdempotentBatch { producer_name, sequence, batch, staging }.submit(connection).await
    }
}

/// A batch that has been submitted, or rejected before that.
struct PartitionWrite<'a> {
    source: BatchSource,
    append: Result<PendingAppend<'a>>,
    _memory: Option<OwnedSemaphorePermit>,
}

impl PartitionWrite<'_> {
    /// Waits for the result, records it in the connection, and returns the topic with the response for the partition.
    async fn finish(self, connection: &Connection, acks: i16) -> (TopicName, PartitionProduceResponse) {
        let BatchSource { topic, index, producer, append_time_ms } = self.source;
        let result = async { self.append?.await }.await;
        if let (0, Err(error)) = (acks, &result) {
            tracing::warn!(reason = error.message, "lost a batch that a Kafka client sent with acks=0");
        }

        let mut needs_new_epoch = false;
        if let Some(producer) = producer {
            let failed = &connection.failed_batches;
            let partition = partition_name(&topic, index).unwrap_or_default();
            needs_new_epoch = result.error_code() == ResponseError::UnknownProducerId.code()
                && failed.is_retry_of_first_failure(&partition, producer);
            failed.record_outcome(&partition, producer, result.is_ok());
        }

        let written = result.as_ref().ok();
        // A retry has not stored its own timestamps.
        let append_time_ms = append_time_ms.filter(|_| written.is_some_and(|it| !it.duplicate));
        let record_errors = result
            .as_ref()
            .err()
            .iter()
            .flat_map(|it| &it.record_indexes)
            .map(|index| {
                BatchIndexAndErrorMessage::default()
                    .with_batch_index(*index)
                    .with_batch_index_error_message(result.error_message())
            })
            .collect();
        let response = PartitionProduceResponse::default()
            .with_record_errors(record_errors)
            .with_index(index)
            .with_base_offset(written.and_then(|it| it.topic_offset).map_or(-1, |offset| offset.0 as i64))
            .with_log_append_time_ms(append_time_ms.unwrap_or(-1))
            .with_log_start_offset(if needs_new_epoch { 0 } else { -1 })
            .with_error_code(result.error_code())
            .with_error_message(result.error_message());
        (topic, response)
    }
}

fn group_by_topic(partitions: Vec<(TopicName, PartitionProduceResponse)>) -> ProduceResponse {
    let mut topics = Vec::<TopicProduceResponse>::new();
    for (name, partition) in partitions {
        match topics.last_mut().filter(|last| last.name == name) {
            Some(last) => last.partition_responses.push(partition),
            None => topics.push(
                TopicProduceResponse::default().with_name(name).with_partition_responses(vec![partition]),
            ),
        }
    }
    ProduceResponse::default().with_responses(topics)
}
