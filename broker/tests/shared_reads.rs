//! The partitions of one group member share their reads, and each still gets exactly its own records.

use std::{num::NonZeroU32, ops::Range, sync::Arc, time::Duration};

use futures_util::future::join_all;
use sequor_client::{
    Client, Consumer, ConsumerBuilder, ConsumerError, Offset, PartitionedConsumer, Record, TailRecord,
    UnprocessedPolicy, protocol::CompressionCodec,
};
use sequor_sim::{NetworkProfile, simulate};
use tokio::time::{sleep, timeout};

const PARTITIONS: u32 = 4;
const SECOND: Duration = Duration::from_secs(1);

/// Appends records without keys, so the one at offset `n` is in partition `n % PARTITIONS`.
async fn append(client: &Client, topic: &str, count: usize, bytes: usize) {
    let producer = client.producer("p").compress(CompressionCodec::Lz4).open().await.unwrap();
    let record = Record::new(vec![0; bytes]).with_topic(topic);
    for _ in 0..count {
        drop(producer.send(record.clone()).await.unwrap());
    }
    producer.flush().await.unwrap();
}

/// Joins as the only member, and returns the consumers in the order of their partitions.
async fn join(group: ConsumerBuilder) -> (PartitionedConsumer, Vec<Consumer>) {
    let mut member = group.join_partitioned(NonZeroU32::new(PARTITIONS).unwrap()).await.unwrap();
    let mut partitions = Vec::new();
    for _ in 0..PARTITIONS {
        partitions.push(member.next().await.unwrap());
    }
    partitions.sort_by_key(number_of);
    (member, partitions)
}

fn number_of(partition: &Consumer) -> u64 {
    partition.group().filter.partition.unwrap().number.into()
}

/// Reads up to the end of `offsets`, and checks that the partition gets exactly its records in that range.
async fn read(partition: &mut Consumer, offsets: Range<u64>) -> Vec<TailRecord> {
    let mut records = Vec::new();
    while let Some(record) = partition.next_before(Offset(offsets.end)).await.unwrap() {
        records.push(record);
    }
    let expected: Vec<_> =
        offsets.filter(|offset| offset % u64::from(PARTITIONS) == number_of(partition)).collect();
    assert_eq!(records.iter().map(|record| record.offset.0).collect::<Vec<_>>(), expected);
    records
}

/// Each stream of a tail has its own copy of a producer's name.
fn are_from_one_read(one: &TailRecord, other: &TailRecord) -> bool {
    Arc::ptr_eq(&one.producer, &other.producer)
}

#[test]
fn waiting_partitions_share_one_read_across_a_broken_connection() {
    for topic in ["a/1", "a/*"] {
        simulate(1, 1, async |cluster| {
            let client = cluster.client().await.unwrap();
            // The partitions start at different offsets, so their reads have to merge.
            append(&client, "a/1", 10, 1).await;
            let (_member, mut partitions) = join(client.consumer("g").topic(topic)).await;
            let reads = join_all(partitions.iter_mut().map(|partition| read(partition, 0..21)));
            let writes = async {
                sleep(SECOND).await;
                cluster.break_connections();
                append(&client, "a/1", 20, 1).await;
            };
            let (records, ()) = tokio::join!(biased; reads, writes);
            let newest: Vec<_> = records.iter().map(|records| records.last().unwrap()).collect();
            assert!(newest.iter().all(|record| are_from_one_read(record, newest[0])));
        });
    }
}

#[test]
fn partition_is_woken_although_the_last_one_that_waited_has_stopped_reading() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let (_member, mut partitions) = join(client.consumer("g").topic("orders")).await;
        append(&client, "orders", 4, 1).await;
        let mut first = partitions.remove(0);
        let waiting = tokio::spawn(async move { read(&mut first, 0..8).await });
        sleep(SECOND).await;
        timeout(SECOND, read(&mut partitions[0], 0..8)).await.unwrap_err();

        append(&client, "orders", 4, 1).await;
        timeout(SECOND / 10, waiting).await.unwrap().unwrap();
    });
}

#[test]
fn partition_that_falls_behind_the_buffer_reads_separately_until_it_catches_up() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let (_member, mut partitions) = join(client.consumer("g").topic("orders")).await;
        append(&client, "orders", 24, 1_000_000).await;
        let ahead = read(&mut partitions[0], 0..24).await;
        let behind = read(&mut partitions[1], 0..24).await;
        assert!(!are_from_one_read(&ahead[0], &behind[0]));

        append(&client, "orders", 4, 1).await;
        let ahead = read(&mut partitions[0], 24..28).await;
        let behind = read(&mut partitions[1], 24..28).await;
        assert!(are_from_one_read(&ahead[0], &behind[0]));

        // The other partitions have read nothing, and the buffers no longer have their first records.
        client.topics().trim("orders", Offset(4), UnprocessedPolicy::Delete).await.unwrap();
        let error = partitions[2].recv().await.unwrap_err();
        assert!(matches!(error, ConsumerError::Trimmed { .. }), "{error:?}");
    });
}

