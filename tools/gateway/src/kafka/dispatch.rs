//! Routes a request to its handler.

use bytes::Bytes;
use kafka_protocol::{
    ResponseError,
    messages::{SaslAuthenticateResponse, SaslHandshakeResponse},
};

use super::{
    cluster,
    connection::Connection,
    fetch,
    groups::{self, membership, offsets},
    list_offsets, produce, topics, transactions,
    wire::request::{ProtocolError, Request, RequestHeader, api_versions},
};
use crate::server::response_memory::Reservation;

/// Handles a request of an authenticated client, and returns the encoded response.
pub(super) async fn handle_request(
    connection: &Connection,
    header: RequestHeader,
    request: Option<Request>,
) -> Result<Bytes, ProtocolError> {
    let Some(request) = request else {
        return header.encode_response(&api_versions(Some(ResponseError::UnsupportedVersion)));
    };

    let version = header.version;
    let client_id = &header.client_id;
    match request {
        Request::ApiVersions(it) => {
            tracing::debug!(
                "Kafka client {client_id:?} uses {:?} {:?}",
                it.client_software_name,
                it.client_software_version
            );
            header.encode_response(&api_versions(None))
        }
        Request::SaslHandshake(_) => header.encode_response(
            &SaslHandshakeResponse::default().with_error_code(ResponseError::IllegalSaslState.code()),
        ),
        Request::SaslAuthenticate(_) => header.encode_response(
            &SaslAuthenticateResponse::default().with_error_code(ResponseError::IllegalSaslState.code()),
        ),
        Request::InitProducerId(it) => {
            header.encode_response(&transactions::init::init_producer_id(connection, it, &header).await)
        }
        Request::AddPartitionsToTxn(it) => {
            header.encode_response(&transactions::begin::add_partitions(connection, it, &header).await)
        }
        Request::AddOffsetsToTxn(it) => {
            header.encode_response(&transactions::begin::add_offsets(connection, it, version).await)
        }
        Request::TxnOffsetCommit(it) => {
            header.encode_response(&groups::txn_offset_commit::commit(connection, it, &header).await)
        }
        Request::EndTxn(it) => {
            header.encode_response(&transactions::end::end_txn(connection, it, &header).await)
        }
        Request::ListTransactions(it) => {
            header.encode_response(&transactions::admin::list(connection, it).await)
        }
        Request::DescribeTransactions(it) => {
            header.encode_response(&transactions::admin::describe(connection, it).await)
        }
        Request::DescribeProducers(it) => {
            header.encode_response(&transactions::admin::describe_producers(connection, it).await)
        }

        Request::Produce(it) => produce::submit_produce_request(connection, header, it).await.await,
        Request::Fetch(it) => {
            let mut memory = Reservation::new(&connection.user.response_budget);
            let response = fetch::fetch(connection, it, version, &mut memory).await;
            Ok(memory.attach(header.encode_response(&response)?))
        }
        Request::ListOffsets(it) => {
            header.encode_response(&list_offsets::list_offsets(connection, it, version).await)
        }
        Request::Metadata(it) => {
            header.encode_response(&topics::metadata::metadata(connection, it, version).await?)
        }
        Request::DescribeTopicPartitions(it) => header
            .encode_response(&topics::describe_partitions::describe_topic_partitions(connection, it).await?),
        Request::CreateTopics(it) => {
            header.encode_response(&topics::admin::create_topics(connection, it).await)
        }
        Request::CreatePartitions(it) => {
            header.encode_response(&topics::admin::create_partitions(connection, it).await)
        }
        Request::DeleteTopics(it) => {
            header.encode_response(&topics::admin::delete_topics(connection, it).await)
        }
        Request::DeleteRecords(it) => {
            header.encode_response(&topics::admin::delete_records(connection, it).await)
        }
        Request::DescribeConfigs(it) => {
            header.encode_response(&topics::config_requests::describe_configs(connection, it).await)
        }
        Request::IncrementalAlterConfigs(it) => {
            header.encode_response(&topics::config_requests::alter_configs(connection, it).await)
        }
        Request::AlterConfigs(it) => {
            header.encode_response(&topics::config_requests::replace_configs(connection, it).await)
        }
        Request::DescribeCluster(it) => {
            header.encode_response(&cluster::describe_cluster(&connection.server, &it))
        }
        Request::DescribeLogDirs(it) => {
            header.encode_response(&cluster::describe_log_dirs(connection, it).await)
        }
        Request::FindCoordinator(it) => {
            header.encode_response(&membership::find_coordinator(connection, it, version))
        }
        Request::JoinGroup(it) => {
            header.encode_response(&membership::join(connection, it, client_id, version).await)
        }
        Request::SyncGroup(it) => header.encode_response(&membership::sync(connection, it).await),
        Request::Heartbeat(it) => header.encode_response(&membership::heartbeat(connection, it).await),
        Request::LeaveGroup(it) => header.encode_response(&membership::leave(connection, it, version).await),
        Request::ConsumerGroupHeartbeat(it) => {
            header.encode_response(&groups::consumer_heartbeat::heartbeat(connection, it, client_id).await)
        }
        Request::OffsetCommit(it) => header.encode_response(&offsets::commit(connection, it).await),
        Request::OffsetFetch(it) => header.encode_response(&offsets::fetch(connection, it, version).await),
        Request::OffsetDelete(it) => header.encode_response(&offsets::delete(connection, it).await),
        Request::ListGroups(it) => header.encode_response(&groups::admin::list(connection, it).await),
        Request::DescribeGroups(it) => header.encode_response(&groups::admin::describe(connection, it).await),
        Request::ConsumerGroupDescribe(it) => {
            header.encode_response(&groups::admin::describe_consumer_groups(connection, it).await)
        }
        Request::DeleteGroups(it) => header.encode_response(&groups::admin::delete(connection, it).await),
    }
}
