//! The lag of consumer groups includes the records of a staged transaction from its commit.

use std::num::NonZeroU32;

use sequor_client::{Client, ConsumerBuilder, OpenTransaction, Record};
use sequor_sim::simulate;

use crate::record_helpers::open_producer;

/// Creates one group for each kind of filter.
async fn create_groups(client: &Client) {
    let groups: [ConsumerBuilder; 4] = [
        client.consumer("all"),
        client.consumer("keys").keys("eu"),
        client.consumer("producer").producer("p"),
        client.consumer("topic").topic("a"),
    ];
    for group in groups {
        group.join().await.unwrap().leave().await.unwrap();
    }

    let partitioned = client.consumer("partitioned").topic("a").join_partitioned(NonZeroU32::new(2).unwrap());
    let mut partitions = partitioned.await.unwrap();
    for member in [partitions.next().await.unwrap(), partitions.next().await.unwrap()] {
        member.leave().await.unwrap();
    }
}

/// Stages a record with each key in both topics.
async fn stage_keys(transaction: &mut OpenTransaction, keys: &[Option<&'static str>]) {
    for key in keys {
        for topic in ["a", "b"] {
            let record = Record { key: key.map(Into::into), ..Record::new("x") };
            transaction.append(record.with_topic(topic)).await.unwrap();
        }
        transaction.flush().await.unwrap();
    }
}

/// Returns the number of unprocessed records of the groups `all`, `keys`, `partitioned`, `producer` and `topic`, and
/// the names of those for which the client had to count them.
async fn lags(client: &Client) -> ([u64; 5], Vec<String>) {
    let mut lags = client.groups().lags().await.unwrap().items;
    let estimated = lags.iter().filter(|lag| !lag.is_exact);
    let mut counted = Vec::from_iter(estimated.map(|lag| lag.group.parent_or_own_name().to_owned()));
    counted.dedup();
    client.groups().count_exact_lags(&mut lags).await.unwrap();
    let records = ["all", "keys", "partitioned", "producer", "topic"].map(|name| {
        lags.iter().filter(|lag| lag.group.parent_or_own_name() == name).map(|lag| lag.records).sum()
    });
    (records, counted)
}

#[test]
fn brokers_count_committed_records_for_existing_groups() {
    for (keys, with_prefix) in [([Some("eu/1"), Some("us/1"), Some("eu/2")], 4), ([None; 3], 0)] {
        simulate(1, 1, async |cluster| {
            let client = cluster.client().await.unwrap();
            create_groups(&client).await;
            let producer = open_producer(&client).await;
            let mut aborted = producer.begin().await.unwrap();
            stage_keys(&mut aborted, &keys).await;
            aborted.abort().await.unwrap();

            let mut transaction = producer.begin().await.unwrap();
            stage_keys(&mut transaction, &keys).await;
            assert_eq!(lags(&client).await, ([0; 5], vec![]));
            transaction.commit().await.unwrap();
            assert_eq!(lags(&client).await, ([6, with_prefix, 3, 6, 3], vec![]));
        });
    }
}

#[test]
fn client_counts_what_depends_on_both_keys_and_offsets() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        create_groups(&client).await;
        let mut transaction = open_producer(&client).await.begin().await.unwrap();
        stage_keys(&mut transaction, &[Some("eu/1"), None, None]).await;
        transaction.commit().await.unwrap();
        assert_eq!(lags(&client).await, ([6, 2, 3, 6, 3], vec!["partitioned".to_owned()]));
    });
}

#[test]
fn groups_that_are_created_during_a_transaction_get_all_its_records() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let mut transaction = open_producer(&client).await.begin().await.unwrap();
        stage_keys(&mut transaction, &[Some("eu/1"), Some("us/1")]).await;
        create_groups(&client).await;
        let mut member = client.consumer("keys").keys("eu").join().await.unwrap();
        stage_keys(&mut transaction, &[Some("eu/2")]).await;
        transaction.commit().await.unwrap();
        assert_eq!(lags(&client).await.0, [6, 4, 3, 6, 3]);

        for remaining in (0..4).rev() {
            let record = member.recv().await.unwrap();
            member.commit(&record).await.unwrap();
            assert_eq!(lags(&client).await.0[1], remaining);
        }
    });
}

#[test]
fn commit_across_the_end_of_an_uncounted_transaction_keeps_the_lag_right() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let mut transaction = producer.begin().await.unwrap();
        stage_keys(&mut transaction, &[Some("us/1"), Some("eu/1")]).await;
        let mut member = client.consumer("keys").keys("eu").join().await.unwrap();
        transaction.commit().await.unwrap();
        for key in ["eu/2", "us/2", "eu/3"] {
            producer.append(Record::new("x").with_key(key)).await.unwrap();
        }

        let mut processed = Vec::new();
        while processed.len() < 3 {
            processed.push(member.recv().await.unwrap());
        }
        member.commit(&processed).await.unwrap();
        assert_eq!(lags(&client).await.0[1], 1);
    });
}
