//! Retention rules through the client library: inheritance, confirmation, previews, the audit log and limits.

use std::time::Duration;

use sequor_client::{
    CallError, Client, LimitedResourceKind, Offset, Record, Rejection, RetentionScope,
    ShorteningPolicy::{Allow, Reject},
    TopicError, TopicRetention,
    protocol::{PreviewCursor, PreviewRetentionRequest, limits::RETENTION_RULES_MAX},
};
use sequor_sim::simulate;
use tokio::time::sleep;

use crate::retention::by_age;

const HOUR_MS: u64 = 3_600_000;
const HOUR: Duration = Duration::from_millis(HOUR_MS);
const FOREVER: TopicRetention = TopicRetention::FOREVER;
const INHERIT: TopicRetention = TopicRetention::Inherited;

fn by_size(bytes: u64) -> TopicRetention {
    TopicRetention::Own { age_ms: None, bytes: Some(bytes) }
}

/// Appends one record to each topic. The empty name stands for a record without a topic.
async fn append_to(client: &Client, topics: impl IntoIterator<Item = impl Into<String>>) {
    let producer = client.producer("writer").open().await.unwrap();
    for topic in topics {
        let topic: String = topic.into();
        let record = if topic.is_empty() { Record::new("x") } else { Record::new("x").with_topic(topic) };
        drop(producer.send(record).await.unwrap());
    }
    producer.flush().await.unwrap();
}

async fn record_count(client: &Client, prefix: &str) -> u64 {
    client.topics().list(prefix).await.unwrap().iter().map(sequor_client::TopicInfo::record_count).sum()
}

#[test]
fn every_way_to_shorten_a_retention_needs_confirmation_and_is_audited() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let topics = client.topics();
        topics.create("own", FOREVER).await.unwrap();
        topics.set_retention_rule("é", FOREVER, Reject).await.unwrap();
        let set = async |name: &str, retention, policy| match name.strip_suffix('*') {
            Some(prefix) => topics.set_retention_rule(prefix, retention, policy).await,
            None => topics.set_retention(name, retention, policy).await.map(drop),
        };

        for (name, retention, is_shorter, audited) in [
            ("*", by_age(48 * HOUR_MS), true, "* from forever to 2d"),
            ("é*", INHERIT, true, "é* from forever to 2d (inherited)"),
            ("o*", by_age(HOUR_MS), true, "o* from 2d (inherited) to 1h"),
            ("own", INHERIT, true, "own from forever to 1h (inherited)"),
            ("own", by_age(2 * HOUR_MS), false, "own from 1h (inherited) to 2h"),
            ("own", by_size(1 << 30), true, "own from 2h to 1GiB"),
            ("", by_age(1500), true, "records without a topic from 2d (inherited) to 1500ms"),
            ("o*", INHERIT, false, "o* from 1h to 2d (inherited)"),
        ] {
            let unconfirmed = set(name, retention, Reject).await;
            if is_shorter {
                let expected = TopicError::RetentionShortened.into_rejection(name);
                assert!(matches!(unconfirmed, Err(CallError::Rejected(it)) if it == expected), "{audited}");
                set(name, retention, Allow).await.unwrap();
            }
            let log = client.acls().audit_log(100).await.unwrap().items;
            assert_eq!(log.iter().filter(|entry| entry.target == audited).count(), 1, "{audited}: {log:?}");
        }
    });
}

