//! `AddPartitionsToTxn` and `AddOffsetsToTxn`. Both let their connection end the transaction.

use kafka_protocol::{
    ResponseError,
    messages::{
        AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
        AddPartitionsToTxnResponse,
        add_partitions_to_txn_response::{AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult},
    },
};
use sequor_client::protocol::{AclRule, TopicAccess};
use sequor_injected_bugs::inject_bug;
use tokio::time::Instant;

use super::{
    ATTEMPTS_MAX,
    added_partitions::{AddedPartitions, hash_partition},
    connection_fencing::{FencedRequest, ReceiptKind},
    contention_error, coordinator_error_code,
    state::{ProducerEpoch, StoredState},
    transactional_id::TransactionalId,
};
use crate::kafka::{
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
    groups::group_id::GroupId,
    user::Permissions,
    wire::request::RequestHeader,
};

/// Parses a transactional id, and checks that the user may use it.
async fn authorize(connection: &Connection, id: &str) -> Result<(TransactionalId, Permissions)> {
    let id = TransactionalId::new(id)?;
    let permissions = connection.fetch_permissions().await?;
    permissions.require(&id.required_acl_rule())?;
    Ok((id, permissions))
}

/// Adds the partitions, unless a topic is not allowed. Returns the result of each topic's ACL check.
async fn store_partitions(
    connection: &Connection,
    request: &AddPartitionsToTxnRequest,
    received_at: Instant,
) -> Result<Vec<Result<()>>> {
    let (id, permissions) = authorize(connection, &request.v3_and_below_transactional_id).await?;
    let mut allowed = Vec::new();
    let mut hashes = Vec::new();
    for topic in &request.v3_and_below_topics {
        allowed.push(permissions.require(&AclRule::Topic(TopicAccess::Append, topic.name.as_str().into())));
        hashes.extend(topic.partitions.iter().map(|index| hash_partition(&topic.name, *index)));
    }
    if allowed.iter().any(Result::is_err) {
        hashes.clear();
    }

    let fence = &connection.fence;
    let producer = ProducerEpoch::new(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
    for _ in 0..ATTEMPTS_MAX {
        let (stored, mut added) = AddedPartitions::load_with_state(connection, &id, producer).await?;
        let may_be_delayed = stored.state.transaction_number > 0
            && fence.check_receipt(&stored, &[FencedRequest::EndTxn], received_at).is_none();
        inject_bug!(AddPartitionsWithoutReceipt, let may_be_delayed = false);
        if may_be_delayed {
            return Err(ResponseError::ConcurrentTransactions.into());
        }
        if added.try_add(&connection.user.kv, &stored, &hashes).await? {
            fence.issue_receipt(&stored, FencedRequest::EndTxn, ReceiptKind::TransactionBegun);
            return Ok(allowed);
        }
    }
    Err(contention_error())
}

pub(in crate::kafka) async fn add_partitions(
    connection: &Connection,
    request: AddPartitionsToTxnRequest,
    header: &RequestHeader,
) -> AddPartitionsToTxnResponse {
    let stored = store_partitions(connection, &request, header.received_at).await;
    let codes: Vec<_> = match &stored {
        Ok(allowed) => allowed.iter().map(Result::error_code).collect(),
        Err(_) => {
            vec![coordinator_error_code(&stored, header.version >= 2); request.v3_and_below_topics.len()]
        }
    };
    let has_error = codes.iter().any(|code| *code != 0);

    let topics = request.v3_and_below_topics.into_iter().zip(codes).map(|(topic, code)| {
        let code = if has_error && code == 0 { ResponseError::OperationNotAttempted.code() } else { code };
        let partitions = topic.partitions.into_iter().map(|index| {
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(index)
                .with_partition_error_code(code)
        });
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic.name)
            .with_results_by_partition(partitions.collect())
    });
    AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect())
}

pub(in crate::kafka) async fn add_offsets(
    connection: &Connection,
    request: AddOffsetsToTxnRequest,
    version: i16,
) -> AddOffsetsToTxnResponse {
    let producer = ProducerEpoch::new(request.producer_id, request.producer_epoch);
    let added = async {
        let (id, permissions) = authorize(connection, &request.transactional_id).await?;
        let stored = StoredState::load_for_producer(connection, &id, producer).await?;
        connection.fence.issue_receipt(&stored, FencedRequest::EndTxn, ReceiptKind::TransactionBegun);
        let rule = GroupId::new(&request.group_id)?.required_acl_rule();
        permissions.require(&rule).map_err(KafkaError::into_coordinator_error)
    };
    let added = added.await;
    AddOffsetsToTxnResponse::default().with_error_code(coordinator_error_code(&added, version >= 2))
}
