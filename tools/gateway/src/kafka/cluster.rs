//! `DescribeCluster` (KIP-700) and `DescribeLogDirs` (KIP-113).

use std::collections::HashSet;

use kafka_protocol::{
    ResponseError,
    messages::{
        DescribeClusterRequest, DescribeClusterResponse, DescribeLogDirsRequest, DescribeLogDirsResponse,
        TopicName,
        describe_cluster_response::DescribeClusterBroker,
        describe_log_dirs_response::{DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic},
    },
};

use super::{
    KafkaServer,
    connection::Connection,
    error::ErrorFields as _,
    gateways::{AdvertisedAddress, responsible_gateway},
    topics::fetch_visible_topics,
};

/// The endpoint type of brokers, as opposed to controllers (KIP-919).
const BROKER_ENDPOINTS: i8 = 1;

pub(super) fn describe_cluster(
    server: &KafkaServer,
    request: &DescribeClusterRequest,
) -> DescribeClusterResponse {
    let response = DescribeClusterResponse::default();
    if request.endpoint_type != BROKER_ENDPOINTS {
        return response.with_error_code(ResponseError::MismatchedEndpointType.code());
    }

    let describe = |address: &AdvertisedAddress| {
        let broker = DescribeClusterBroker::default().with_broker_id(address.broker_id());
        broker.with_host(address.host.clone().into()).with_port(address.port.into())
    };
    response
        .with_cluster_id(server.cluster_id().into())
        .with_controller_id(server.gateways.own_address.broker_id())
        .with_brokers(server.gateways.subscribe().borrow().iter().map(describe).collect())
}

/// Reports the sizes of the topics that this gateway leads, so that a sum over all gateways counts each once.
pub(super) async fn describe_log_dirs(
    connection: &Connection,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let gateways = &connection.server.gateways;
    let live = gateways.subscribe().borrow().clone();
    let wanted: Option<HashSet<_>> = request.topics.as_ref().map(|topics| {
        topics.iter().filter(|it| it.partitions.contains(&0)).map(|it| it.topic.as_str()).collect()
    });

    let topics = fetch_visible_topics(connection).await;
    let mut dir =
        DescribeLogDirsResult::default().with_log_dir("/sequor".into()).with_error_code(topics.error_code());
    for topic in topics.into_iter().flatten() {
        let is_wanted = wanted.as_ref().is_none_or(|wanted| wanted.contains(&*topic.name));
        if is_wanted && *responsible_gateway(&topic.name, &live) == gateways.own_address {
            let partition = DescribeLogDirsPartition::default().with_partition_size(topic.bytes as i64);
            let described = DescribeLogDirsTopic::default().with_name(TopicName(topic.name.into()));
            dir.topics.push(described.with_partitions(vec![partition]));
        }
    }
    DescribeLogDirsResponse::default().with_results(vec![dir])
}
