//! `AddPartitionsToTxn` and `AddOffsetsToTxn`. A commit writes no markers, so these requests store nothing.

use kafka_protocol::{
    ResponseError,
    messages::{
        AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
        AddPartitionsToTxnResponse,
        add_partitions_to_txn_response::{AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult},
    },
};
use sequor_client::protocol::{AclRule, TopicAccess};

use super::{
    connection_fencing::{FencedRequest, ReceiptKind},
    coordinator_error_code,
    state::{ProducerEpoch, StoredState},
    transactional_id::TransactionalId,
};
use crate::kafka::{
    connection::Connection,
    error::{ErrorFields as _, KafkaError, Result},
    groups::group_id::GroupId,
    user::Permissions,
};

/// Checks the producer, and lets this connection end its transaction.
async fn begin(connection: &Connection, id: &str, producer: ProducerEpoch) -> Result<Permissions> {
    let id = TransactionalId::new(id)?;
    let permissions = connection.fetch_permissions().await?;
    permissions.require(&id.required_acl_rule())?;
    let stored = StoredState::load_for_producer(connection, &id, producer).await?;
    connection.fence.issue_receipt(&stored, FencedRequest::EndTxn, ReceiptKind::TransactionBegun);
    Ok(permissions)
}

pub(in crate::kafka) async fn add_partitions(
    connection: &Connection,
    request: AddPartitionsToTxnRequest,
    version: i16,
) -> AddPartitionsToTxnResponse {
    let producer = ProducerEpoch::new(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
    let begun = begin(connection, &request.v3_and_below_transactional_id, producer).await;
    let error_code = |topic: &str| match &begun {
        Ok(permissions) => {
            permissions.require(&AclRule::Topic(TopicAccess::Append, topic.into())).error_code()
        }
        Err(_) => coordinator_error_code(&begun, version >= 2),
    };
    let codes: Vec<_> = request.v3_and_below_topics.iter().map(|topic| error_code(&topic.name)).collect();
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
    let added = begin(connection, &request.transactional_id, producer).await.and_then(|permissions| {
        let rule = GroupId::new(&request.group_id)?.required_acl_rule();
        permissions.require(&rule).map_err(KafkaError::into_coordinator_error)
    });
    AddOffsetsToTxnResponse::default().with_error_code(coordinator_error_code(&added, version >= 2))
}
