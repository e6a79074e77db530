//! Routes a request to its handler.

use bytes::Bytes;
use kafka_protocol::{
    ResponseError,
    messages::{SaslAuthenticateResponse, SaslHandshakeResponse},
    protocol::{Encodable, HeaderVersion},
};

use super::{
    client_software::ClientSoftware,
    cluster,
    connection::Connection,
    fetch,
    groups::{self, membership, offsets},
    list_offsets,
    metrics::{METRICS, error_name},
    produce,
    response_errors::ResponseErrors,
    topics, transactions,
    wire::request::{ProtocolError, Request, RequestHeader, api_versions},
};
use crate::server::response_memory::Reservation;

/// Records a response in the metrics and the log, and encodes it.
pub(super) fn respond<R: Encodable + HeaderVersion + ResponseErrors>(
    header: &RequestHeader,
    response: &R,
) -> Result<Bytes, ProtocolError> {
    let RequestHeader { api, version, client_id, received_at, .. } = header;
    let duration = received_at.elapsed();
    let errors = response.errors();
    METRICS.record_response(*api, duration, &errors);
    tracing::debug!(
        errors = Vec::from_iter(errors.iter().copied().map(error_name)).join(","),
        "answered {api:?} v{version} of {client_id:?} in {duration:.1?}"
    );
    header.encode_response(response)
}

/// Handles a request of an authenticated client, and returns the encoded response.
pub(super) async fn handle_request(
    connection: &Connection,
    header: RequestHeader,
    request: Option<Request>,
) -> Result<Bytes, ProtocolError> {
    let Some(request) = request else {
        return respond(&header, &api_versions(Some(ResponseError::UnsupportedVersion)));
    };

    let version = header.version;
    let client_id = &header.client_id;
    match request {
        Request::ApiVersions(it) => {
            connection.software.get_or_init(|| ClientSoftware::from_request(&it));
            respond(&header, &api_versions(None))
        }
        Request::SaslHandshake(_) => respond(
            &header,
            &SaslHandshakeResponse::default().with_error_code(ResponseError::IllegalSaslState.code()),
        ),
        Request::SaslAuthenticate(_) => respond(
            &header,
            &SaslAuthenticateResponse::default().with_error_code(ResponseError::IllegalSaslState.code()),
        ),
        Request::InitProducerId(it) => {
            respond(&header, &transactions::init::init_producer_id(connection, it, &header).await)
        }
        Request::AddPartitionsToTxn(it) => {
            respond(&header, &transactions::begin::add_partitions(connection, it, &header).await)
        }
        Request::AddOffsetsToTxn(it) => {
            respond(&header, &transactions::begin::add_offsets(connection, it, version).await)
        }
        Request::TxnOffsetCommit(it) => {
            respond(&header, &groups::txn_offset_commit::commit(connection, it, &header).await)
        }
        Request::EndTxn(it) => respond(&header, &transactions::end::end_txn(connection, it, &header).await),
        Request::ListTransactions(it) => respond(&header, &transactions::admin::list(connection, it).await),
        Request::DescribeTransactions(it) => {
            respond(&header, &transactions::admin::describe(connection, it).await)
        }
        Request::DescribeProducers(it) => {
            respond(&header, &transactions::admin::describe_producers(connection, it).await)
        }

        Request::Produce(it) => produce::submit_produce_request(connection, header, it).await.await,
        Request::Fetch(it) => {
            let mut memory = Reservation::new(&connection.user.response_budget);
            let response = fetch::fetch(connection, it, version, &mut memory).await;
            Ok(memory.attach(respond(&header, &response)?))
        }
        Request::ListOffsets(it) => {
            respond(&header, &list_offsets::list_offsets(connection, it, version).await)
        }
        Request::Metadata(it) => {
            respond(&header, &topics::metadata::metadata(connection, it, version).await?)
        }
        Request::DescribeTopicPartitions(it) => {
            respond(&header, &topics::describe_partitions::describe_topic_partitions(connection, it).await?)
        }
        Request::CreateTopics(it) => respond(&header, &topics::admin::create_topics(connection, it).await),
        Request::CreatePartitions(it) => {
            respond(&header, &topics::admin::create_partitions(connection, it).await)
        }
        Request::DeleteTopics(it) => respond(&header, &topics::admin::delete_topics(connection, it).await),
        Request::DeleteRecords(it) => respond(&header, &topics::admin::delete_records(connection, it).await),
        Request::DescribeConfigs(it) => {
            respond(&header, &topics::config_requests::describe_configs(connection, it).await)
        }
        Request::IncrementalAlterConfigs(it) => {
            respond(&header, &topics::config_requests::alter_configs(connection, it).await)
        }
        Request::AlterConfigs(it) => {
            respond(&header, &topics::config_requests::replace_configs(connection, it).await)
        }
        Request::DescribeCluster(it) => respond(&header, &cluster::describe_cluster(connection, &it).await),
        Request::DescribeLogDirs(it) => respond(&header, &cluster::describe_log_dirs(connection, it).await),
        Request::FindCoordinator(it) => {
            respond(&header, &membership::find_coordinator(connection, it, version))
        }
        Request::JoinGroup(it) => {
            respond(&header, &membership::join(connection, it, client_id, version).await)
        }
        Request::SyncGroup(it) => respond(&header, &membership::sync(connection, it).await),
        Request::Heartbeat(it) => respond(&header, &membership::heartbeat(connection, it).await),
        Request::LeaveGroup(it) => respond(&header, &membership::leave(connection, it, version).await),
        Request::ConsumerGroupHeartbeat(it) => {
            respond(&header, &groups::consumer_heartbeat::heartbeat(connection, it, client_id).await)
        }
        Request::OffsetCommit(it) => respond(&header, &offsets::commit(connection, it).await),
        Request::OffsetFetch(it) => respond(&header, &offsets::fetch(connection, it, version).await),
        Request::OffsetDelete(it) => respond(&header, &offsets::delete(connection, it).await),
        Request::ListGroups(it) => respond(&header, &groups::admin::list(connection, it).await),
        Request::DescribeGroups(it) => respond(&header, &groups::admin::describe(connection, it).await),
        Request::ConsumerGroupDescribe(it) => {
            respond(&header, &groups::admin::describe_consumer_groups(connection, it).await)
        }
        Request::DeleteGroups(it) => respond(&header, &groups::admin::delete(connection, it).await),
    }
}
