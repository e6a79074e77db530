//! `TxnOffsetCommit`: stores offsets that take effect when the producer's transaction commits.

use kafka_protocol::{
    ResponseError,
    messages::{
        TxnOffsetCommitRequest, TxnOffsetCommitResponse,
        txn_offset_commit_response::{TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic},
    },
};
use sequor_client::{
    Op, StagedAction, Transaction, protocol::limits::STAGED_COMMIT_BYTES_MAX, stored::StoredValue as _,
};
use tokio::time::Instant;

use super::{
    authorize_member,
    coordinator::group_unchanged_compare,
    group::Group,
    linked_member::LinkedMember,
    member::Caller,
    offset_store::{CommittedOffset, read_named_offsets},
    offsets::{RequestedOffset, partition_error_codes, requested_partitions, validate_partitions},
    pending_offsets::{PendingOffset, PendingOffsets},
};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
    transactions::{
        ATTEMPTS_MAX, contention_error,
        state::{ProducerEpoch, StoredState},
        transactional_id::TransactionalId,
    },
    wire::request::RequestHeader,
};

/// Maximum size of the writes that commit the offsets of a transaction, in bytes.
const OFFSETS_BYTES_MAX: usize = 500 << 10;
const _: () =
    assert!(OFFSETS_BYTES_MAX + (8 << 10) < STAGED_COMMIT_BYTES_MAX, "the commit also writes the state");

pub(in crate::kafka) async fn commit(
    connection: &Connection,
    request: TxnOffsetCommitRequest,
    header: &RequestHeader,
) -> TxnOffsetCommitResponse {
    let requested = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|it| RequestedOffset {
            topic: &topic.name,
            index: it.partition_index,
            offset: it.committed_offset,
            metadata: it.committed_metadata.as_deref().unwrap_or_default(),
        })
    });
    let requested: Vec<_> = requested.collect();
    let mut codes =
        partition_error_codes(store_allowed_offsets(connection, &request, header, &requested).await);

    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut codes).map(|(partition, code)| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code)
        });
        TxnOffsetCommitResponseTopic::default().with_partitions(partitions.collect()).with_name(topic.name)
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}

/// Returns a code that the client retries on the same connection. KafkaJS, which uses version 1, reconnects after
/// `COORDINATOR_LOAD_IN_PROGRESS`, and franz-go does not retry `UNKNOWN_TOPIC_OR_PARTITION`.
fn retry_code(version: i16) -> ResponseError {
    if version < 3 {
        ResponseError::UnknownTopicOrPartition
    } else {
        ResponseError::CoordinatorLoadInProgress
    }
}

/// Adds the allowed offsets to the transaction, and returns the result for each partition.
async fn store_allowed_offsets(
    connection: &Connection,
    request: &TxnOffsetCommitRequest,
    header: &RequestHeader,
    requested: &[RequestedOffset<'_>],
) -> Result<Vec<Result<()>>> {
    let kv = &connection.user.kv;
    let coordinator = &connection.server.coordinator;
    let id = TransactionalId::new(&request.transactional_id)?;
    let producer = ProducerEpoch::new(request.producer_id, request.producer_epoch);
    let (group_id, permissions) =
        authorize_member(connection, &request.group_id, &request.member_id, request.generation_id).await?;
    let member_id = request.member_id.as_str();
    let instance_id = request.group_instance_id.as_deref();
    let caller = Caller { member_id, instance_id, generation: request.generation_id };
    let partitions = requested_partitions(requested);
    let (validated, committed) = tokio::join!(
        validate_partitions(connection, &group_id, &permissions, member_id, requested, |_| false),
        read_named_offsets(kv, &group_id, &partitions)
    );
    let committed = committed?;

    for _ in 0..ATTEMPTS_MAX {
        let mut stored = StoredState::load_for_producer(connection, &id, producer).await?;
        let mut pending = PendingOffsets::default();
        if stored.state.pending_groups.contains_key(&group_id) {
            pending = PendingOffsets::load(kv, &group_id, &id).await?.unwrap_or_default().0;
        }

        let add_owned_offsets = |group: &mut Group| {
            let results = requested.iter().zip(validated.clone()).map(|(it, validated)| {
                let (partition, topic_id) = validated?;
                group.validate_transactional_commit(caller, &partition, Instant::now())?;
                let offset = PendingOffset {
                    offset: it.offset,
                    metadata: it.metadata.into(),
                    topic_id,
                    member_id: member_id.into(),
                    previous_offset: committed.get(&partition).map(CommittedOffset::offset),
                };
                pending.0.insert(partition, offset);
                Ok(())
            });
            results.collect::<Vec<Result<()>>>()
        };
        let (results, group_revision) = coordinator.update_group(&group_id, add_owned_offsets).await?;
        if results.iter().all(Result::is_err) {
            return Ok(results);
        }
        if !connection.fence.admit_offset_commit(&mut stored, header.received_at) {
            return Err(retry_code(header.version).into());
        }

        stored.state.member = Some(LinkedMember::new(&group_id, member_id));
        stored.state.pending_groups.insert(group_id.clone(), pending.commit_bytes(&group_id, &id));
        if stored.state.pending_groups.values().sum::<usize>() > OFFSETS_BYTES_MAX {
            let text = format!(
                "the offsets of {} exceed {OFFSETS_BYTES_MAX} bytes: commit fewer partitions",
                id.as_str()
            );
            return Err(KafkaError::new_logged(ResponseError::InvalidCommitOffsetSize, text));
        }
        let writes = Transaction::new()
            .when(group_unchanged_compare(&group_id, group_revision))
            .then(Op::Staged(id.owner(), StagedAction::Open { timeout_ms: stored.state.timeout_ms }))
            .then(Op::put(group_id.pending_offsets_key(&id), pending.encode()));
        if stored.try_store(kv, writes).await? {
            return Ok(results);
        }
        // Usually the transaction has changed, and not the group.
        coordinator.invalidate_if_changed(&group_id, group_revision).await?;
    }
    Err(contention_error())
}
