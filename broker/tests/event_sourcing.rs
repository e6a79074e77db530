//! Entities as topics: `load_topic`, and the conditional append that follows it.

use sequor_client::{
    Client, LoadTopicError, LoadedTopic, Offset, Record, TopicRetention, Transaction, UnprocessedPolicy,
};
use sequor_sim::simulate;

const ACCOUNT: &str = "account/42";

/// Returns whether the event was appended.
async fn append_if_unchanged(client: &Client, account: &LoadedTopic, event: &str) -> bool {
    let event = Record::new(event).with_topic(ACCOUNT);
    let transaction = Transaction::new().when(account.unchanged()).append(&event).unwrap();
    client.kv().transact(transaction).await.unwrap().failed_compare.is_none()
}

async fn load(client: &Client) -> LoadedTopic {
    client.load_topic(ACCOUNT).await.unwrap()
}

async fn append(client: &Client, event: &str) {
    assert!(append_if_unchanged(client, &load(client).await, event).await);
}

async fn events(client: &Client) -> Vec<String> {
    load(client).await.records.iter().map(|record| record.text().unwrap().to_owned()).collect()
}

#[test]
fn only_the_first_of_two_writers_appends_after_the_same_events() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        for event in ["opened", "deposited"] {
            let account = load(&client).await;
            assert!(append_if_unchanged(&client, &account, event).await);
            assert!(!append_if_unchanged(&client, &account, "late").await);
        }
        assert_eq!(events(&client).await, ["opened", "deposited"]);
    });
}

#[test]
fn entity_whose_first_events_are_removed_cannot_be_loaded() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&client, "100").await;
        append(&client, "5").await;
        for before in [Offset(1), Offset(2)] {
            client.topics().trim(ACCOUNT, before, UnprocessedPolicy::Reject).await.unwrap();
            let error = client.load_topic(ACCOUNT).await.unwrap_err();
            assert!(matches!(error, LoadTopicError::Trimmed { first, .. } if first == before), "{error:?}");
        }
    });
}

#[test]
fn conditional_append_fails_after_the_loaded_topic_was_deleted() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&client, "old").await;
        let stale = load(&client).await;
        client.topics().delete(ACCOUNT).await.unwrap();
        assert!(!append_if_unchanged(&client, &stale, "stale").await);

        append(&client, "new").await;
        assert!(!append_if_unchanged(&client, &stale, "stale").await);
        assert_eq!(events(&client).await, ["new"]);
    });
}

#[test]
fn entity_that_was_loaded_as_absent_is_unchanged_whenever_it_has_no_events() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let absent = load(&client).await;
        append(&client, "other").await;
        assert!(!append_if_unchanged(&client, &absent, "opened").await);

        client.topics().trim(ACCOUNT, Offset(1), UnprocessedPolicy::Reject).await.unwrap();
        assert!(!append_if_unchanged(&client, &absent, "opened").await, "a trimmed topic has had events");

        client.topics().delete(ACCOUNT).await.unwrap();
        client.topics().create(ACCOUNT, TopicRetention::FOREVER).await.unwrap();
        assert!(append_if_unchanged(&client, &absent, "opened").await);
        assert_eq!(events(&client).await, ["opened"]);
    });
}

#[test]
fn prefix_or_topic_with_several_partitions_cannot_be_loaded_as_one_entity() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&client, "opened").await;
        assert!(matches!(client.load_topic("account/*").await, Err(LoadTopicError::Call(_))));

        client
            .topics()
            .create_partitioned("empty", TopicRetention::FOREVER, 2.try_into().unwrap())
            .await
            .unwrap();
        client.topics().grow(ACCOUNT, 2.try_into().unwrap()).await.unwrap();
        for (name, record_count) in [("empty", 0), (ACCOUNT, 1)] {
            assert!(client.load_topic(name).await.is_err(), "{name}");
            assert_eq!(client.load_topic(&format!("{name}#0")).await.unwrap().records.len(), record_count);
        }
    });
}
