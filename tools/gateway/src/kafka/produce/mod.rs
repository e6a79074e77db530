//! `Produce` and `InitProducerId`. A Kafka batch becomes one of sequor's batches, so it is atomic and its offsets are
//! contiguous. Every acknowledgement means that a quorum has synced the batch, also with `acks=1`.

pub(super) mod expiry;
pub(super) mod failed_batches;
pub(super) mod idempotent;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all, ready};
use kafka_protocol::{
    ResponseError,
    messages::{
        InitProducerIdRequest, InitProducerIdResponse, ProduceRequest, ProduceResponse, ProducerId,
        produce_request::{PartitionProduceData, TopicProduceData},
        produce_response::{PartitionProduceResponse, TopicProduceResponse},
    },
};
use sequor_client::protocol::{AppendResponse, check_topic_name};

use super::{
    connection::{Connection, PendingResponse},
    error::{ErrorFields as _, KafkaError, Result, check_partition_exists},
    wire::{
        record_batch::{self, ProducerSequence},
        request::RequestHeader,
    },
};

/// An append that may have been submitted, and that completes when it is awaited.
type PendingAppend<'a> = BoxFuture<'a, Result<AppendResponse>>;

/// Assigns a producer id. Nothing is stored until the producer's first batch.
pub(super) fn init_producer_id(request: &InitProducerIdRequest, now_ms: i64) -> InitProducerIdResponse {
    let response = InitProducerIdResponse::default();
    match request.transactional_id {
        Some(_) => response.with_error_code(KafkaError::transactions_unsupported().code.code()),
        None => response.with_producer_id(ProducerId(expiry::new_producer_id(now_ms))),
    }
}

/// Submits the batches of idempotent producers. The returned future appends the others, and computes the response.
pub(super) async fn submit_produce_request(
    connection: &Connection,
    header: RequestHeader,
    request: ProduceRequest,
) -> PendingResponse<'_> {
    let acks = request.acks;
    let topics =
        request.topic_data.into_iter().map(|TopicProduceData { name, partition_data, .. }| async move {
            let mut partitions = Vec::new();
            for partition in partition_data {
                // Decompression takes CPU time, and a request can have thousands of batches.
                tokio::task::consume_budget().await;
                let index = partition.index;
                let producer = partition.records.as_deref().and_then(record_batch::peek_producer_sequence);
                let append = submit_batch(connection, &name, partition, acks).await;
                partitions.push((
                    index,
                    producer,
                    append.unwrap_or_else(|error| Box::pin(ready(Err(error)))),
                ));
            }
            (name, partitions)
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
                finish_partition_write(connection, topic, producer, &result).with_index(index)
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

async fn submit_batch<'a>(
    connection: &'a Connection,
    topic: &str,
    partition: PartitionProduceData,
    acks: i16,
) -> Result<PendingAppend<'a>> {
    if !(-1..=1).contains(&acks) {
        return Err(ResponseError::InvalidRequiredAcks.into());
    }

    check_topic_name(topic)?;
    check_partition_exists(partition.index)?;
    let user = &connection.user;
    let records = partition.records.unwrap_or_default();
    let received_bytes = records.len();
    let producer = record_batch::peek_producer_sequence(&records);
    let batch = record_batch::decode(records, topic.into(), user.client.wall_clock_ms())?;

    // The request holds permits for its own size. Waiting for more could deadlock with other requests.
    let decompressed_kib = batch.uncompressed_bytes().saturating_sub(received_bytes) >> 10;
    let memory = user.request_memory_budget.try_acquire_many(decompressed_kib as u32);
    let memory =
        memory.map_err(|_| KafkaError::unavailable("too many batches of this user are in flight"))?;
    let append: PendingAppend<'a> = match producer {
        Some(sequence) => idempotent::submit_idempotent_batch(connection, topic, sequence, batch).await?,
        None => Box::pin(async move { Ok(user.anonymous_sessions.append(&user.client, batch, &[]).await?) }),
    };
    Ok(Box::pin(async move {
        let _memory = memory;
        append.await
    }))
}
