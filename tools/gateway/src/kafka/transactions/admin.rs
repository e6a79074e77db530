//! `ListTransactions`, `DescribeTransactions` and `DescribeProducers` (KIP-664).

use std::collections::{BTreeMap, HashMap};

use kafka_protocol::{
    ResponseError,
    messages::{
        self, DescribeProducersRequest, DescribeProducersResponse, DescribeTransactionsRequest,
        DescribeTransactionsResponse, ListTransactionsRequest, ListTransactionsResponse, ProducerId,
        describe_producers_response::{PartitionResponse, ProducerState, TopicResponse},
        describe_transactions_response::{TopicData, TransactionState as DescribedTransaction},
        list_transactions_response::TransactionState as ListedTransaction,
    },
};
use sequor_client::{Client, TransactionInfo, TransactionOwner, protocol::AclRule};

use super::{
    coordinator_error_code,
    expiry::has_transactional_ids,
    state::{Outcome, StoredState},
    transactional_id::TransactionalId,
};
use crate::kafka::{
    concurrency::map_concurrently,
    connection::Connection,
    error::{ErrorFields as _, Result},
    gateways::responsible_gateway,
    object_name::compile_pattern,
    topics::{fetch_topic_bounds, partition_name},
    wire::consumer_protocol::group_by_topic,
};

/// Kafka's states of a transactional id. One log entry ends a transaction, so only the first four occur.
const STATE_NAMES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareCommit",
    "PrepareAbort",
    "PrepareEpochFence",
    "Dead",
];

fn state_name(stored: &StoredState, staged: Option<&TransactionInfo>) -> &'static str {
    match (staged, stored.state.last_outcome) {
        (Some(TransactionInfo { failure: None, .. }), _) => "Ongoing",
        (None, None) => "Empty",
        (None, Some(Outcome::Committed)) => "CompleteCommit",
        _ => "CompleteAbort",
    }
}

fn start_time_ms(client: &Client, staged: &TransactionInfo) -> i64 {
    client.wall_clock_ms() - staged.age_ms as i64
}

async fn fetch_staged_transactions(
    connection: &Connection,
) -> Result<BTreeMap<TransactionOwner, TransactionInfo>> {
    let gateway = &connection.server.users.gateway_user;
    // A leader that is not upgraded yet could not list them.
    if !has_transactional_ids(&gateway.kv).await? {
        return Ok(BTreeMap::new());
    }
    Ok(gateway.client.transactions().list().await?.into_iter().map(|it| (it.owner.clone(), it)).collect())
}

pub(in crate::kafka) async fn list(
    connection: &Connection,
    mut request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let listed = list_coordinated_ids(connection, &request).await;
    request.state_filters.retain(|name| !STATE_NAMES.contains(&name.as_str()));
    ListTransactionsResponse::default()
        .with_error_code(coordinator_error_code(&listed, true))
        .with_unknown_state_filters(request.state_filters)
        .with_transaction_states(listed.unwrap_or_default())
}

/// Returns the matching ids that this gateway coordinates and that the user may see. Clients ask every gateway.
async fn list_coordinated_ids(
    connection: &Connection,
    request: &ListTransactionsRequest,
) -> Result<Vec<ListedTransaction>> {
    let server = &connection.server;
    let permissions = connection.fetch_permissions().await?;
    let live = server.gateways.subscribe().borrow().clone();
    let pattern = request.transactional_id_pattern.as_deref().filter(|it| !it.is_empty());
    let pattern = pattern.map(compile_pattern).transpose()?;
    let all_staged = fetch_staged_transactions(connection).await?;

    let describe = |stored: StoredState| {
        let staged = all_staged.get(&stored.id.owner());
        let listed = ListedTransaction::default()
            .with_transactional_id(messages::TransactionalId(stored.id.kafka_name().into()))
            .with_producer_id(ProducerId(stored.state.producer.id))
            .with_transaction_state(state_name(&stored, staged).into());
        let is_old =
            staged.is_some_and(|it| it.failure.is_none() && it.age_ms as i64 > request.duration_filter);

        let is_listed = *responsible_gateway(stored.id.as_str(), &live) == server.gateways.own_address
            && (permissions.allows(&AclRule::ReadState)
                || permissions.allows(&stored.id.required_acl_rule()))
            && (request.state_filters.is_empty()
                || request.state_filters.contains(&listed.transaction_state))
            && (request.producer_id_filters.is_empty()
                || request.producer_id_filters.contains(&listed.producer_id))
            && (request.duration_filter < 0 || is_old)
            && pattern.as_ref().is_none_or(|pattern| pattern.is_match(&listed.transactional_id));
        is_listed.then_some(listed)
    };
    Ok(StoredState::load_all(&server.users.gateway_user.kv).await?.into_iter().filter_map(describe).collect())
}

