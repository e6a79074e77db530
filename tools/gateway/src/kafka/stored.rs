//! The keys in which gateways store Kafka's state. `tools/gateway/README.md` specifies them.

use std::time::Duration;

use sequor_client::{
    Client, KvError, Transaction,
    protocol::TopicId,
    stored::{
        KeyKind, Namespace, StoredType, StoredValue, find_undecodable_values,
        health::{self, HealthReport},
        kinds,
    },
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{
    groups::{GROUP_TYPE, expiry::LastActive, pending_offsets::PendingOffsets},
    sweeper::LogMarks,
    topics::config::TopicConfig,
    transactions::{added_partitions::AddedPartitions, state::TransactionState},
};
use crate::server::{error_response::format_error_chain, registry::NAMESPACE};

/// The members of a group. The group's ACL rule covers the key, so that a commit can compare it.
pub(super) const GROUP_MEMBERS: KeyKind = kinds::GROUP_COORDINATOR;
/// A [`StoredTopicConfig`].
pub(super) const TOPIC_CONFIG: KeyKind = NAMESPACE.kind("kafka-topic-config");
/// The [`LogMarks`] that tell which producers are idle.
pub(super) const PRODUCER_SWEEP: KeyKind = NAMESPACE.kind("kafka-producer-sweep");
/// The [`TransactionState`] of a transactional id. The key also owns its staged transaction.
pub(super) const TRANSACTION_STATE: KeyKind = Namespace::new("transaction").kind("state");
/// The [`AddedPartitions`] of a transactional id's open transaction.
pub(super) const ADDED_PARTITIONS: KeyKind = Namespace::new("transaction").kind("partitions");
/// [`PendingOffsets`] of a group. The suffix is the transactional id.
pub(super) const PENDING_OFFSETS: KeyKind = Namespace::GROUP.kind("pending-offsets");
/// When a group was [`LastActive`].
pub(super) const GROUP_LAST_ACTIVE: KeyKind = Namespace::GROUP.kind("last-active");

const STORED_TYPES: &[StoredType] = &[
    GROUP_TYPE,
    StoredType::new::<StoredTopicConfig>(TOPIC_CONFIG),
    StoredType::new::<LogMarks>(PRODUCER_SWEEP),
    StoredType::new::<TransactionState>(TRANSACTION_STATE),
    StoredType::new::<AddedPartitions>(ADDED_PARTITIONS),
    StoredType::new::<PendingOffsets>(PENDING_OFFSETS),
    StoredType::new::<LastActive>(GROUP_LAST_ACTIVE),
];

/// Interval at which a gateway checks that it can decode the stored values.
const VERIFY_INTERVAL: Duration = Duration::from_secs(600);

/// The settings that a client has given for a topic.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredTopicConfig {
    pub(super) topic: TopicId,
    pub(super) config: TopicConfig,
}

impl StoredValue for StoredTopicConfig {
    const FORMAT: u8 = 1;
}

/// Reports undecodable values to `sequor check`, which does not know these types. Never returns.
pub(super) async fn run_stored_value_checks(client: &Client) {
    loop {
        if let Err(error) = report_undecodable_values(client).await {
            tracing::warn!(
                "cannot verify the stored state of Kafka's clients: {}",
                format_error_chain(&error)
            );
        }
        sleep(VERIFY_INTERVAL).await;
    }
}

async fn report_undecodable_values(client: &Client) -> Result<(), KvError> {
    const OBJECT: &str = "kafka";

    let problem =
        find_undecodable_values(&client.kv(), STORED_TYPES, None).await?.pop().map(HealthReport::from);
    let reported = health::read(client, Some(NAMESPACE)).await?.remove(&NAMESPACE.lock_name(OBJECT));
    if problem != reported {
        let report = health::report_op(NAMESPACE, OBJECT, problem.as_ref());
        client.kv().transact(Transaction::new().then(report)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sequor_broker::testing::Cluster;
    use sequor_client::stored::GoldenSamples;

    use super::*;
    use crate::kafka::groups::add_golden_samples;

    #[test]
    fn stored_values_match_their_golden_bytes() {
        add_golden_samples(GoldenSamples::default())
            .with(&LogMarks::sample())
            .with(&TransactionState::sample())
            .with(&AddedPartitions::sample())
            .with(&PendingOffsets::sample())
            .with(&LastActive(1000))
            .with(&StoredTopicConfig { topic: TopicId(7), config: TopicConfig::default() })
            .assert_matches_file(STORED_TYPES, concat!(env!("CARGO_MANIFEST_DIR"), "/stored-values.txt"));
    }

    #[tokio::test]
    async fn undecodable_value_is_in_the_health_report_until_it_is_replaced() {
        let cluster = Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let problem_with = async |value: Bytes| {
            client.kv().put(PRODUCER_SWEEP.key("last"), value).await.unwrap();
            report_undecodable_values(&client).await.unwrap();
            health::read(&client, None).await.unwrap().into_values().next()
        };

        let message = problem_with("\x09".into()).await.unwrap().message;
        assert!(
            message.contains("kafka-producer-sweep") && message.contains("format version 9"),
            "{message}"
        );
        assert_eq!(problem_with(LogMarks::sample().encode()).await, None);
    }
}
