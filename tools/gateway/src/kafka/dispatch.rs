//! Routes a request to its handler.

use bytes::Bytes;
use kafka_protocol::{
    ResponseError,
    messages::{SaslAuthenticateResponse, SaslHandshakeResponse},
};

use super::{
    connection::Connection,
    fetch,
    groups::{self, membership, offsets},
    list_offsets, produce, topics,
    wire::request::{ProtocolError, Request, RequestHeader, api_versions},
};

/// Handles a request of an authenticated client, and returns the encoded response.
pub(super) async fn handle(
    connection: &Connection,
    header: RequestHeader,
    request: Option<Request>,
) -> Result<Bytes, ProtocolError> {
    let Some(request) = request else {
        return header.respond(&api_versions(Some(ResponseError::UnsupportedVersion)));
    };
    let (version, client_id) = (header.version, &header.client_id);
    match request {
        Request::ApiVersions(it) => {
            tracing::debug!(
                "Kafka client {client_id:?} uses {:?} {:?}",
                it.client_software_name,
                it.client_software_version
            );
            header.respond(&api_versions(None))
        }
        Request::SaslHandshake(_) => header.respond(
            &SaslHandshakeResponse::default().with_error_code(ResponseError::IllegalSaslState.code()),
        ),
        Request::SaslAuthenticate(_) => header.respond(
            &SaslAuthenticateResponse::default().with_error_code(ResponseError::IllegalSaslState.code()),
        ),
        Request::InitProducerId(it) => {
            header.respond(&produce::init_producer_id(&it, connection.user.client.wall_clock_ms()))
        }
        Request::Produce(it) => produce::submit(connection, header, it).await.await,
        Request::Fetch(it) => header.respond(&fetch::fetch(connection, it).await),
        Request::ListOffsets(it) => header.respond(&list_offsets::list_offsets(connection, it).await),
        Request::Metadata(it) => header.respond(&topics::metadata::metadata(connection, it, version).await?),
        Request::CreateTopics(it) => header.respond(&topics::admin::create_topics(connection, it).await),
        Request::CreatePartitions(it) => {
            header.respond(&topics::admin::create_partitions(connection, it).await)
        }
        Request::DeleteTopics(it) => header.respond(&topics::admin::delete_topics(connection, it).await),
        Request::DeleteRecords(it) => header.respond(&topics::admin::delete_records(connection, it).await),
        Request::DescribeConfigs(it) => {
            header.respond(&topics::admin::describe_configs(connection, it).await)
        }
        Request::IncrementalAlterConfigs(it) => {
            header.respond(&topics::admin::alter_configs(connection, it).await)
        }
        Request::FindCoordinator(it) => header.respond(&membership::find_coordinator(connection, &it)),
        Request::JoinGroup(it) => header.respond(&membership::join(connection, it, client_id).await),
        Request::SyncGroup(it) => header.respond(&membership::sync(connection, it).await),
        Request::Heartbeat(it) => header.respond(&membership::heartbeat(connection, it).await),
        Request::LeaveGroup(it) => header.respond(&membership::leave(connection, it, version).await),
        Request::ConsumerGroupHeartbeat(it) => {
            header.respond(&groups::consumer_heartbeat::heartbeat(connection, it, client_id).await)
        }
        Request::OffsetCommit(it) => header.respond(&offsets::commit(connection, it).await),
        Request::OffsetFetch(it) => header.respond(&offsets::fetch(connection, it).await),
        Request::ListGroups(it) => header.respond(&groups::admin::list(connection, it).await),
        Request::DescribeGroups(it) => header.respond(&groups::admin::describe(connection, it).await),
        Request::DeleteGroups(it) => header.respond(&groups::admin::delete(connection, it).await),
    }
}