#[test]
fn fast_partition_waits_for_slightly_slower_ones_instead_of_evicting_their_records() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let (_member, mut partitions) = join(client.consumer("g").topic("orders")).await;
        append(&client, "orders", 24, 1_000_000).await;
        let read_after_delay = async |partition: &mut Consumer| {
            sleep(Duration::from_millis(100 * number_of(partition))).await;
            read(partition, 0..24).await
        };
        let records = join_all(partitions.iter_mut().map(read_after_delay)).await;
        assert!(records.iter().flatten().all(|record| are_from_one_read(record, &records[0][0])));
    });
}

#[test]
fn rewind_repeats_the_uncommitted_records_of_only_its_partition() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let (_member, mut partitions) = join(client.consumer("g").topic("orders")).await;
        append(&client, "orders", 20, 1).await;
        read(&mut partitions[1], 0..10).await;
        let records = read(&mut partitions[0], 0..20).await;
        partitions[0].commit(&records[..2]).await.unwrap();
        partitions[0].rewind().await.unwrap();
        read(&mut partitions[0], 8..20).await;
        read(&mut partitions[1], 10..20).await;
    });
}

#[test]
fn each_partition_reports_or_skips_a_removal_that_it_has_not_read() {
    for (topic, skips) in [("a/1", false), ("a/1", true), ("a/*", false), ("a/*", true)] {
        simulate(1, 1, async |cluster| {
            let client = cluster.client().await.unwrap();
            append(&client, "a/1", 4, 1).await;
            let process = cluster.process();
            let group = process.client().await.unwrap().consumer("g").topic(topic).ttl(600 * SECOND);
            let (_member, mut partitions) = join(if skips { group.skip_trimmed() } else { group }).await;
            for partition in &mut partitions {
                read(partition, 0..4).await;
            }

            process.cut_off();
            append(&client, "a/1", 8, 1).await;
            client.topics().trim("a/1", Offset(8), UnprocessedPolicy::Delete).await.unwrap();
            cluster.break_connections();
            process.reconnect();
            for partition in &mut partitions {
                if skips {
                    read(partition, 8..12).await;
                    assert!(partition.missed_records() > 0);
                } else {
                    let error = partition.recv().await.unwrap_err();
                    assert!(matches!(error, ConsumerError::Trimmed { .. }), "{topic}: {error:?}");
                }
            }
        });
    }
}

#[test]
fn partitions_continue_with_their_own_filters_when_many_members_have_joined() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let group = client.consumer("g").topic("orders");
        let (mut member, mut partitions) = join(group.clone()).await;
        append(&client, "orders", 4, 1).await;
        read(&mut partitions[0], 0..4).await;
        read(&mut partitions[1], 0..4).await;

        let mut others = Vec::new();
        for _ in 0..2 {
            others.push(group.clone().join_partitioned(NonZeroU32::new(PARTITIONS).unwrap()).await.unwrap());
        }
        timeout(SECOND, member.next()).await.unwrap_err();
        append(&client, "orders", 4, 1).await;
        let first = read(&mut partitions[0], 4..8).await;
        let second = read(&mut partitions[1], 4..8).await;
        assert!(!are_from_one_read(&first[0], &second[0]));
    });
}

#[test]
fn member_acquires_many_partitions_in_few_round_trips() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&client, "orders", 1, 1).await;
        let group = client.consumer("g").topic("orders");
        let mut member = group.join_partitioned(NonZeroU32::new(32).unwrap()).await.unwrap();
        let delay = Duration::from_millis(5);
        cluster.set_network_profile(&NetworkProfile::default().delay(delay..=delay));

        let started = cluster.elapsed();
        let mut partitions = Vec::new();
        for _ in 0..32 {
            partitions.push(member.next().await.unwrap());
        }
        // One after the other, they take more than 300 round trips.
        assert!(cluster.elapsed() - started < 120 * 2 * delay, "{:?}", cluster.elapsed() - started);
    });
}

#[test]
fn partition_that_is_acquired_again_continues_at_its_commit() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let (mut member, mut partitions) = join(client.consumer("g").topic("orders")).await;
        append(&client, "orders", 20, 1).await;
        let mut last = partitions.pop().unwrap();
        let records = read(&mut last, 0..20).await;
        last.commit(&records[..2]).await.unwrap();
        last.leave().await.unwrap();

        let again = read(&mut member.next().await.unwrap(), 8..20).await;
        assert!(are_from_one_read(&again[0], &records[0]));
    });
}