pub(in crate::kafka) async fn describe(
    connection: &Connection,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut states = Vec::new();
    for id in request.transactional_ids {
        let described = describe_id(connection, &id).await;
        let error_code = coordinator_error_code(&described, true);
        states.push(described.unwrap_or_default().with_transactional_id(id).with_error_code(error_code));
    }
    DescribeTransactionsResponse::default().with_transaction_states(states)
}

async fn describe_id(connection: &Connection, id: &str) -> Result<DescribedTransaction> {
    let id = TransactionalId::new(id)?;
    let stored =
        StoredState::load(&connection.user.kv, &id).await?.ok_or(ResponseError::TransactionalIdNotFound)?;
    let permissions = connection.fetch_permissions().await?;
    let client = &connection.server.users.gateway_user.client;
    let staged = client.transactions().get(id.owner()).await?;

    let partitions = staged.iter().flat_map(|it| &it.topics).filter(|name| permissions.can_describe(name));
    let topics = group_by_topic(partitions).into_iter();
    let topics =
        topics.map(|(topic, indexes)| TopicData::default().with_topic(topic).with_partitions(indexes));
    let open = staged.as_ref().filter(|it| it.failure.is_none());
    Ok(DescribedTransaction::default()
        .with_transaction_state(state_name(&stored, staged.as_ref()).into())
        .with_transaction_timeout_ms(stored.state.timeout_ms as i32)
        .with_transaction_start_time_ms(open.map_or(-1, |it| start_time_ms(client, it)))
        .with_producer_id(ProducerId(stored.state.producer.id))
        .with_producer_epoch(stored.state.producer.epoch)
        .with_topics(topics.collect()))
}

/// Reports the producers with an open transaction. Flink finds the transactions of its previous run with them.
pub(in crate::kafka) async fn describe_producers(
    connection: &Connection,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let open = &fetch_open_producers(connection).await;
    let permissions = &connection.fetch_permissions().await;
    let mut topics = Vec::new();
    for topic in request.topics {
        let topic_name = &topic.name;
        let describe_partition = |index| async move {
            let producers = async {
                permissions.as_ref().map_err(Clone::clone)?.require_describe(topic_name)?;
                let name = partition_name(topic_name, index)?;
                let mut producers =
                    open.as_ref().map_err(Clone::clone)?.get(&name).cloned().unwrap_or_default();
                let end = fetch_topic_bounds(&connection.user.client, &name).await?.end;
                producers.iter_mut().for_each(|producer| producer.current_txn_start_offset = end.0 as i64);
                Ok(producers)
            };
            let producers: Result<Vec<_>> = producers.await;
            PartitionResponse::default()
                .with_partition_index(index)
                .with_error_code(producers.error_code())
                .with_error_message(producers.error_message())
                .with_active_producers(producers.unwrap_or_default())
        };
        let partitions = map_concurrently(topic.partition_indexes, describe_partition).await;
        topics.push(TopicResponse::default().with_name(topic.name).with_partitions(partitions));
    }
    DescribeProducersResponse::default().with_topics(topics)
}

/// Returns the producers that have staged records, by partition.
async fn fetch_open_producers(connection: &Connection) -> Result<HashMap<String, Vec<ProducerState>>> {
    let gateway = &connection.server.users.gateway_user;
    let mut by_partition = HashMap::<_, Vec<_>>::new();
    for (owner, staged) in fetch_staged_transactions(connection).await? {
        if !staged.topics.is_empty()
            && let Some(id) = TransactionalId::from_owner(&owner)
            && let Some(StoredState { state, .. }) = StoredState::load_if_decodable(&gateway.kv, &id).await?
        {
            let producer = ProducerState::default()
                .with_producer_id(ProducerId(state.producer.id))
                .with_producer_epoch(state.producer.epoch.into())
                .with_last_timestamp(start_time_ms(&gateway.client, &staged));
            for partition in staged.topics {
                by_partition.entry(partition).or_default().push(producer.clone());
            }
        }
    }
    Ok(by_partition)
}
