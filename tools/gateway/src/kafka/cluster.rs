//! `DescribeCluster` (KIP-700) and `DescribeLogDirs` (KIP-113).

use std::collections::{BTreeMap, HashSet};

use kafka_protocol::{
    ResponseError,
    messages::{
        DescribeClusterRequest, DescribeClusterResponse, DescribeLogDirsRequest, DescribeLogDirsResponse,
        TopicName,
        describe_cluster_response::DescribeClusterBroker,
        describe_log_dirs_response::{DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic},
    },
};
use sequor_client::protocol::partition;

use super::{
    authorized_operations,
    connection::Connection,
    error::ErrorFields as _,
    gateways::{AdvertisedAddress, responsible_gateway},
    topics::{fetch_visible_partitions, partition_name},
};

/// The endpoint type of brokers, as opposed to controllers (KIP-919).
const BROKER_ENDPOINTS: i8 = 1;

pub(super) async fn describe_cluster(
    connection: &Connection,
    request: &DescribeClusterRequest,
) -> DescribeClusterResponse {
    let server = &connection.server;
    let mut response = DescribeClusterResponse::default();
    if request.endpoint_type != BROKER_ENDPOINTS {
        return response.with_error_code(ResponseError::MismatchedEndpointType.code());
    }

    if request.include_cluster_authorized_operations {
        let permissions = match connection.fetch_permissions().await {
            Ok(permissions) => permissions,
            Err(error) => return response.with_error_code(error.code.code()),
        };
        response.cluster_authorized_operations =
            authorized_operations::on_cluster(&permissions, &connection.user);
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

/// Reports the sizes of the partitions that this gateway leads, so that a sum over all gateways counts each once.
pub(super) async fn describe_log_dirs(
    connection: &Connection,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let gateways = &connection.server.gateways;
    let live = gateways.subscribe().borrow().clone();
    let wanted: Option<HashSet<_>> = request.topics.as_ref().map(|topics| {
        topics
            .iter()
            .flat_map(|it| it.partitions.iter().flat_map(|index| partition_name(&it.topic, *index)))
            .collect()
    });

    let topics = fetch_visible_partitions(connection).await;
    let mut dir =
        DescribeLogDirsResult::default().with_log_dir("/sequor".into()).with_error_code(topics.error_code());
    let mut by_topic = BTreeMap::<_, Vec<_>>::new();
    for topic in topics.into_iter().flatten() {
        let (name, number) = partition::split_name(&topic.name);
        let is_wanted = wanted.as_ref().is_none_or(|wanted| wanted.contains(&*topic.name));
        if is_wanted && *responsible_gateway(name, &live) == gateways.own_address {
            let described = DescribeLogDirsPartition::default().with_partition_index(number as i32);
            by_topic
                .entry(name.to_owned())
                .or_default()
                .push(described.with_partition_size(topic.bytes as i64));
        }
    }
    for (name, partitions) in by_topic {
        dir.topics.push(
            DescribeLogDirsTopic::default().with_name(TopicName(name.into())).with_partitions(partitions),
        );
    }
    DescribeLogDirsResponse::default().with_results(vec![dir])
}