#[test]
fn changed_default_deletes_what_its_preview_shows_in_more_topics_than_one_entry_resolves() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let topics = client.topics();
        topics.create("kept-own", FOREVER).await.unwrap();
        topics.set_retention_rule("kept/", FOREVER, Reject).await.unwrap();
        topics.set_retention_rule("", by_age(HOUR_MS), Allow).await.unwrap();
        append_to(&client, (0..1100).map(|number| format!("t/{number}"))).await;
        append_to(&client, ["", "kept-own", "kept/rule"]).await;

        topics.set_retention_rule("", INHERIT, Reject).await.unwrap();
        cluster.kill_leader().await.unwrap();
        sleep(2 * HOUR).await;
        assert_eq!(record_count(&client, "t/").await, 1100);

        append_to(&client, ["kept-young"]).await;
        let default = RetentionScope::Prefix(String::new());
        let deletions = topics.preview_retention(&default, by_age(HOUR_MS)).await.unwrap().deletions;
        let mut expiring = vec![topics.unnamed().await.unwrap()];
        expiring.extend(topics.list("t/").await.unwrap());
        let expected = expiring.iter().map(|it| (&it.name, 1, it.bytes));
        assert!(deletions.iter().map(|it| (&it.topic, it.records, it.bytes)).eq(expected));

        topics.set_retention_rule("", by_age(HOUR_MS), Allow).await.unwrap();
        sleep(HOUR / 60).await;
        assert_eq!(record_count(&client, "t/").await + topics.unnamed().await.unwrap().record_count(), 0);
        assert_eq!(record_count(&client, "kept").await, 3);
    });
}

#[test]
fn preview_of_a_size_limit_counts_each_partition_and_continues_within_one() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let topics = client.topics();
        topics.create_partitioned("t", FOREVER, 2.try_into().unwrap()).await.unwrap();
        // An extent has 256 batches.
        append_to(&client, ["t", "t!other", "t#1"].repeat(600)).await;
        let limit = by_size(topics.get("t").await.unwrap().unwrap().bytes / 3);
        let scope = RetentionScope::Topic("t".into());
        let deletions = topics.preview_retention(&scope, limit).await.unwrap().deletions;
        assert_eq!(deletions.iter().map(|it| (&*it.topic, it.records)).collect::<Vec<_>>(), [("t", 2 * 512)]);

        let remaining_bytes = limit.size_limit_bytes().unwrap() + 1;
        let from = Some(PreviewCursor { topic: "t#1".into(), offset: Offset(256), remaining_bytes });
        let page = client.call(PreviewRetentionRequest { scope, retention: limit, from }).await.unwrap();
        assert_eq!(page.preview.deletions.iter().map(|it| it.records).collect::<Vec<_>>(), [256]);

        topics.set_retention("t", limit, Allow).await.unwrap();
        sleep(HOUR / 60).await;
        let deleted = 1800 - record_count(&client, "t").await;
        assert!((700..=deletions[0].records).contains(&deleted), "{deleted}");
    });
}

#[test]
fn ids_and_other_topics_do_not_count_towards_an_inherited_size_limit() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        client.topics().set_retention_rule("", by_size(4096), Allow).await.unwrap();
        append_to(&client, ["orders"; 100]).await;
        let ids = client.ids("invoice");
        for _ in 0..200 {
            ids.take(1).await.unwrap();
        }
        append_to(&client, ["noise", ""].repeat(200)).await;
        sleep(HOUR / 60).await;
        assert!(record_count(&client, "noise").await < 200);
        assert_eq!(record_count(&client, "orders").await, 100);
    });
}

#[test]
fn limit_on_rules_rejects_only_new_prefixes() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let topics = client.topics();
        let longest = TopicRetention::Own { age_ms: Some(u64::MAX), bytes: Some(u64::MAX) };
        for number in 1..RETENTION_RULES_MAX {
            topics.set_retention_rule(&format!("{number:0255}"), longest, Allow).await.unwrap();
        }
        let rules = topics.retention_rules().await.unwrap();
        assert_eq!(rules.len(), RETENTION_RULES_MAX);
        assert!(matches!(
            topics.set_retention_rule("new", FOREVER, Reject).await,
            Err(CallError::Rejected(Rejection::TooMany { of: LimitedResourceKind::RetentionRules, .. }))
        ));

        for (prefix, retention) in [("", longest), (&*rules[1].prefix, INHERIT), ("new", FOREVER)] {
            topics.set_retention_rule(prefix, retention, Allow).await.unwrap();
        }
    });
}
