//! `Produce`. A Kafka batch becomes one of sequor's batches, so it is atomic and its offsets are
//! contiguous. Every acknowledgement means that a quorum has synced the batch, also with `acks=1`.

pub(super) mod anonymous;
pub(super) mod expiry;
pub(super) mod failed_batches;
pub(super) mod idempotent;
pub(super) mod producer_id;
#[cfg(test)]
pub(super) mod test_producer;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all, ready};
use kafka_protocol::{
    ResponseError,
    messages::{
        ProduceRequest, ProduceResponse, TopicName,
        produce_request::PartitionProduceData,
        produce_response::{PartitionProduceResponse, TopicProduceResponse},
    },
};
use sequor_client::protocol::{AppendRequest, AppendResponse, Sequence, batch::Batch};
use tokio::sync::{OnceCell, OwnedSemaphorePermit};

use self::anonymous::BorrowedSession;
use super::{
    connection::{Connection, PendingResponse},
    error::{ErrorFields as _, KafkaError, Result},
    topics::partition_name,
    transactions::staging::StagingPermit,
    user::User,
    wire::{
        record_batch::{self, ProducerSequence},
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
    let session = &OnceCell::new();
    let staging = &StagingPermit::acquire(connection, &request, header.received_at).await;
    let topics =
        convert_batches(&connection.user, request).await.into_iter().map(|(name, batches)| async move {
            let partitions =
                batches.into_iter().map(|ConvertedBatch { index, producer, batch }| async move {
                    let append =
                        async { submit_batch(connection, batch?, producer, session, staging).await }.await;
                    (index, producer, append.unwrap_or_else(|error| Box::pin(ready(Err(error)))))
                });
            (name, join_all(partitions).await)
        });

    let topics = join_all(topics).await;
    Box::pin(async move {
        let topics = topics.into_iter().map(|(name, partitions)| async move {
            let topic = name.as_str();
            let partitions = partitions.into_iter().map(|(index, producer, append)| async move {
                let result = append.await;
                if let (0, Err(error)) = (acks, &result) {
                    tracing::warn!("lost a batch that a Kafka client sent with acks=0: {}", error.message);
                }
                finish_partition_write(
                    connection,
                    &partition_name(topic, index).unwrap_or_default(),
                    producer,
                    &result,
                )
                .with_index(index)
            });
            let partitions = join_all(partitions).await;
            TopicProduceResponse::default().with_name(name).with_partition_responses(partitions)
        });
        let response = ProduceResponse::default().with_responses(join_all(topics).await);
        if acks == 0 { Ok(Bytes::new()) } else { header.encode_response(&response) }
    })
}

/// Records the result of a batch in the connection, and returns the response for it.
fn finish_partition_write(
    connection: &Connection,
    topic: &str,
    producer: Option<ProducerSequence>,
    result: &Result<AppendResponse>,
) -> PartitionProduceResponse {
    let failed = &connection.failed_batches;
    let needs_new_epoch = result.error_code() == ResponseError::UnknownProducerId.code()
        && producer.is_some_and(|it| failed.is_retry_of_first_failure(topic, it));
    if let Some(producer) = producer {
        failed.record_outcome(topic, producer, result.is_ok());
    }

    let offset = result.as_ref().ok().and_then(|written| written.topic_offset);
    PartitionProduceResponse::default()
        .with_base_offset(offset.map_or(-1, |offset| offset.0 as i64))
        .with_log_start_offset(if needs_new_epoch { 0 } else { -1 })
        .with_error_code(result.error_code())
        .with_error_message(result.error_message())
}

/// A batch in sequor's format, with the permit for the memory by which the conversion has enlarged it.
type BudgetedBatch = (Batch, OwnedSemaphorePermit);

struct ConvertedBatch {
    index: i32,
    producer: Option<ProducerSequence>,
    batch: Result<BudgetedBatch>,
}

/// Converts the batches of a request one after another, and lets other connections run in between.
async fn convert_batches(user: &User, request: ProduceRequest) -> Vec<(TopicName, Vec<ConvertedBatch>)> {
    let mut topics = Vec::new();
    let mut converted_bytes = 0;
    for topic in request.topic_data {
        let mut batches = Vec::new();
        for partition in topic.partition_data {
            if converted_bytes >= BYTES_BETWEEN_YIELDS {
                converted_bytes = 0;
                tokio::task::yield_now().await;
            }
            let index = partition.index;
            let producer = partition.records.as_deref().and_then(record_batch::peek_producer_sequence);
            let batch = convert_batch(user, &topic.name, partition, request.acks);
            converted_bytes += batch.as_ref().map_or(BYTES_BETWEEN_YIELDS, |(it, _)| it.decompressed_bytes());
            batches.push(ConvertedBatch { index, producer, batch });
        }
        topics.push((topic.name, batches));
    }
    topics
}

fn convert_batch(
    user: &User,
    topic: &str,
    partition: PartitionProduceData,
    acks: i16,
) -> Result<BudgetedBatch> {
    if !(-1..=1).contains(&acks) {
        return Err(ResponseError::InvalidRequiredAcks.into());
    }

    let name = partition_name(topic, partition.index)?;
    let records = partition.records.unwrap_or_default();
    let received_bytes = records.len();
    let batch = record_batch::decode(records, name.into(), user.client.wall_clock_ms())?;

    // The request holds permits for its own size. Waiting for more could deadlock with other requests.
    let extra_kib = batch.bytes().len().saturating_sub(received_bytes) >> 10;
    let memory = Arc::clone(&user.request_memory_budget).try_acquire_many_owned(extra_kib as u32);
    Ok((batch, memory.map_err(|_| KafkaError::unavailable("too many batches of this user are in flight"))?))
}

async fn submit_batch<'a>(
    connection: &'a Connection,
    (batch, memory): BudgetedBatch,
    producer: Option<ProducerSequence>,
    session: &OnceCell<Result<Arc<BorrowedSession>>>,
    staging: &Result<Option<StagingPermit>>,
) -> Result<PendingAppend<'a>> {
    let append = match producer {
        Some(sequence) => {
            let staging = if sequence.is_transactional { staging.clone()? } else { None };
            idempotent::submit_idempotent_batch(connection, sequence, batch, staging).await?
        }
        None => {
            let session = session.get_or_init(|| anonymous::borrow_session(connection)).await.clone()?;
            session.submit_batch(connection, batch).await
        }
    };
    Ok(Box::pin(async move {
        let _memory = memory;
        append.await
    }))
}
